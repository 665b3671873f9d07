//! Tracks unknown peers: callers that are not in this member's list of members.
//!
//! An unknown peer needs a link (an outgoing connection), because this member's list may be
//! outdated, and the peer may be a leader that has joined recently. However, any process that knows
//! the cluster id can call. So the link lasts only while the peer keeps calling, or while raft
//! sends messages to it.
//!
//! The peer's URLs are saved when its link stops. They are needed to restart the link, because a
//! peer that still has an open stream makes no new call that would announce them again.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use castd_storage::MemberId;

/// Maximum number of unknown peers to which this member keeps a link at the same time.
const LINKED_MAX: usize = 16;
/// Maximum number of peers whose URLs are kept after their links have stopped.
const REMOVED_MAX: usize = 64;

#[derive(Debug)]
pub(super) struct UnknownPeers {
    idle_timeout: Duration,
    /// For each unknown peer that has a link, the time when a message was last sent or received.
    last_active: BTreeMap<MemberId, Instant>,
    /// The URLs of peers whose links have stopped, oldest first.
    removed: VecDeque<(MemberId, Vec<String>)>,
}

impl UnknownPeers {
    pub(super) fn new(idle_timeout: Duration) -> Self {
        Self { idle_timeout, last_active: BTreeMap::new(), removed: VecDeque::new() }
    }

    pub(super) fn contains(&self, id: MemberId) -> bool {
        self.last_active.contains_key(&id)
    }

    pub(super) fn ids(&self) -> impl Iterator<Item = MemberId> {
        self.last_active.keys().copied()
    }

    /// Adds a peer. If there are too many, removes and returns the peer that was idle longest.
    pub(super) fn insert(&mut self, id: MemberId, now: Instant) -> Option<MemberId> {
        let is_full = self.last_active.len() >= LINKED_MAX && !self.contains(id);
        let mut evicted = None;
        if is_full {
            let least_recent = self.last_active.iter().min_by_key(|(_, active_at)| **active_at);
            if let Some((&oldest_id, _)) = least_recent {
                self.last_active.remove(&oldest_id);
                evicted = Some(oldest_id);
            }
        }
        self.last_active.insert(id, now);
        evicted
    }

    /// If the peer has a link, resets the peer's idle time. Called for each message from or to the
    /// peer.
    pub(super) fn touch(&mut self, id: MemberId, now: Instant) {
        if let Some(last_active) = self.last_active.get_mut(&id) {
            *last_active = now;
        }
    }

    /// Removes and returns the peers that were idle for too long.
    pub(super) fn expire(&mut self, now: Instant) -> Vec<MemberId> {
        let is_idle = |at: &Instant| now.saturating_duration_since(*at) > self.idle_timeout;
        self.last_active.extract_if(.., |_, at| is_idle(at)).map(|(id, _)| id).collect()
    }

    /// Keeps the URLs of a peer whose link has stopped.
    pub(super) fn keep_urls(&mut self, id: MemberId, urls: Vec<String>) {
        self.removed.push_back((id, urls));
        if self.removed.len() > REMOVED_MAX {
            self.removed.pop_front();
        }
    }

    /// Removes and returns the kept URLs of a peer.
    pub(super) fn take_urls(&mut self, id: MemberId) -> Option<Vec<String>> {
        let position = self.removed.iter().position(|(peer_id, _)| *peer_id == id)?;
        let (_, urls) = self.removed.remove(position)?;
        Some(urls)
    }

    /// Keeps only the peers for which `is_unknown` returns true.
    pub(super) fn retain(&mut self, is_unknown: impl Fn(MemberId) -> bool) {
        self.last_active.retain(|id, _| is_unknown(*id));
    }

    pub(super) fn clear(&mut self) {
        self.last_active.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    const fn id(number: u64) -> MemberId {
        MemberId::new(number)
    }

    #[test]
    fn idle_peers_expire() {
        let start = Instant::now();
        let mut peers = UnknownPeers::new(6 * SECOND);
        for number in 1..=3 {
            assert_eq!(peers.insert(id(number), start), None);
        }
        peers.touch(id(1), start + 4 * SECOND);
        peers.insert(id(2), start + 5 * SECOND);
        peers.touch(id(9), start + 5 * SECOND);
        assert_eq!(peers.expire(start + 6 * SECOND), []);
        assert_eq!(peers.expire(start + 7 * SECOND), [id(3)]);
        assert_eq!(peers.ids().collect::<Vec<_>>(), [id(1), id(2)]);
        assert_eq!(peers.expire(start + 11 * SECOND), [id(1)]);
        assert_eq!(peers.expire(start + 3600 * SECOND), [id(2)]);
    }

    #[test]
    fn urls_of_the_last_removed_peers_are_kept() {
        let mut peers = UnknownPeers::new(SECOND);
        for number in 0..70 {
            peers.keep_urls(id(number), vec![number.to_string()]);
        }
        assert_eq!(peers.take_urls(id(5)), None);
        assert_eq!(peers.take_urls(id(6)), Some(vec!["6".to_owned()]));
        assert_eq!(peers.take_urls(id(6)), None);
        assert_eq!(peers.take_urls(id(69)), Some(vec!["69".to_owned()]));
    }

    #[test]
    fn new_peer_when_full_evicts_the_longest_idle() {
        let start = Instant::now();
        let mut peers = UnknownPeers::new(6 * SECOND);
        for number in 0..16 {
            assert_eq!(peers.insert(id(number), start), None);
        }
        peers.touch(id(0), start + SECOND);
        assert_eq!(peers.insert(id(7), start + SECOND), None, "it is in the set already");
        assert_eq!(peers.insert(id(16), start + SECOND), Some(id(1)));
        assert_eq!(peers.insert(id(17), start + 2 * SECOND), Some(id(2)));
        assert!(peers.contains(id(0)) && peers.contains(id(7)) && !peers.contains(id(1)));
        assert_eq!(peers.ids().count(), 16);
    }
}
