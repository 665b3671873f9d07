//! Reserves the memory for the large responses of one call or one watch, before they are read.
//!
//! While a response waits for memory, the member fills the flow control window of its stream. So
//! only a few streams may wait with a large window.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use castd_actors::framework::Held;
use castd_client::relay;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use prost::encoding::{DecodeContext, decode_key, skip_field};
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;

use super::budget::{Budget, Size, Source};

/// The memory of a decoded key-value pair, with the spare room of its list.
const DECODED_ITEM_BYTES: u64 = 256;
/// No encoded key-value pair is smaller.
const ITEM_BYTES_MIN: u64 = 8;

const WAITS: &str = "castd: the response waits for memory";

#[derive(Debug)]
pub(super) struct Gate {
    budget: Arc<Budget>,
    kind: Kind,
    state: Mutex<State>,
}

/// Decides what happens to a response for which there is no memory.
#[derive(Debug)]
enum Kind {
    /// The call ends, and is repeated with its memory; see [`Gate::repeat`].
    Read,
    /// The response waits.
    Write { has_small_window: bool, _large_window: Option<OwnedSemaphorePermit> },
    /// The response waits. If too many do so with a large window, the watch is first opened again
    /// with a small window.
    Watch { has_small_window: AtomicBool },
}

#[derive(Debug, Default)]
struct State {
    reservation: Option<Held>,
    /// Responses up to this size need no further reservation.
    covered_bytes: usize,
    refused_bytes: Option<usize>,
}

impl Gate {
    fn new(budget: &Arc<Budget>, kind: Kind) -> Arc<Self> {
        Arc::new(Self { budget: Arc::clone(budget), kind, state: Mutex::default() })
    }

    pub(super) fn for_read(budget: &Arc<Budget>) -> Arc<Self> {
        Self::new(budget, Kind::Read)
    }

    pub(super) fn for_write(budget: &Arc<Budget>, returns_values: bool) -> Arc<Self> {
        let mut _large_window = None;
        if returns_values {
            _large_window = Arc::clone(&budget.write_windows).try_acquire_owned().ok();
        }
        let has_small_window = returns_values && _large_window.is_none();
        Self::new(budget, Kind::Write { has_small_window, _large_window })
    }

    pub(super) fn for_watch(budget: &Arc<Budget>, has_small_window: bool) -> Arc<Self> {
        Self::new(budget, Kind::Watch { has_small_window: has_small_window.into() })
    }

    fn source(&self) -> Source {
        match self.kind {
            Kind::Read | Kind::Write { .. } => Source::Call,
            Kind::Watch { .. } => Source::Watch,
        }
    }

    /// Reserves `bytes`, and then admits each response up to `covered_bytes` without waiting.
    pub(super) async fn prepay(&self, bytes: usize, covered_bytes: usize) {
        drop(self.take());
        let reservation = Some(self.budget.pool(Size::Large).take(self.source(), bytes).await);
        *self.state.lock() = State { reservation, covered_bytes, refused_bytes: None };
    }

    /// The memory of the last response, if it was large.
    pub(super) fn take(&self) -> Option<Held> {
        std::mem::take(&mut *self.state.lock()).reservation
    }

    /// Runs `call`. If the gate has refused its response, waits for the memory and runs it again.
    pub(super) async fn repeat<T, F: Future<Output = Result<T, Status>>>(
        &self,
        call: impl Fn() -> F,
    ) -> Result<T, Status> {
        loop {
            let result = call().await;
            let refused_bytes = self.state.lock().refused_bytes.take();
            match refused_bytes {
                // The response may grow meanwhile.
                Some(bytes) if result.is_err() => self.prepay(bytes, bytes + bytes / 4).await,
                _ => return result,
            }
        }
    }

    fn too_large_error(&self, message: String) -> Status {
        match self.kind {
            // After `ResourceExhausted`, some clients would repeat the write.
            Kind::Write { .. } => Status::data_loss(format!("{message}; the write was applied")),
            Kind::Read | Kind::Watch { .. } => Status::resource_exhausted(message),
        }
    }

    async fn admit(self: Arc<Self>, size_bytes: usize) -> Result<(), Status> {
        let bytes_max = self.budget.room.response_bytes_max();
        if size_bytes as u64 > bytes_max {
            return Err(self.too_large_error(format!(
                "grpc: received message larger than max ({size_bytes} vs. {bytes_max}), which is a third of the proxy's memory beside its connections"
            )));
        }
        if size_bytes <= self.state.lock().covered_bytes {
            return Ok(());
        }
        drop(self.take());
        if let Some(memory) = self.budget.pool(Size::Large).try_take(self.source(), size_bytes) {
            self.state.lock().reservation = Some(memory);
            return Ok(());
        }
        let _large_window = match &self.kind {
            Kind::Read => {
                self.state.lock().refused_bytes = Some(size_bytes);
                return Err(Status::aborted(WAITS));
            }
            Kind::Watch { has_small_window } if !has_small_window.load(Relaxed) => {
                let permit = self.budget.watch_windows.try_acquire();
                has_small_window.store(permit.is_err(), Relaxed);
                Some(permit.map_err(|_| Status::unavailable(WAITS))?)
            }
            Kind::Watch { .. } | Kind::Write { .. } => None,
        };
        self.prepay(size_bytes, 0).await;
        Ok(())
    }
}

impl relay::Gate for Gate {
    fn admit(self: Arc<Self>, size_bytes: usize) -> BoxFuture<'static, Result<(), Status>> {
        Self::admit(self, size_bytes).boxed()
    }

    fn windows_bytes(&self) -> usize {
        self.budget.windows_bytes
    }

    fn needs_small_window(&self) -> bool {
        match &self.kind {
            Kind::Read => false,
            Kind::Write { has_small_window, .. } => *has_small_window,
            Kind::Watch { has_small_window } => has_small_window.load(Relaxed),
        }
    }

    fn check(&self, message: &[u8]) -> Result<(), Status> {
        let size_bytes = message.len() as u64;
        let used_bytes = 2 * size_bytes + self.budget.room.excess_unsent_bytes(&self.budget.unsent);
        let room_bytes = (self.budget.room.bytes() / 8 * 7).saturating_sub(used_bytes);
        let items_max = room_bytes / DECODED_ITEM_BYTES;
        if size_bytes / ITEM_BYTES_MIN <= items_max || count_fields(message) <= items_max {
            return Ok(());
        }
        Err(self.too_large_error(format!(
            "castd: the response has more than {items_max} keys, which do not fit into the proxy's memory"
        )))
    }
}

/// The number of fields at the top level of a protobuf message.
fn count_fields(mut message: &[u8]) -> u64 {
    let mut count = 0;
    while let Ok((tag, wire_type)) = decode_key(&mut message)
        && skip_field(wire_type, tag, &mut message, DecodeContext::default()).is_ok()
    {
        count += 1;
    }
    count
}

#[cfg(test)]
mod tests {
    use castd_client::relay::Gate as _;
    use castd_proto::etcdserverpb::RangeResponse;
    use castd_proto::mvccpb::KeyValue;
    use prost::Message;
    use tonic::Code;

    use super::*;

    const MIB: usize = 1 << 20;

    #[tokio::test]
    async fn watch_loses_its_large_window_only_when_many_wait_for_memory() {
        let budget = Budget::alone(Some(256 << 20));
        let gates = [(); 100].map(|()| Gate::for_watch(&budget, false));
        let mut admissions = gates.clone().map(|gate| gate.admit(MIB).boxed());
        let outcomes = admissions.each_mut().map(|it| it.now_or_never().map(|it| it.is_ok()));
        let count = |outcome| outcomes.iter().filter(|it| **it == outcome).count();
        assert_eq!([Some(true), None, Some(false)].map(count), [44, 12, 44]);
        assert_eq!(gates.iter().position(|gate| gate.needs_small_window()), Some(56));
    }

    #[test]
    fn list_is_refused_only_if_its_keys_exceed_the_memory() {
        let gate = Gate::for_read(&Budget::alone(Some(MIB as u64)));
        let fits = |keys: usize| {
            let kv = KeyValue { key: vec![1; 200_000 / keys].into(), ..KeyValue::default() };
            gate.check(&RangeResponse { kvs: vec![kv; keys], ..Default::default() }.encode_to_vec())
                .is_ok()
        };
        assert_eq!([1000, 10_000].map(fits), [true, false]);
        let _unread = gate.budget.unsent.count(MIB / 2, []);
        assert_eq!([100, 1000].map(fits), [true, false]);
    }

    #[tokio::test]
    async fn oversized_result_fails_a_write_with_data_loss() {
        let budget = Budget::alone(Some(MIB as u64));
        let refusal = async |gate: Arc<Gate>| gate.admit(MIB).await.unwrap_err().code();
        assert_eq!(refusal(Gate::for_read(&budget)).await, Code::ResourceExhausted);
        assert_eq!(refusal(Gate::for_write(&budget, true)).await, Code::DataLoss);
    }
}
