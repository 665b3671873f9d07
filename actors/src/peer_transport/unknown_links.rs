//! Starts and stops PeerTransport's links to unknown peers: callers that are not in this member's
//! list of members. [`super::unknown_peers`] decides how long such a link lasts.

use std::sync::Arc;
use std::time::Instant;

use castd_storage::MemberId;

use super::actor::PeerTransport;

impl PeerTransport {
    /// Starts a link to a caller that is not in this member's list of members. The list may be
    /// outdated, and the caller may be the leader, which needs this member's responses.
    pub(super) fn link_unknown_peer(&mut self, from: MemberId, urls: Vec<String>, now: Instant) {
        let Some(cluster) = &self.cluster else { return };
        if cluster.removed.contains(&from) || urls.is_empty() {
            return;
        }
        if let Some(evicted) = self.unknown_peers.insert(from, now) {
            self.remove_unknown_peer(evicted, "too many unknown peers");
        }
        // Forget any URLs that were saved from an earlier link to this peer. `urls` replaces them.
        let _ = self.unknown_peers.take_urls(from);
        self.start_link(from, urls);
        self.update_known_callers();
    }

    /// Keeps the link to `to` alive if `to` is an unknown peer. Must be called whenever raft sends
    /// a message to `to`.
    ///
    /// If the link has expired, it is restarted with the saved URLs. Waiting for the peer's next
    /// call would not work, because a peer that still has an open stream makes no new call.
    pub(super) fn keep_unknown_peer(&mut self, to: MemberId, now: Instant) {
        if self.unknown_peers.contains(to) {
            self.unknown_peers.touch(to, now);
        } else if !self.links.contains_key(&to)
            && let Some(urls) = self.unknown_peers.take_urls(to)
        {
            self.link_unknown_peer(to, urls, now);
        }
    }

    /// Handles a call from the peer `from`. If it is an unknown peer that has a link, resets the
    /// link's idle time and updates the link's URLs.
    pub(super) fn refresh_unknown_peer(&mut self, from: MemberId, urls: Vec<String>, now: Instant) {
        if !self.unknown_peers.contains(from) {
            return;
        }
        self.unknown_peers.touch(from, now);
        if let Some(link) = self.links.get_mut(&from)
            && !urls.is_empty()
            && link.urls != urls
        {
            link.set_urls(urls);
        }
    }

    /// Stops the links to unknown peers that were idle for too long.
    pub(super) fn expire_unknown_peers(&mut self, now: Instant) {
        let expired = self.unknown_peers.expire(now);
        for id in &expired {
            self.remove_unknown_peer(*id, "unknown peer was idle");
        }
        if !expired.is_empty() {
            self.update_known_callers();
        }
    }

    /// Removes the link to an unknown peer, and saves the link's URLs. The peer's metrics are
    /// removed too. Otherwise the metrics could grow without limit, because callers can claim any
    /// number of ids.
    fn remove_unknown_peer(&mut self, id: MemberId, reason: &str) {
        if let Some(link) = self.links.get(&id) {
            self.unknown_peers.keep_urls(id, link.urls.clone());
        }
        drop(self.remove_link(id, reason));
        self.metrics.remove_peer(self.settings.identity.member_id, id);
    }

    /// Publishes the ids of the members, and of the unknown peers that have a link. Only these
    /// callers get their own label in the metrics.
    pub(super) fn update_known_callers(&self) {
        let members = self.cluster.iter().flat_map(|cluster| cluster.members.keys().copied());
        let callers = members.chain(self.unknown_peers.ids()).collect();
        self.edges.known_callers.set(Arc::new(callers));
    }
}
