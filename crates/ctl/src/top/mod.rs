//! `top`: shows the members, who causes their load, and what needs attention.
//!
//! [`sample`] asks the members, [`report`] compares two samples, and [`findings`] names causes.
//! A report is printed as JSON, or its [`tables`] as text or on a [`screen`].

mod agreement;
mod client_findings;
mod clients;
mod findings;
mod fit;
mod report;
mod reserves;
mod sample;
mod screen;
mod tables;

use std::io::IsTerminal;

use castd_common::cli::{self, Failure, Format};
use castd_common::signals::signal;
use tokio::signal::unix::SignalKind;
use tokio::sync::watch;

use super::Context;
use super::args::{Global, Top, TopView};
use report::Report;
use sample::Sampler;

pub(super) async fn run(global: &Global, options: &Top) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    let is_json = context.printer.format == Format::Json;
    let mut sampler = Sampler::start(context, options.interval).await?;
    let is_terminal = std::io::stdout().is_terminal() && std::io::stdin().is_terminal();
    if options.count.is_none() && is_terminal && !is_json {
        return show_live(sampler, options.view.first().copied().unwrap_or(TopView::Members)).await;
    }
    for _ in 0..options.count.unwrap_or(u64::MAX) {
        let report = Report::new(&sampler.next().await);
        let text = if is_json {
            serde_json::to_string(&report)? + "\n"
        } else {
            tables::text(&report, &options.view, fit::line_width())
        };
        cli::write(text.as_bytes())?;
    }
    Ok(())
}

/// The screen has a thread of its own, so that keys work while a member does not respond.
async fn show_live(mut sampler: Sampler, view: TopView) -> Result<(), Failure> {
    let mut terminated = signal(SignalKind::terminate())?;
    let mut interrupted = signal(SignalKind::interrupt())?;
    let mut hung_up = signal(SignalKind::hangup())?;
    let mut quit = signal(SignalKind::quit())?;
    let (reports, shown) = watch::channel(Report::default());
    let screen = tokio::task::spawn_blocking(move || screen::show(&shown, view));
    loop {
        tokio::select! {
            samples = sampler.next() => drop(reports.send_replace(Report::new(&samples))),
            () = reports.closed() => break,
            _ = terminated.recv() => break,
            _ = interrupted.recv() => break,
            _ = hung_up.recv() => break,
            _ = quit.recv() => break,
        }
    }
    // This ends the screen, which restores the terminal.
    drop(reports);
    Ok(screen.await??)
}
