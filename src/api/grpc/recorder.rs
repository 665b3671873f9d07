//! Records the end of every call, whether the call succeeds, fails or is dropped.

use std::sync::Arc;

use http::HeaderMap;
use tonic::Code;

use crate::diagnostics::{CallRecord, Observer};
use crate::methods::Method;

/// A guard for a call's [`CallRecord`]. Dropping the guard records the end of the call, with the
/// status code from `set_code`.
pub(super) struct CallRecorder {
    pub(super) record: Arc<CallRecord>,
    code: Code,
}

impl CallRecorder {
    pub(super) fn start(observer: &Arc<Observer>, method: Method, headers: &HeaderMap) -> Self {
        // The call counts as cancelled by the client, unless `set_code` is called.
        Self { record: CallRecord::start(observer, method, headers), code: Code::Cancelled }
    }

    pub(super) fn set_code(&mut self, code: Code) {
        self.code = code;
    }
}

impl Drop for CallRecorder {
    fn drop(&mut self) {
        self.record.end(self.code);
    }
}
