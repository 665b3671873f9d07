//! The options of a watcher.

use castd_proto::etcdserverpb::WatchCreateRequest;
use castd_proto::etcdserverpb::watch_create_request::FilterType;

/// Options of a watch request that change which events are sent, or how.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct WatchOptions {
    pub(super) prev_kv: bool,
    pub(super) no_put: bool,
    pub(super) no_delete: bool,
    pub(super) fragment: bool,
}

impl WatchOptions {
    pub(super) fn new(request: &WatchCreateRequest) -> Self {
        let has = |filter: FilterType| request.filters.contains(&(filter as i32));
        Self {
            prev_kv: request.prev_kv,
            no_put: has(FilterType::Noput),
            no_delete: has(FilterType::Nodelete),
            fragment: request.fragment,
        }
    }

    /// Whether the `no_put` and `no_delete` filters accept an event. A tombstone is a delete event.
    pub(super) fn accepts(self, is_tombstone: bool) -> bool {
        if is_tombstone { !self.no_delete } else { !self.no_put }
    }
}
