//! Identifies clients in reports, by user, host and connection.

use std::sync::Arc;

use castd_common::clients::{ClientName, Source, USER_CHARS_MAX};

use super::tally::Group;

impl Group for ClientName {
    fn parent(&self) -> Option<Self> {
        Self::parent(self)
    }

    fn depth(&self) -> usize {
        match self.source {
            Source::Connection(_) => 3,
            Source::Host(_) | Source::Unix => 2,
            Source::Any => usize::from(self.user.is_some()),
        }
    }
}

/// Truncates a user name for reports. Returns `None` for an empty name, which means no user.
pub(super) fn user_name(name: &Arc<str>) -> Option<Arc<str>> {
    if name.is_empty() {
        return None;
    }
    if name.len() <= USER_CHARS_MAX {
        return Some(Arc::clone(name));
    }
    let truncated: String = name.chars().take(USER_CHARS_MAX).collect();
    Some(truncated.into())
}
