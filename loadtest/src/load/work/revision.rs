//! Finds out that the store has gone back to an older revision.

use std::cell::Cell;

use castd_proto::etcdserverpb::ResponseHeader;

use crate::client::Violation;

/// The highest revision in the responses to the writes and linearizable reads of one thread.
#[derive(Debug, Default)]
pub(super) struct HighestRevision(Cell<i64>);

impl HighestRevision {
    pub(super) fn get(&self) -> i64 {
        self.0.get()
    }

    /// Fails if a response is older than `before`, the highest revision when its call began.
    pub(super) fn check(
        &self,
        before: i64,
        header: Option<ResponseHeader>,
    ) -> Result<(), Violation> {
        let revision = header.unwrap_or_default().revision;
        if revision < before {
            self.0.set(revision);
            return Err(Violation::WriteLost);
        }
        self.0.set(self.get().max(revision));
        Ok(())
    }
}
