//! The queue and the thread of one log output, so that a blocked output delays nothing else.
//!
//! `tracing-appender` has such a queue, but it limits no bytes, and cannot pass a line's level to the
//! journal. It also reports a failed flush on standard output, which may be the blocked pipe.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, bounded};

use super::sink::Line;
use super::{Format, Notice};

/// A line is dropped while the queue has this many lines, or this many bytes.
const LINES_MAX: usize = 4096;
const BYTES_MAX: usize = 2 << 20;

/// How long an exit or a panic waits for a blocked output.
pub(super) const FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

static DROPPED_LINES: AtomicU64 = AtomicU64::new(0);

/// The number of lines that this process has dropped, added up over its outputs.
pub fn dropped_lines() -> u64 {
    DROPPED_LINES.load(Relaxed)
}

pub(super) fn count_dropped_line() {
    DROPPED_LINES.fetch_add(1, Relaxed);
}

enum Message {
    Line(Arc<Line>),
    /// The thread drops this sender once it has written the earlier lines.
    Flush(Sender<()>),
}

#[derive(Default)]
struct Counts {
    queued_bytes: AtomicUsize,
    /// Dropped lines that the output has not been told of yet.
    unreported_lines: AtomicU64,
}

pub(super) struct LineQueue {
    messages: Sender<Message>,
    counts: Arc<Counts>,
}

impl LineQueue {
    /// Starts the thread that calls `write`.
    pub(super) fn start(
        format: Format,
        write: impl FnMut(&Line) -> io::Result<()> + Send + 'static,
    ) -> io::Result<Self> {
        let (messages, inbox) = bounded(LINES_MAX);
        let counts = Arc::new(Counts::default());
        let queue = Self { messages, counts: Arc::clone(&counts) };
        let thread = std::thread::Builder::new().name("log".into());
        thread.spawn(move || write_lines(&inbox, &counts, format, write))?;
        Ok(queue)
    }

    /// Queues a line, or drops it. Never waits.
    pub(super) fn push(&self, line: &Arc<Line>) {
        let has_room = self.counts.queued_bytes.fetch_add(line.text.len(), Relaxed) < BYTES_MAX;
        if !has_room || self.messages.try_send(Message::Line(Arc::clone(line))).is_err() {
            self.counts.queued_bytes.fetch_sub(line.text.len(), Relaxed);
            self.counts.unreported_lines.fetch_add(1, Relaxed);
            count_dropped_line();
        }
    }

    pub(super) fn flush(&self, deadline: Instant) {
        let (flushed, answer) = bounded(0);
        if self.messages.send_deadline(Message::Flush(flushed), deadline).is_ok() {
            let _ = answer.recv_deadline(deadline);
        }
    }
}

fn write_lines(
    inbox: &Receiver<Message>,
    counts: &Counts,
    format: Format,
    mut write: impl FnMut(&Line) -> io::Result<()>,
) {
    let report = |cause: &str, lines: u64| {
        let notice = Notice::warn(format!("dropped log lines, because this output {cause}"));
        Line::new(&notice.with("lines", lines).to_record(), format)
    };
    let mut failed_lines = 0;
    for (number, message) in inbox.iter().enumerate() {
        if let Message::Line(line) = &message {
            if failed_lines > 0 {
                let mut notice = report("has failed", failed_lines);
                // A full disk may have taken the first part of a line.
                notice.text = [b"\n", &notice.text[..]].concat().into();
                if write(&notice).is_ok() {
                    failed_lines = 0;
                }
            }
            if failed_lines > 0 || write(line).is_err() {
                failed_lines += 1;
                count_dropped_line();
            }
            counts.queued_bytes.fetch_sub(line.text.len(), Relaxed);
        }
        // The queue of a slow reader may never be empty.
        if inbox.is_empty() || (number + 1).is_multiple_of(LINES_MAX) {
            let lines = counts.unreported_lines.swap(0, Relaxed);
            if lines > 0 && write(&report("was blocked", lines)).is_err() {
                failed_lines += lines;
            }
        }
        if let Message::Flush(flushed) = message {
            drop(flushed);
        }
    }
}

#[cfg(test)]
mod tests {
    use parking_lot::Mutex;

    use super::*;
    use crate::logging::Level;

    fn start() -> (LineQueue, Arc<Mutex<Vec<String>>>) {
        let written = Arc::new(Mutex::new(Vec::new()));
        let output = Arc::clone(&written);
        let write = move |line: &Line| {
            output.lock().push(String::from_utf8_lossy(&line.text).into());
            Ok(())
        };
        (LineQueue::start(Format::Json, write).unwrap(), written)
    }

    fn line(text: &str) -> Arc<Line> {
        Arc::new(Line { level: Level::Info, file: "", text: text.as_bytes().into() })
    }

    fn flush(queue: &LineQueue) {
        queue.flush(Instant::now() + Duration::from_secs(60));
    }

    #[test]
    fn reader_that_keeps_up_gets_every_line_in_order() {
        let (queue, written) = start();
        let mut lines = Vec::from_iter((0..3 * LINES_MAX).map(|n| format!("{n:0400}")));
        lines.push("x".repeat(2 * BYTES_MAX));
        for burst in lines.chunks(LINES_MAX) {
            for text in burst {
                queue.push(&line(text));
            }
            flush(&queue);
        }
        assert!(*written.lock() == lines);
    }

    #[test]
    fn output_that_was_full_gets_a_new_line_with_the_number_of_lost_lines() {
        // The text, and the bytes that still fit.
        let disk = Arc::new(Mutex::new((Vec::new(), 8)));
        let output = Arc::clone(&disk);
        let write = move |line: &Line| {
            let (text, room) = &mut *output.lock();
            let length = line.text.len().min(*room);
            text.extend_from_slice(&line.text[..length]);
            *room -= length;
            if length < line.text.len() { Err(io::ErrorKind::StorageFull.into()) } else { Ok(()) }
        };
        let queue = LineQueue::start(Format::Json, write).unwrap();
        let dropped_before = dropped_lines();
        for text in ["whole\n", "torn\n", "lost\n"] {
            queue.push(&line(text));
        }
        flush(&queue);
        disk.lock().1 = usize::MAX;
        queue.push(&line("next\n"));
        flush(&queue);
        let text = String::from_utf8(disk.lock().0.clone()).unwrap();
        assert!(text.starts_with("whole\nto\n{") && text.ends_with(":2}\nnext\n"), "{text}");
        assert!(dropped_lines() >= dropped_before + 2);
    }

    #[test]
    fn blocked_output_is_told_how_many_lines_it_has_lost() {
        for (size_bytes, kept_max) in [(1, LINES_MAX + 1), (BYTES_MAX / 8, 8)] {
            let (queue, written) = start();
            let blocked = written.lock();
            let line = line(&"x".repeat(size_bytes));
            for _ in 0..2 * LINES_MAX {
                queue.push(&line);
            }
            queue.flush(Instant::now());
            drop(blocked);
            flush(&queue);
            let written = written.lock();
            let kept = written.len() - 1;
            assert!(kept <= kept_max, "{kept} lines");
            let report = format!("\"lines\":{}}}", 2 * LINES_MAX - kept);
            assert!(written.iter().any(|line| line.contains(&report)));
        }
    }
}
