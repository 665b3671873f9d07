//! Lists the changes of keys, from a cluster or from an archive.

use std::io;
use std::time::Duration;

use castd_client::Watcher;
use castd_proto::etcdserverpb::WatchResponse;
use castd_proto::mvccpb::KeyValue;
use tokio::time::timeout;
use tonic::Status;

use crate::cluster::watch_request;
use crate::{Archive, Chain, Cluster, Error, KeyRange, Observer, Point, Span, Timestamp};

/// A watch is asked for its progress after this silence. etcd sends old events every 100 ms, and its older
/// releases answer even while the watch is behind.
const SILENCE: Duration = Duration::from_millis(300);

/// A put or a deletion.
#[derive(Debug)]
pub struct Change<'a> {
    /// The key after the change. A deletion has version 0.
    pub pair: &'a KeyValue,
    /// The last mark before the change, if the archive has one.
    pub time: Option<Timestamp>,
}

type Visitor<'a> = &'a mut dyn FnMut(Change<'_>) -> io::Result<()>;

impl Cluster {
    /// Calls `visit` with each change that the cluster still has, in order.
    ///
    /// # Errors
    /// That of the server or of `visit`, or [`Error::Compacted`] if a compaction overtakes the listing.
    pub async fn history(
        &self,
        range: &KeyRange,
        observer: &dyn Observer,
        visit: Visitor<'_>,
    ) -> Result<(), Error> {
        let mut visit = |pair: &KeyValue| visit(Change { pair, time: None }).map_err(Error::Output);
        let oldest = self.oldest_revision(range).await?;
        let last = self.header(range).await?.revision;
        let state = self.state(range, oldest, observer).await?;
        if oldest > 1 {
            observer.note(&format!("the history has been compacted: the oldest revision left is {oldest}; older changes need --archive"));
        }
        for slot in state.slots().into_iter().filter(|slot| slot.revision < oldest) {
            visit(&state.read(slot)?)?;
        }
        let mut watcher = self.client.watch(watch_request(range, oldest));
        while watcher.next_revision() <= last {
            let revision = watcher.next_revision();
            let response = self.in_time(next_response(&mut watcher)).await?;
            match response.compact_revision {
                0 if response.canceled => {
                    return Err(Status::aborted(response.cancel_reason).into());
                }
                0 => response
                    .events
                    .iter()
                    .filter_map(|event| event.kv.as_ref())
                    .try_for_each(&mut visit)?,
                oldest => return Err(Error::Compacted { revision, oldest }),
            }
        }
        Ok(())
    }
}

async fn next_response(watcher: &mut Watcher) -> Result<WatchResponse, Status> {
    while watcher.is_connected() {
        match timeout(SILENCE, watcher.next()).await {
            Ok(result) => return result,
            Err(_) => watcher.request_progress(),
        }
    }
    watcher.next().await
}

impl Archive<'_> {
    /// Calls `visit` with each archived change, chain by chain.
    ///
    /// # Errors
    /// That of `visit`, or when an object is damaged. A gap in a chain is reported after all changes.
    pub async fn history(&self, range: &KeyRange, visit: Visitor<'_>) -> Result<(), Error> {
        let mut result = Ok(());
        for chain in self.chains() {
            let mut listed = 0;
            for span in chain.spans() {
                self.observer.note(&format!(
                    "chain {} has all changes from {} to {}",
                    chain.id, span.first, span.last
                ));
                self.visit_span(chain, span, |change| {
                    let is_wanted =
                        change.pair.mod_revision > listed && range.contains(&change.pair.key);
                    if is_wanted { visit(change).map_err(Error::Output) } else { Ok(()) }
                })
                .await?;
                listed = span.last.revision;
            }
            if chain.bases.is_empty() {
                result = Err(Error::NoBase(chain.id));
            } else if let Some(&after) = chain.gaps().first() {
                result = Err(Error::Gap { chain: chain.id, after });
            }
        }
        result
    }

    async fn visit_span(
        &self,
        chain: &Chain,
        span: Span,
        mut visit: impl FnMut(Change<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let base = chain.base_for(span.first).ok_or(Error::NoBase(chain.id))?;
        let reading = self.bucket.read(base, |chunk, done_bytes| {
            self.observer.progress("reading a base", done_bytes, base.size_bytes);
            chunk.changes.iter().try_for_each(|pair| visit(Change { pair, time: None }))
        });
        reading.await?;
        let reading = self.visit_changes(
            chain,
            span.first.revision,
            span.last.revision,
            |changes, trailer| {
                changes.iter().try_for_each(|pair| {
                    let earlier =
                        trailer.marks.partition_point(|mark| mark.revision < pair.mod_revision);
                    let mark: Point =
                        trailer.marks[..earlier].last().map_or(span.first, |mark| mark.point());
                    visit(Change { pair, time: Some(mark.time.max(span.first.time)) })
                })
            },
        );
        reading.await
    }
}
