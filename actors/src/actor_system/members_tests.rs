//! Tests of membership changes in a cluster of one member. The tests step each actor manually.

use std::pin::pin;
use std::task::Waker;

use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::sim::SimDisk;
use castd_storage::wal::Identity;
use castd_storage::{ClusterId, Error, MemberId};
use futures_util::FutureExt;

use super::data_dir::InitialState;
use super::data_dir::sim::open;
use super::{ActorSystemConfig, Assembled, Basics, assemble};
use crate::framework::{Driver, Runtime};

const MEMBER: MemberId = MemberId::new(7);
const LEARNER: MemberId = MemberId::new(8);

/// Assembles the actors of a member that is alone in its cluster.
fn member() -> Assembled {
    let identity = Identity { cluster_id: ClusterId::new(1), member_id: MEMBER };
    let info = MemberInfo { id: MEMBER, name: "m".to_owned(), ..MemberInfo::default() };
    let cluster = ClusterState { members: [(MEMBER, info)].into(), ..ClusterState::default() };
    let opened =
        open(&SimDisk::new(), 1 << 16, identity, &InitialState::Bootstrap(cluster), false).unwrap();
    let config = ActorSystemConfig::new(&opened, Basics::default());
    assemble(opened, &config).unwrap()
}

#[test]
fn promotion_waits_until_committed_addition_is_applied() {
    let member = member();
    let runtime = Runtime::default();
    let mut raft_node = Driver::new(member.raft_node, &runtime);
    let mut wal = Driver::new(member.wal, &runtime);
    let mut apply_loop = Driver::new(member.apply_loop, &runtime);
    let mut mvcc = Driver::new(member.mvcc, &runtime);
    // Steps the actors until all proposals are committed. The proposals are also applied if
    // `applies` is true.
    let mut run = |applies| {
        for _ in 0..20 {
            raft_node.turn(Waker::noop());
            wal.turn(Waker::noop());
            apply_loop.turn(Waker::noop());
            if applies {
                mvcc.turn(Waker::noop());
            }
        }
    };
    run(true);
    let raft = member.actors.raft();
    let mut adding = pin!(raft.add_member(LEARNER, vec!["http://8".to_owned()], true));
    assert_eq!(adding.as_mut().now_or_never(), None);
    run(false);

    let mut promoting = pin!(raft.promote_member(LEARNER, None));
    for _ in 0..2 {
        assert_eq!(promoting.as_mut().now_or_never(), None, "the addition is not applied yet");
        run(false);
    }
    run(true);
    assert_eq!(adding.now_or_never(), Some(Ok(())));
    assert_eq!(promoting.as_mut().now_or_never(), None, "asks for the learner's progress");
    run(true);
    assert_eq!(promoting.now_or_never(), Some(Err(Error::LearnerNotReady)));
}
