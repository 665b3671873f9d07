//! Reports the end of a call, however it ends.

use std::sync::Arc;

use http::HeaderMap;
use tonic::Code;

use crate::diagnostics::{CallRecord, Observer};
use crate::methods::Method;

/// Starts the record of a call, and ends it with the call's status code when the recorder is
/// dropped.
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
