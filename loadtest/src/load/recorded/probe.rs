//! The recorded clients of a round, for a cluster that loadtest has not started.

use std::time::Duration;

use castd_check::Recording;
use castd_client::Namespace;

use super::clients::{ClientSettings, Clients};
use super::history::{MemberProcesses, Recorder};
use crate::client::Endpoint;

const CLIENTS: usize = 10;
const RATE: f64 = 200.0;
const CALL_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(crate) struct Probe {
    clients: Clients,
    recorder: Recorder,
}

impl Probe {
    /// Starts clients on the current runtime. All their keys start with `prefix`.
    pub(crate) fn start(endpoints: &[Endpoint], prefix: &str) -> Self {
        let namespace = Namespace::new(prefix.to_owned());
        let settings =
            ClientSettings { count: CLIENTS, rate: RATE, call_timeout: CALL_TIMEOUT, namespace };
        let processes = MemberProcesses::new(endpoints.len());
        let recorder = Recorder::new();
        let clients = Clients::start(&settings, 0, endpoints, &processes, &recorder);
        Self { clients, recorder }
    }

    pub(crate) async fn stop(self) -> Recording {
        self.clients.stop().await;
        Recording { records: self.recorder.with_records(std::mem::take), ..Recording::default() }
    }
}
