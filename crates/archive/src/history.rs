//! Lists the changes of keys, from a cluster or from an archive.

use std::io;
use std::time::Duration;

use castd_client::Watcher;
use castd_proto::etcdserverpb::{StatusRequest, WatchResponse};
use castd_proto::mvccpb::KeyValue;
use tokio::time::timeout;
use tonic::Status;

use crate::cluster::watch_request;
use crate::{Archive, Chain, Cluster, Error, KeyRange, Observer, Point, Span, Timestamp};

/// A watch is asked for its progress after this silence.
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
        // Each revision has an event, so a watch of all keys needs no progress to find its end.
        let needs_all_keys = oldest < last && self.reports_progress_early().await;
        let watched = if needs_all_keys { &KeyRange::all() } else { range };
        let mut watcher = self.client.watch(watch_request(watched, oldest));
        while watcher.next_revision() <= last {
            let revision = watcher.next_revision();
            let response = match needs_all_keys {
                true => self.in_time(watcher.next()).await?,
                false => timeout(self.timeout, next_response(&mut watcher))
                    .await
                    .map_err(|_| Error::NoProgress)??,
            };
            match response.compact_revision {
                0 if response.canceled => {
                    return Err(Status::aborted(response.cancel_reason).into());
                }
                0 => response
                    .events
                    .iter()
                    .filter_map(|event| event.kv.as_ref())
                    .filter(|pair| range.contains(&pair.key))
                    .try_for_each(&mut visit)?,
                oldest => return Err(Error::Compacted { revision, oldest }),
            }
        }
        Ok(())
    }

    /// Older releases of etcd answer a progress request even while the watch is behind. In these releases
    /// `Status` needs no permission, so an error counts as a newer release.
    async fn reports_progress_early(&self) -> bool {
        let version = self.call(StatusRequest {}).await.unwrap_or_default().version;
        let numbers: Vec<u32> =
            version.split(['.', '-']).map_while(|part| part.parse().ok()).collect();
        matches!(numbers[..], [3, ..4, _] | [3, 4, ..31] | [3, 5, ..13])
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
    /// That of `visit`. A damaged object, or a gap in a chain, is reported after all other changes.
    pub async fn history(&self, range: &KeyRange, visit: Visitor<'_>) -> Result<(), Error> {
        let mut result = Ok(());
        for (position, mut chain) in self.chains().iter().cloned().enumerate() {
            self.check_has_base(&chain)?;
            if let Some((from, to)) = self.gap_before(position) {
                self.observer.note(&format!("gap: the changes from {from} to {to} may be missing"));
            }
            let mut listed = 0;
            while let Some(span) =
                chain.spans().into_iter().find(|span| span.last.revision > listed)
            {
                self.observer.note(&format!(
                    "reading chain {} from {} to {}",
                    chain.id, span.first, span.last
                ));
                let skipped = listed;
                let reading = self.visit_span(&chain, span, |change| {
                    listed = listed.max(change.pair.mod_revision);
                    let is_wanted =
                        change.pair.mod_revision > skipped && range.contains(&change.pair.key);
                    if is_wanted { visit(change).map_err(Error::Output) } else { Ok(()) }
                });
                match reading.await {
                    Ok(()) => listed = span.last.revision,
                    Err(Error::Damaged { object, damage }) => {
                        chain.forget(&object);
                        result = Err(damage.of(&object));
                    }
                    Err(error) => return Err(error),
                }
            }
            if let Some(&after) = chain.gaps().first() {
                result = result.and(Err(Error::Gap { chain: chain.id, after }));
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
