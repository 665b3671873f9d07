//! Decides on which thread a response is read and encoded, and whether it is sent in pieces.

use std::sync::Arc;

use castd_actors::block_file::{MayWait, NoWait, WaitPolicy};
use castd_actors::mvcc::{Allowance, DeferredPairs, MessagePlan, ReadError};
use castd_actors::{Error, View};
use castd_proto::etcdserverpb::response_op::Response;
use prost::Message;

use super::read_threads::Cost;
use super::reply::SMALL_RESPONSE_BYTES;
use super::{Call, Reply, ServiceError, ServiceResult, Services, pieces};
use crate::diagnostics::Stage;

/// Most bytes of pairs that are read at once. Larger responses are sent in pieces.
const WHOLE_RESPONSE_BYTES: usize = 1 << 20;

/// Responses with more keys than this are encoded on a read thread.
const SMALL_RESPONSE_KEYS: usize = 4096;

/// A request that reads from a view. It may run twice: first with [`NoWait`] on the network thread,
/// and then with [`MayWait`] on a read thread. A closure could not be generic over both.
pub(super) trait ViewRead<M>: Send + 'static {
    /// Reads the response from `view`.
    ///
    /// # Errors
    /// `Refused` with the error for the client, or `NotInMemory` if `wait` forbids a disk read.
    fn read<W: WaitPolicy>(
        &self,
        services: &Services,
        view: &View,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<M, ReadError<W::Miss>>;
}

/// What a read thread returns.
enum Read<M> {
    Whole(Reply<M>),
    Planned(Arc<View>, MessagePlan),
}

impl Call {
    /// Reads the response from the newest view. Anything but a short read of values in memory runs
    /// on a read thread. `view` is for short reads: a queued read takes the newest view when it
    /// starts, so that it keeps no old view in memory. `kind` is the variant for the response's
    /// type.
    ///
    /// # Errors
    /// The errors of [`ViewRead::read`].
    pub(super) async fn read<M: Message + Default + 'static>(
        &self,
        cost: Cost,
        view: Arc<View>,
        kind: fn(M) -> Response,
        request: impl ViewRead<M>,
    ) -> ServiceResult<M> {
        if cost == Cost::Short {
            let mut allowance = allowance(&self.services);
            match request.read(&self.services, &view, NoWait, &mut allowance) {
                Ok(response) => {
                    let ranges = allowance.into_deferred();
                    let deferred =
                        (!ranges.is_empty()).then(|| Box::new(DeferredPairs { ranges, view }));
                    return self.complete(response, kind, deferred).await;
                }
                Err(ReadError::Refused(error)) => return Err(error.into()),
                Err(ReadError::NotInMemory(_)) => {}
            }
        }
        drop(view);
        let services = Arc::clone(&self.services);
        self.on_read_thread(cost, move |wait| {
            let view = services.actors.view();
            let mut allowance = allowance(&services);
            let response =
                request.read(&services, &view, wait, &mut allowance).map_err(Error::from)?;
            let mut ranges = allowance.into_deferred();
            if ranges.is_empty() {
                return Reply::counted(response, &services.budget).map(Read::Whole);
            }
            let plan = view.plan_response(kind(response), &mut ranges, wait);
            Ok(Read::Planned(view, plan))
        })
        .await
    }

    /// Replies with a response, after adding the key-value pairs whose reading was `deferred`.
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
            return Reply::counted(response, &self.services.budget);
        };
        self.on_read_thread(Cost::of(&deferred.view, deferred.ranges.requests()), move |wait| {
            let plan = deferred.view.plan_response(kind(response), &mut deferred.ranges, wait);
            Ok(Read::Planned(deferred.view, plan))
        })
        .await
    }

    /// Replies with a message that contains this number of keys.
    ///
    /// # Errors
    /// When the response is too long to be sent.
    pub(super) async fn reply<M: Message + Default + 'static>(
        &self,
        message: M,
        keys: usize,
    ) -> ServiceResult<M> {
        let budget = self.services.budget.clone();
        if keys <= SMALL_RESPONSE_KEYS {
            return Reply::counted(message, &budget);
        }
        self.on_read_thread(Cost::Page, move |_| Reply::counted(message, &budget).map(Read::Whole))
            .await
    }

    /// Boxed, so that the futures of short requests do not reserve its size.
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

fn allowance(services: &Services) -> Allowance {
    let has_room = services.budget.has_room_to_send();
    Allowance::new(if has_room { WHOLE_RESPONSE_BYTES } else { SMALL_RESPONSE_BYTES })
}
