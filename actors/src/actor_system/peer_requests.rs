//! Answers the questions of other members.

use castd_proto::castdpb::{Answer, Question, answer, question};
use futures::FutureExt;
use futures::future::BoxFuture;

use super::handle::ActorSystem;
use crate::cluster_monitor::Quarantine;
use crate::framework::Error;
use crate::mvcc::HashKv;
use crate::peer_transport::QuestionHandler;
use crate::{EtcdVersion, MemberId};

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
                // PeerService answers `Info` itself. Other questions come from newer members.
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
    async fn answer_hash_kv(&self, request: &question::HashKv) -> Result<answer::HashKv, Error> {
        // A quarantined member withholds its hash: an etcd that starts with the initial corruption
        // check would exit on seeing it.
        let quarantine = self.quarantine();
        let has_vote = request.counts_votes && quarantine == Quarantine::Undecided;
        if quarantine.withholds_data() && !has_vote {
            return Err(Error::Quarantined);
        }
        // Catch up first. A member that still lacks the revision after a read index has diverged.
        if request.revision > self.view().revision() {
            self.read_index().await?;
        }
        // Revision 0 usually means the newest revision. But after a compaction at 0, a leader that
        // runs etcd means the hash of that compaction.
        let hashes = self.shared.hashes.compactions.get();
        let found = match hashes.iter().find(|hash| hash.hash_revision == 0) {
            Some(found) if request.revision == 0 => HashKv { revision: 0, ..*found },
            _ => self.shared.hashes.up_to(request.revision).await?,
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
        let Some(lease) =
            self.lease_manager().time_to_live_as_leader(request.id, request.keys).await?
        else {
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
