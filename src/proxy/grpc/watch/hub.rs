//! Gives each client the live stream of its caller.

use std::collections::HashMap;
use std::hash::BuildHasher;
use std::sync::{Arc, Weak};
use std::time::Duration;

use castd_client::Client;
use parking_lot::Mutex;
use tokio::time::sleep;

use super::live::{Command, LiveStream};
use super::log::Log;
use crate::proxy::grpc::caller::Caller;
use crate::proxy::grpc::metrics::Metrics;
use crate::proxy::grpc::wire::Prefix;

/// How long the proxy goes on serving before a stop, so that its watchers get their progress.
const INFORM_TIME: Duration = Duration::from_millis(800);

/// The streams ask for their progress in this many shifts, so that they neither ask all at once, nor
/// each wake an idle proxy. All shifts take a minute.
const SHIFTS: u64 = 30;
const SHIFT_TIME: Duration = Duration::from_secs(2);

pub(crate) struct WatchHub {
    pub(crate) client: Client,
    pub(crate) prefix: Prefix,
    pub(crate) log: Arc<Log>,
    pub(crate) metrics: Arc<Metrics>,
    /// Whether all watchers get progress notifications.
    pub(crate) notifies_all: bool,
    pub(crate) response_bytes_max: usize,
    /// A caller has several streams if the calls have moved to another member.
    pub(crate) streams: Mutex<HashMap<Caller, Vec<Weak<LiveStream>>>>,
}

impl WatchHub {
    pub(super) fn revision_bytes_max(&self) -> usize {
        self.log.pools.message_bytes_max().min(self.response_bytes_max)
    }

    /// The caller's stream at the member that gets the calls. Only there do they keep a token valid.
    pub(crate) fn live_stream(self: &Arc<Self>, caller: &Caller) -> Arc<LiveStream> {
        let link = self.client.link_id();
        let mut streams = self.streams.lock();
        let own = streams.entry(caller.clone()).or_default();
        own.retain(|stream| stream.strong_count() > 0);
        let running = own.iter().filter_map(Weak::upgrade).find(|it| !it.uses_other_link(link));
        running.unwrap_or_else(|| {
            let stream = LiveStream::start(self, caller.client(&self.client));
            own.push(Arc::downgrade(&stream));
            stream
        })
    }

    /// Lets quiet topics learn the current revision, so that they can resume after a compaction.
    pub(crate) async fn inform_periodically(&self) -> ! {
        let hasher = self.streams.lock().hasher().clone();
        loop {
            for shift in 0..SHIFTS {
                sleep(SHIFT_TIME).await;
                self.inform(|caller| hasher.hash_one(caller) % SHIFTS == shift);
            }
        }
    }

    /// Tells the watchers their progress before a stop, so that they can resume from there.
    pub(crate) async fn inform_before_stop(&self) {
        self.inform(|_| true);
        if !self.streams.lock().is_empty() {
            sleep(INFORM_TIME).await;
        }
    }

    /// Also forgets the callers that have gone.
    fn inform(&self, is_due: impl Fn(&Caller) -> bool) {
        let mut streams = self.streams.lock();
        streams.retain(|_, own| own.iter().any(|stream| stream.strong_count() > 0));
        let due = streams.iter().filter(|(caller, _)| is_due(caller)).flat_map(|(_, own)| own);
        due.filter_map(Weak::upgrade).for_each(|stream| stream.send(Command::Inform));
    }
}
