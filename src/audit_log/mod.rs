//! Writes the file of `--audit-log`: one JSON line for each change that this member applies.
//!
//! Owns: the file, and the thread that writes it. Receives: the changes of each batch, from Mvcc.
//! Never: delays a write, ends the member, or sees a value. Lines that it cannot write are named by a
//! later line.

mod line;

use std::os::unix::fs::DirBuilderExt;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};
use std::{fs, io, thread};

use castd_actors::framework::Pool;
use castd_actors::messages::audit_log::{AuditEdge, AuditMessage, Change, GapCause, Gaps};
use castd_common::logging::{LogRotation, RotatedFile, format_time};
use castd_storage::LogIndex;
use crossbeam_channel::{Receiver, bounded};
use prometheus::IntCounter;

use crate::config::Config;

/// The number of batches that may wait for the writer.
const QUEUE_CAPACITY: usize = 4096;

/// The writer collects lines for this long. Waking it for each put would cost a tenth of a lone put.
const PAUSE: Duration = Duration::from_millis(100);

/// Collected lines are written once they have this size.
const WRITE_BYTES: usize = 64 << 10;

/// How long a stop waits for the file.
const STOP_TIMEOUT: Duration = Duration::from_secs(1);

/// The running writer. Dropping this writes the last lines.
pub(crate) struct AuditLog {
    pub(crate) edge: AuditEdge,
}

impl AuditLog {
    /// Opens the file, and starts its thread. All files together stay within `max_mib`.
    pub(crate) fn start(
        path: &Path,
        max_mib: u64,
        memory: Pool,
        dropped_lines: IntCounter,
    ) -> io::Result<Self> {
        let gaps = Gaps { unreported: Arc::default(), dropped_lines };
        // A link, such as /dev/stdout, leads to a file that belongs to somebody else.
        let max_size_mib =
            if fs::read_link(path).is_ok() { u64::MAX } else { max_mib / Config::AUDIT_LOG_FILES };
        let max_backups = Config::AUDIT_LOG_FILES as usize - 1;
        let rotation = LogRotation { max_size_mib, max_backups, ..LogRotation::default() };
        // The directory may be the data directory, which must not get a wider mode.
        fs::DirBuilder::new().recursive(true).mode(0o700).create(path.parent().unwrap_or(path))?;
        let mut writer = Writer {
            file: RotatedFile::open(path, rotation)?,
            gaps: gaps.clone(),
            text: Vec::new(),
            indexes: Vec::new(),
            has_failed: false,
        };
        let (messages, inbox) = bounded(QUEUE_CAPACITY);
        let thread = thread::Builder::new().name("audit-log".to_owned());
        let thread = thread.spawn(move || writer.run(&inbox))?;
        Ok(Self { edge: AuditEdge { messages, writer: thread.thread().clone(), memory, gaps } })
    }
}

impl Drop for AuditLog {
    fn drop(&mut self) {
        let deadline = Instant::now() + STOP_TIMEOUT;
        let (stopping, stopped) = bounded(0);
        if self.edge.messages.send_deadline(AuditMessage::Stop(stopping), deadline).is_ok() {
            self.edge.writer.unpark();
            // The writer answers by dropping the sender.
            let _ = stopped.recv_deadline(deadline);
        }
    }
}

struct Writer {
    file: RotatedFile,
    gaps: Gaps,
    /// The collected lines, and the log index of each.
    text: Vec<u8>,
    indexes: Vec<LogIndex>,
    has_failed: bool,
}

impl Writer {
    fn run(&mut self, inbox: &Receiver<AuditMessage>) {
        let mut first = None;
        loop {
            let mut has_received = false;
            for message in first.take().into_iter().chain(inbox.try_iter()) {
                has_received = true;
                match message {
                    AuditMessage::Changes { time, changes, memory: _memory } => {
                        self.add(time, &changes)
                    }
                    AuditMessage::Stop(_stopping) => return self.write(),
                }
            }
            self.write();
            // A failed file is tried again, so that it names its gap even if the member stays idle.
            if has_received || self.has_failed {
                thread::park_timeout(PAUSE);
            } else {
                let Ok(message) = inbox.recv() else { return };
                first = Some(message);
            }
        }
    }

    fn add(&mut self, time: SystemTime, changes: &[Change]) {
        let time = format_time(time);
        for change in changes {
            line::append_change(&time, change, &mut self.text);
            self.indexes.push(change.description.index);
            if self.text.len() >= WRITE_BYTES {
                self.write();
            }
        }
    }

    /// Writes the collected lines, and a line for each gap.
    fn write(&mut self) {
        let gaps = std::mem::take(&mut *self.gaps.unreported.lock());
        for (cause, gap) in &gaps {
            line::append_gap(&format_time(SystemTime::now()), *cause, *gap, &mut self.text);
        }
        if self.text.is_empty() {
            return;
        }
        let written = self.file.write_line(&self.text);
        if let Err(error) = &written {
            if !self.has_failed {
                tracing::warn!(%error, "cannot write the audit log; dropping its lines");
            }
            for (cause, gap) in gaps {
                self.gaps.add(cause, gap);
            }
            for index in &self.indexes {
                self.gaps.add_line(GapCause::WriteFailed, *index);
            }
        }
        self.has_failed = written.is_err();
        self.text.clear();
        self.indexes.clear();
    }
}
