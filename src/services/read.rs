//! Decides on which thread a response is read and encoded. Also decides whether it is built as a
//! whole, or is read and sent piece by piece.

use std::sync::Arc;

use castd_proto::etcdserverpb::response_op::Response;
use castd_storage::Code;
use castd_storage::block_file::{MayWait, NoWait, NotInMemory, WaitPolicy};
use castd_storage::damage::Damage;
use castd_storage::mvcc::{Allowance, DeferredPairs, MessagePlan, ReadError, View};
use prost::Message;

use super::read_threads::Cost;
use super::read_time::run_within_share;
use super::reply::SMALL_RESPONSE_BYTES;
use super::{Call, Reply, ServiceError, ServiceResult, Services, pieces};
use crate::diagnostics::Stage;

/// A response whose key-value pairs total at most this size is read in one step. Larger responses
/// are read and sent in pieces.
const WHOLE_RESPONSE_BYTES: usize = 1 << 20;

/// Responses with more keys than this are encoded on a read thread.
const SMALL_RESPONSE_KEYS: usize = 4096;

/// A request that reads from a view. It may run twice: first with [`NoWait`],
/// and, if a value is not in memory, again with [`MayWait`] on a read thread. This is a trait
/// because a closure cannot be generic over the two wait policies.
pub(super) trait ViewRead<M>: Send + 'static {
    /// Reads the response from `view`.
    ///
    /// # Errors
    /// `Refused` with the error for the client, or `Value` if a value cannot be read.
    fn read<W: WaitPolicy>(
        &self,
        services: &Services,
        view: &View,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<M, ReadError<W::Error>>;
}

/// The result of a read on a read thread.
enum Read<M> {
    /// The complete response.
    Whole(Reply<M>),
    /// A large response that still has to be read piece by piece. The `MessagePlan` describes what
    /// to read from the `View`.
    Planned(Arc<View>, MessagePlan),
}

impl Services {
    /// Reports the damage that a request has found, and returns the error for its client. Clients
    /// repeat a read with this code at another member.
    pub(super) fn damaged(&self, damage: Damage) -> ServiceError {
        self.actors.report_damage(damage);
        ServiceError::new(
            Code::Unavailable,
            "castd: the request needs a value that is damaged at this member",
        )
    }

    /// The error for the client of a failed read.
    pub(super) fn read_failed(&self, error: ReadError) -> ServiceError {
        match error {
            ReadError::Refused(error) => error.into(),
            ReadError::Value(damage) => self.damaged(damage),
        }
    }
}

impl Call {
    /// Runs `request`, and returns its response.
    ///
    /// If `cost` permits it and all values are in memory, the request reads from `view` on the
    /// current thread. Otherwise it is queued for a read thread, and takes the newest view when it
    /// starts, so that a queued request keeps no old view in memory.
    ///
    /// `kind` is the variant of [`Response`] that wraps an `M`, such as `Response::ResponseRange`.
    ///
    /// # Errors
    /// The errors of [`ViewRead::read`].
    pub(super) async fn read<M: Message + Default + 'static>(
        &self,
        cost: Cost,
        view: Arc<View>,
        kind: fn(M) -> Response,
        mut request: impl ViewRead<M>,
    ) -> ServiceResult<M> {
        let mut attempt = match cost {
            Cost::Lookup => Some(read_from_memory(&self.services, view, &request)),
            Cost::Short => run_within_share(|| read_from_memory(&self.services, view, &request)),
            _ => {
                drop(view);
                None
            }
        };
        if attempt.is_none() && cost == Cost::Short {
            // This read must not wait for the disk either, or other short reads would queue behind it.
            let services = Arc::clone(&self.services);
            let read = move |_: MayWait| {
                let result = read_from_memory(&services, services.actors.view(), &request);
                (request, Some(result))
            };
            self.record.enter(Stage::Read);
            (request, attempt) = Box::pin(self.services.read_threads.run(cost, read)).await?;
        }
        let cost = match attempt {
            Some(Ok((response, deferred))) => return self.complete(response, kind, deferred).await,
            Some(Err(ReadError::Refused(error))) => return Err(error.into()),
            Some(Err(ReadError::Value(NotInMemory))) => Cost::Page,
            None => cost,
        };
        let services = Arc::clone(&self.services);
        self.on_read_thread(cost, move |wait| {
            let view = services.actors.view();
            let mut allowance = allowance(&services);
            let response = request.read(&services, &view, wait, &mut allowance);
            let response = response.map_err(|error| services.read_failed(error))?;
            let mut deferred_ranges = allowance.into_deferred();
            if deferred_ranges.is_empty() {
                return Reply::counted(response, &services.pools().unsent).map(Read::Whole);
            }
            // Some pairs did not fit into the response, so it is sent piece by piece.
            let plan = view.plan_response(kind(response), &mut deferred_ranges, wait);
            Ok(Read::Planned(view, plan.map_err(|damage| services.damaged(damage))?))
        })
        .await
    }

    /// Turns `response` into a reply. `deferred` describes the key-value pairs that were too large
    /// to be read along with the response. If there are such pairs, they are read now, and the
    /// reply is sent in pieces.
    ///
    /// # Errors
    /// When the response is too long to be sent.
    pub(super) async fn complete<M: Message + Default + 'static>(
        &self,
        response: M,
        kind: fn(M) -> Response,
        deferred: Option<Box<DeferredPairs>>,
    ) -> ServiceResult<M> {
        let Some(mut deferred) = deferred else {
            return Reply::counted(response, &self.services.pools().unsent);
        };
        let cost = Cost::of(&deferred.view, deferred.ranges.requests()).max(Cost::Page);
        let services = Arc::clone(&self.services);
        self.on_read_thread(cost, move |wait| {
            let plan = deferred.view.plan_response(kind(response), &mut deferred.ranges, wait);
            Ok(Read::Planned(deferred.view, plan.map_err(|damage| services.damaged(damage))?))
        })
        .await
    }

    /// Turns `message` into a reply. `keys` is the number of keys or other items in the message. A
    /// message with many items is encoded on a read thread.
    ///
    /// # Errors
    /// When the response is too long to be sent.
    pub(super) async fn reply<M: Message + Default + 'static>(
        &self,
        message: M,
        keys: usize,
    ) -> ServiceResult<M> {
        let unsent = self.services.pools().unsent.clone();
        if keys <= SMALL_RESPONSE_KEYS {
            return Reply::counted(message, &unsent);
        }
        self.on_read_thread(Cost::Page, move |_| Reply::counted(message, &unsent).map(Read::Whole))
            .await
    }

    /// Runs `read` on a read thread, and turns its result into a reply. The future is boxed, so
    /// that it does not enlarge the futures of short requests, which never use it.
    fn on_read_thread<M: Send + 'static>(
        &self,
        cost: Cost,
        read: impl FnOnce(MayWait) -> Result<Read<M>, ServiceError> + Send + 'static,
    ) -> impl Future<Output = ServiceResult<M>> {
        Box::pin(async move {
            self.record.enter(Stage::Read);
            match self.services.read_threads.run(cost, read).await?? {
                Read::Whole(reply) => Ok(reply),
                Read::Planned(view, plan) => {
                    pieces::send(&self.services, view, plan).map(Reply::Encoded)
                }
            }
        })
    }
}

/// Runs `request` without waiting for the disk. Also returns the ranges whose pairs did not fit into
/// the response.
fn read_from_memory<M>(
    services: &Services,
    view: Arc<View>,
    request: &impl ViewRead<M>,
) -> Result<(M, Option<Box<DeferredPairs>>), ReadError<NotInMemory>> {
    let mut allowance = allowance(services);
    let response = request.read(services, &view, NoWait, &mut allowance)?;
    let ranges = allowance.into_deferred();
    let deferred = (!ranges.is_empty()).then(|| Box::new(DeferredPairs { ranges, view }));
    Ok((response, deferred))
}

/// Returns the size limit for the key-value pairs of a response that is built as a whole. The limit
/// is lower while the memory budget for unsent bytes is full.
fn allowance(services: &Services) -> Allowance {
    let has_room = services.pools().unsent.has_room();
    Allowance::new(if has_room { WHOLE_RESPONSE_BYTES } else { SMALL_RESPONSE_BYTES })
}
