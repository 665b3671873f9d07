//! A progress bar for operations that take longer than a second.

use std::time::Duration;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

const SHOWN_AFTER: Duration = Duration::from_secs(1);

const SPINNER_INTERVAL: Duration = Duration::from_millis(100);

/// A progress bar on standard error, if that is a terminal.
pub struct Progress(ProgressBar);

impl Progress {
    /// For an operation that reads this number of bytes.
    pub fn new(action: &'static str, bytes: u64) -> Self {
        Self::with_style(action, bytes, "{msg} {wide_bar} {bytes}/{total_bytes} {eta}")
    }

    /// For an operation that reports to [`Self::set`].
    pub fn percent(action: &'static str) -> Self {
        Self::with_style(action, 0, "{msg} {wide_bar} {percent}% {eta}")
    }

    fn with_style(action: &'static str, total: u64, style: &str) -> Self {
        let bar = ProgressBar::with_draw_target(Some(total), ProgressDrawTarget::hidden());
        bar.set_style(ProgressStyle::with_template(style).expect("the template is valid"));
        bar.set_message(action);
        Self(bar)
    }

    /// For an operation of unknown length.
    pub fn spinner(action: &'static str) -> Self {
        // Hidden unless standard error is a terminal.
        let bar = ProgressBar::new_spinner().with_message(action);
        bar.enable_steady_tick(SPINNER_INTERVAL);
        Self(bar)
    }

    /// Counts bytes that were read.
    pub fn add(&self, bytes: u64) {
        self.0.inc(bytes);
        self.show_if_slow();
    }

    /// Shows that `done` of `total` units of work are finished.
    pub fn set(&self, done: u64, total: u64) {
        self.0.set_length(total);
        self.0.set_position(done);
        self.show_if_slow();
    }

    fn show_if_slow(&self) {
        if self.0.is_hidden() && self.0.elapsed() > SHOWN_AFTER {
            self.0.set_draw_target(ProgressDrawTarget::stderr());
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        self.0.finish_and_clear();
    }
}
