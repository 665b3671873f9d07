//! `archive run`, `status`, `verify` and `restore`.

use std::time::Duration;

use axum::Router;
use axum::routing::get;
use castd_archive::{
    Archive, Chain, Metrics, Observer, Point, Restored, Schedule, Span, Target, Timestamp,
    Verification,
};
use castd_common::cli::{Failure, human_bytes};
use castd_common::logging::{self, LogConfig};
use castd_common::restore::{start_above, start_by_clock};
use castd_common::signals::signal;
use rustix::fs::Mode;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::signal::unix::SignalKind;

use super::args::{ArchiveCommand, Restore, Run};
use super::{Console, Global, connect, failure, target};

pub(super) async fn run(
    global: &Global,
    console: &Console,
    command: ArchiveCommand,
) -> Result<(), Failure> {
    match command {
        ArchiveCommand::Run(options) => follow(global, &options).await,
        ArchiveCommand::Status { url, max_lag, source } => {
            status(console, &source.open(&url, console).await?, max_lag).await
        }
        ArchiveCommand::Verify { url, source } => {
            verify(console, &source.open(&url, console).await?).await
        }
        ArchiveCommand::Restore(options) => restore(console, &options).await,
    }
}

async fn follow(global: &Global, options: &Run) -> Result<(), Failure> {
    if !global.debug {
        logging::init(&LogConfig::early()).map_err(|error| Failure::new(1, error.to_string()))?;
    }
    // An archive holds all secrets of the cluster.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let bucket = options.access.open(&options.url)?;
    let cluster = connect(global).await?;
    let metrics = Metrics::default();
    if let Some(url) = &options.listen_metrics_url {
        serve_metrics(url, metrics.clone()).await?;
    }
    let mut interrupt = signal(SignalKind::interrupt())?;
    let mut terminate = signal(SignalKind::terminate())?;
    let stop = async {
        tokio::select! {
            _ = interrupt.recv() => {}
            _ = terminate.recv() => {}
        }
    };
    let Run { flush_interval, base_interval, retention, .. } = *options;
    let schedule = Schedule {
        flush_interval,
        base_interval,
        retention,
        expires_ended_chains: options.expire_ended_chains,
    };
    castd_archive::run(cluster, bucket, schedule, metrics, stop).await.map_err(failure)
}

async fn serve_metrics(url: &str, metrics: Metrics) -> Result<(), Failure> {
    let invalid =
        || Failure::bad_arguments(format!("--listen-metrics-url {url:?} is not http://HOST:PORT"));
    let address = url.strip_prefix("http://").ok_or_else(invalid)?.trim_end_matches('/');
    let failed = |error| Failure::new(1, format!("cannot listen at {url:?}: {error}"));
    let found = castd_tls::look_up(address).await.and_then(castd_tls::listen_address);
    let listener = TcpListener::bind(found.map_err(failed)?).await.map_err(failed)?;
    let router = Router::new().route("/metrics", get(move || std::future::ready(metrics.render())));
    tokio::spawn(axum::serve(listener, router).into_future());
    Ok(())
}

async fn status(
    console: &Console,
    archive: &Archive<'_>,
    max_lag: Duration,
) -> Result<(), Failure> {
    let chains = archive.chains();
    let now = Timestamp::now();
    let ends: Vec<Timestamp> =
        chains.iter().flat_map(Chain::spans).map(|span| span.last.time).collect();
    // A time from a wrong clock must not make the archive look fresh.
    let lag = ends.iter().filter(|end| end.since(now) <= max_lag).map(|end| now.since(*end)).min();
    let is_encrypted = match archive.is_encrypted().await {
        Ok(is_encrypted) => is_encrypted,
        Err(error @ castd_archive::Error::WrongKey) => return Err(failure(error)),
        // The rest of the status needs only the permission to list.
        Err(error) => {
            console.note(&error.to_string());
            None
        }
    };
    console.print(
        || json!({ "encrypted": is_encrypted, "chains": chains.iter().map(chain_json).collect::<Value>(), "lag_seconds": lag.map(|it| it.as_secs_f64()) }),
        || {
            let lag = lag.map_or("unknown".to_owned(), |lag| format!("{:.1} s", lag.as_secs_f64()));
            let encrypted = is_encrypted.map_or("unknown", |it| if it { "yes" } else { "no" });
            format!("{}encrypted: {encrypted}\nlag: {lag}", chains_text(archive))
        },
    )?;
    let text = match lag {
        Some(lag) if lag <= max_lag => return Ok(()),
        Some(lag) => {
            format!("the archive is late: its lag of {lag:.1?} is above --max-lag {max_lag:?}")
        }
        None if ends.is_empty() => "the archive has no base yet".to_owned(),
        None => "the archive ends in the future: check the clocks".to_owned(),
    };
    Err(Failure::new(1, text))
}

fn chain_json(chain: &Chain) -> Value {
    let point = |it: Point| json!({ "revision": it.revision, "time": it.time.to_string() });
    let span = |it: Span| json!({ "first": point(it.first), "last": point(it.last) });
    json!({
        "id": chain.id.to_string(),
        "bases": chain.base_count(),
        "size_bytes": chain.size_bytes(),
        "restorable": chain.spans().into_iter().map(span).collect::<Value>(),
        "gaps_after": chain.gaps(),
    })
}

fn chains_text(archive: &Archive<'_>) -> String {
    let mut text = String::new();
    for (position, chain) in archive.chains().iter().enumerate() {
        if let Some((from, to)) = archive.gap_before(position) {
            text += &format!("gap from {from} to {to}\n");
        }
        text += &chain_text(chain);
    }
    text
}

fn chain_text(chain: &Chain) -> String {
    let mut text = format!(
        "chain {}: {}, bases: {}\n",
        chain.id,
        human_bytes(chain.size_bytes()),
        chain.base_count()
    );
    let gaps = chain.gaps();
    for Span { first, last } in chain.spans() {
        text += &format!("  restorable from {first} to {last}\n");
        if gaps.contains(&last.revision) {
            text += &format!("  gap after revision {}\n", last.revision);
        }
    }
    text
}

async fn verify(console: &Console, archive: &Archive<'_>) -> Result<(), Failure> {
    let Verification { objects, compared_bases, faults } = archive.verify().await?;
    let faults: Vec<String> = faults.iter().map(ToString::to_string).collect();
    console.print(
        || json!({ "objects": objects, "compared_bases": compared_bases, "faults": faults }),
        || format!("objects: {objects}, bases rebuilt with the same hash: {compared_bases}, faults: {}", faults.len()),
    )?;
    if faults.is_empty() { Ok(()) } else { Err(Failure::new(1, faults.join("\n"))) }
}

async fn restore(console: &Console, options: &Restore) -> Result<(), Failure> {
    let target = target(options.at)?;
    if options.bump.is_some_and(|bump| bump < 1) {
        return Err(Failure::bad_arguments(
            "--bump must be at least 1; --no-bump keeps the revision",
        ));
    }
    let mut archive = options.source.open(&options.url, console).await?;
    let start_after = |highest: i64| {
        let start = start_above(highest, start_by_clock(Timestamp::now().0));
        start.max(highest.saturating_add(options.bump.unwrap_or(0)))
    };
    let choose_start = |highest: i64| (!options.no_bump).then(|| start_after(highest));
    let Restored { chain, point, snapshot_revision, keys } =
        archive.restore(target, &options.output, choose_start).await?;
    // A revision has no exact time.
    let time = (!matches!(target, Target::Revision(_))).then(|| point.time.to_string());
    console.print(
        || json!({ "chain": chain.to_string(), "revision": point.revision, "time": time, "keys": keys, "snapshot_revision": snapshot_revision }),
        || {
            let found = if time.is_some() { point.to_string() } else { target.to_string() };
            let output = options.output.display();
            format!("Saved {found} at {output}; keys: {keys}\nThe restored cluster starts at {snapshot_revision}, without history.")
        },
    )
}
