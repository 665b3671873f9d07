//! Answers *questions*: the requests that peers send outside of raft, such as forwarded lease
//! keep-alives and requests for a hash.

use castd_proto::castdpb::{Answer, Question, answer, question};
use castd_storage::mvcc::HashKv;
use castd_storage::{Error, EtcdVersion, MemberId};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;

use super::ActorSystem;
use crate::messages::cluster_monitor::Quarantine;
use crate::peer_transport::QuestionHandler;

impl QuestionHandler for ActorSystem {
    fn answer(&self, _from: MemberId, question: Question) -> BoxFuture<'_, Result<Answer, Error>> {
        async move {
            let answer = match question.question {
                Some(question::Question::KeepAlive(request)) => {
                    let ttl_s = self.lease_manager().keep_alive_as_leader(request).await?;
                    answer::Answer::KeepAlive(answer::KeepAlive { ttl_s })
                }
                Some(question::Question::TimeToLive(request)) => {
                    answer::Answer::TimeToLive(self.answer_time_to_live(&request).await?)
                }
                Some(question::Question::Promote(request)) => {
                    self.raft().promote_as_leader(MemberId::new(request.member_id)).await?;
                    answer::Answer::Promote(answer::Promote {})
                }
                Some(question::Question::HashKv(request)) => {
                    answer::Answer::HashKv(self.answer_hash_kv(&request).await?)
                }
                // `Info` never arrives here, because PeerService answers it. `None` means that a
                // newer castd has sent a request that this version cannot decode.
                Some(question::Question::Info(_)) | None => return Err(Error::NotCapable),
            };
            Ok(Answer { answer: Some(answer) })
        }
        .boxed()
    }

    fn held_version(&self) -> Option<EtcdVersion> {
        Self::held_version(self)
    }
}

impl ActorSystem {
    /// Answers a peer's request for the hash of this member's store.
    async fn answer_hash_kv(&self, request: &question::HashKv) -> Result<answer::HashKv, Error> {
        // A quarantined member refuses to give its hash, because a different hash would make an
        // etcd peer exit in its initial corruption check.
        //
        // The exception is the state `Undecided`, in which the members still look for a majority of
        // equal hashes. A castd peer sets `counts_votes`, and gets the hash to count it as a vote.
        let quarantine = self.quarantine();
        let is_hash_needed_as_vote = request.counts_votes && quarantine == Quarantine::Undecided;
        if quarantine.withholds_data() && !is_hash_needed_as_vote {
            return Err(Error::Quarantined);
        }
        // If this member lacks the revision, catch up first. The asking peer can then treat
        // `FutureRevision` as proof that this member has diverged, and is not just lagging.
        if request.revision > self.view().revision() {
            self.read_index().await?;
        }
        // A request for revision 0 usually asks for the hash at the newest revision. But if there
        // was a compaction at revision 0, a leader that runs etcd expects the stored hash of that
        // compaction.
        let compaction_hashes = self.shared.published.hashes.compactions.get();
        let found = match compaction_hashes.iter().find(|hash| hash.hash_revision == 0) {
            Some(stored_hash) if request.revision == 0 => HashKv { revision: 0, ..*stored_hash },
            _ => self.shared.published.hashes.up_to(request.revision).await?,
        };
        Ok(answer::HashKv {
            hash: found.hash,
            compact_revision: found.compact_revision,
            revision: found.revision,
        })
    }

    async fn answer_time_to_live(
        &self,
        request: &question::TimeToLive,
    ) -> Result<answer::TimeToLive, Error> {
        let lease = self.lease_manager().time_to_live_as_leader(request.id, request.keys).await?;
        let Some(lease) = lease else {
            // The default answer has `found: false`.
            return Ok(answer::TimeToLive::default());
        };
        Ok(answer::TimeToLive {
            found: true,
            granted_ttl_s: lease.granted_ttl_s,
            ttl_s: lease.ttl_s,
            keys: lease.keys,
        })
    }
}
