//! Followers that catch up over a narrow link. They answer heartbeats and acknowledge nothing for a
//! long time, as a member with a hung disk does.

use std::collections::VecDeque;

use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use super::{STALL_TICKS, Sim};
use crate::messages::peer_transport::Lane;

const LARGE_BYTES: usize = 1 << 20;

/// A link on which a snapshot or a large entry takes time. Only urgent messages overtake them.
pub(super) struct NarrowLink {
    ticks_per_message: usize,
    pub(super) queue: VecDeque<Message>,
    /// How long the first message has been on its way.
    elapsed_ticks: usize,
}

impl NarrowLink {
    pub(super) fn new(ticks_per_message: usize) -> Self {
        Self { ticks_per_message, queue: VecDeque::new(), elapsed_ticks: 0 }
    }

    /// Returns `message` if it passes at once.
    pub(super) fn pass_or_queue(&mut self, message: Message) -> Option<Message> {
        let is_urgent = Lane::of(message.msg_type()) == Some(Lane::Urgent);
        if is_urgent || (self.queue.is_empty() && !is_large(&message)) {
            return Some(message);
        }
        self.queue.push_back(message);
        None
    }

    /// Returns the messages that arrive in this tick.
    pub(super) fn tick(&mut self) -> Vec<Message> {
        if !self.queue.is_empty() {
            self.elapsed_ticks += 1;
        }
        if self.elapsed_ticks < self.ticks_per_message {
            return Vec::new();
        }
        self.elapsed_ticks = 0;
        let small = self.queue.iter().skip(1).take_while(|message| !is_large(message)).count();
        self.queue.drain(..=small).collect()
    }
}

fn is_large(message: &Message) -> bool {
    message.msg_type() == MessageType::MsgSnapshot || message.encoded_len() >= LARGE_BYTES
}

/// One of five voters misses `writes`, and returns on a narrow link. Then a second voter dies, and
/// a third dies or hangs.
fn check_leader_stays(writes: usize, value_bytes: usize, ticks_per_message: usize) {
    for has_hung_follower in [false, true] {
        let mut sim = Sim::with_short_logs(15, &[1, 2, 3, 4, 5]);
        let leader = sim.wait_for_leader();
        let [behind, second, third, _] = sim.followers(leader).try_into().unwrap();
        sim.crash(behind, 0);
        for _ in 0..writes {
            sim.write_padded(leader, value_bytes);
            sim.run_tick();
        }
        sim.narrow_links.insert(behind, NarrowLink::new(ticks_per_message));
        sim.start(behind);
        sim.crash(second, 0);
        if has_hung_follower {
            sim.members.get_mut(&third).unwrap().is_disk_stalled = true;
        } else {
            sim.crash(third, 0);
        }
        let write = sim.write(leader);
        let is_applied = |sim: &Sim| sim.members[&leader].state.writes.contains(&write);
        sim.run_ticks(STALL_TICKS + 2);
        assert!(!is_applied(&sim), "the link is narrow");
        sim.run_until("a commit", is_applied);
        assert_eq!((sim.leader(), sim.leaders.len()), (Some(leader), 1), "{has_hung_follower}");
    }
}

#[test]
fn leader_stays_while_its_quorum_waits_for_a_snapshot() {
    check_leader_stays(30, 0, 4 * STALL_TICKS);
}

#[test]
fn leader_stays_while_its_quorum_waits_for_a_long_backlog() {
    check_leader_stays(10, LARGE_BYTES, STALL_TICKS / 5);
}

#[test]
fn leader_stays_when_each_entry_takes_longer_than_a_request_timeout() {
    check_leader_stays(2, LARGE_BYTES, 2 * STALL_TICKS);
}
