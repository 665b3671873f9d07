//! Workloads with a bystander: a client on a connection of its own that puts a little.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use super::metrics::{BYSTANDER_P99, BYSTANDER_SHARE, P99, Row};
use super::settings::{puts, report};
use crate::error::LoadError;
use crate::load::driver::{Plan, StartGate};

const CLIENTS: usize = 16;
const PUTS_PER_SECOND: f64 = 50.0;
const GATE_POLL: Duration = Duration::from_millis(5);

/// Runs `load` with `plan`, and adds the latency of a bystander in the same window to its row.
pub(super) fn with_bystander(
    plan: &Plan,
    load: impl FnOnce(&Plan) -> Result<Row, LoadError> + Send,
) -> Result<Row, LoadError> {
    let gate = Arc::new(StartGate::default());
    let stop = Arc::new(AtomicBool::new(false));
    let plan = Plan { gate: Some(Arc::clone(&gate)), ..plan.clone() };
    let own_plan = Plan {
        clients: CLIENTS,
        endpoints: plan.endpoints[..1].to_vec(),
        connections: 1,
        rate: Some(PUTS_PER_SECOND),
        pids: Vec::new(),
        stop: Some(Arc::clone(&stop)),
        ..plan.clone()
    };
    let puts = puts("bystander/")?;
    std::thread::scope(|scope| {
        let load = scope.spawn(|| load(&plan));
        let bystander = scope.spawn(|| report(&puts, &own_plan));
        // One that ends before the gate opens has failed.
        while gate.waiting() < 2 && !load.is_finished() && !bystander.is_finished() {
            std::thread::sleep(GATE_POLL);
        }
        stop.store(load.is_finished(), Ordering::Relaxed);
        gate.open(Instant::now());
        let mut row = load.join().map_err(|_| LoadError::Thread)??;
        let bystander = bystander.join().map_err(|_| LoadError::Thread)??;
        row.metrics.insert(BYSTANDER_P99, bystander.latency.p99_ms);
        row.failures += bystander.failures();
        row.errors.extend(bystander.errors);
        Ok(row)
    })
}

/// One connection keeps the puts of `plan` in flight.
pub(super) fn flood(name: &str, server: &str, plan: Plan) -> Result<Row, LoadError> {
    let load = |plan: &Plan| Ok(Row::from_report(name, server, &report(&puts("")?, plan)?));
    let endpoints = plan.endpoints[..1].to_vec();
    let mut row = with_bystander(&Plan { endpoints, connections: 1, ..plan }, load)?;
    row.metrics.insert(BYSTANDER_SHARE, row.metrics[&BYSTANDER_P99] / row.metrics[&P99].max(1e-3));
    Ok(row)
}
