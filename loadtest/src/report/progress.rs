//! Rates and percentiles of the last second, on standard error.

use std::io::IsTerminal;
use std::sync::Arc;
use std::sync::mpsc::{RecvTimeoutError, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use castd_common::errln;
use indicatif::{ProgressBar, ProgressStyle};

use crate::format::{Table, count, milliseconds};
use crate::load::driver::{Connecting, Meter, Second};

const REFRESH: Duration = Duration::from_millis(200);

/// Shows meters until it is dropped: as a table in a terminal, else as a line each second.
#[derive(Debug)]
pub(crate) struct Progress(Option<(SyncSender<()>, JoinHandle<()>)>);

impl Progress {
    pub(crate) fn show(meters: Vec<(String, Meter)>, connecting: Arc<Connecting>) -> Self {
        let (showing, ended) = sync_channel(0);
        let thread = std::thread::spawn(move || {
            let bar = ProgressBar::new_spinner().with_message("preparing");
            let mut shown = 0;
            while ended.recv_timeout(REFRESH) == Err(RecvTimeoutError::Timeout) {
                show_connections(&bar, &connecting);
                let latest = meters.iter().map(|(_, meter)| meter.latest().unwrap_or_default());
                let (numbers, seconds): (Vec<usize>, Vec<Second>) = latest.unzip();
                let Some(number) = numbers.into_iter().min().filter(|it| *it > shown) else {
                    continue;
                };
                shown = number;
                if std::io::stderr().is_terminal() {
                    bar.set_message(format!("{number} s\n{}", table(&meters, &seconds)))
                } else {
                    errln!("{number:>4} s  {}", line(&seconds))
                }
            }
            bar.finish_and_clear();
        });
        Self(Some((showing, thread)))
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some((showing, thread)) = self.0.take() {
            drop(showing);
            // The thread panics if standard error is closed, which must not prevent the report.
            let _ = thread.join();
        }
    }
}

/// Makes the spinner a bar while connections are being opened.
fn show_connections(bar: &ProgressBar, connecting: &Connecting) {
    let is_connecting = connecting.opened() < connecting.wanted();
    let template = if is_connecting {
        "connecting {bar:40} {human_pos} of {human_len}"
    } else {
        "{spinner} {msg}"
    };
    bar.set_style(ProgressStyle::with_template(template).expect("a valid template"));
    bar.set_length(connecting.wanted());
    bar.set_position(connecting.opened());
    bar.tick();
}

fn table(meters: &[(String, Meter)], seconds: &[Second]) -> Table {
    let mut table = Table::new(1, &["workload", "  rate/s", "     p50", "     p99", "errors"]);
    for ((name, _), second) in meters.iter().zip(seconds) {
        let [p50, p99] = [second.p50_ms, second.p99_ms].map(milliseconds);
        table.push([name.clone(), count(second.calls), p50, p99, count(second.errors)]);
    }
    table
}

fn line(seconds: &[Second]) -> String {
    let sum = |of: fn(&Second) -> u64| count(seconds.iter().map(of).sum());
    let worst = |of: fn(&Second) -> f64| milliseconds(seconds.iter().map(of).fold(0.0, f64::max));
    let calls = sum(|it| it.calls);
    let errors = sum(|it| it.errors);
    let p50 = worst(|it| it.p50_ms);
    let p99 = worst(|it| it.p99_ms);
    format!("{calls} calls and events, worst p50 {p50}, worst p99 {p99}, {errors} errors")
}
