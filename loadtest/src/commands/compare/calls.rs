//! Workloads of one kind of call, such as `put-64` or `get-lin-4:value=1MB:keys=200@leader`.

use std::collections::BTreeSet;
use std::time::Duration;

use super::binary::Binary;
use super::metrics::{GENERATOR_CPU, Row};
use super::servers::Servers;
use super::settings::{KEYS, Settings, VALUE_BYTES, parse_count};
use crate::client::{Endpoint, Session};
use crate::commands::run::compact_every;
use crate::error::LoadError;
use crate::load::driver::Plan;
use crate::load::keys::KeySpace;
use crate::load::work::kv::{KvOptions, KvWorkload, Operation, prefill};
use crate::load::work::{Outcome, Values};
use crate::parse;
use crate::runtime::{block_on, until};

const PAGES_KEYS: u64 = 100_000;
/// Clients that read pages or count.
pub(super) const SCAN_CLIENTS: usize = 8;
const BUSY_LOOPS_MAX: u64 = 64;

#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Role {
    Leader,
    Follower,
}

#[derive(Debug, Clone, PartialEq)]
pub(super) struct Calls {
    operation: Operation,
    clients: usize,
    /// The member that all clients call; otherwise they share all members.
    pub(super) at: Option<Role>,
    keys: u64,
    /// Whether the keys are put in advance.
    prefills: bool,
    compact_every: Option<Duration>,
    key_bytes: Option<usize>,
    value_bytes: usize,
    page_keys: Option<u32>,
    /// Calls a second that are due; otherwise the loop is closed.
    rate: Option<f64>,
    /// This number of calls is measured instead of a window of time.
    total: Option<u64>,
    /// If above 0, the members run on one core, beside this number of busy loops.
    pub(super) busy_loops: usize,
}

impl Calls {
    pub(super) fn new(operation: Operation, clients: usize) -> Self {
        Self {
            operation,
            clients,
            at: None,
            keys: if operation == Operation::Pages { PAGES_KEYS } else { KEYS },
            prefills: operation != Operation::Put,
            compact_every: None,
            key_bytes: None,
            value_bytes: VALUE_BYTES,
            page_keys: None,
            rate: None,
            total: None,
            busy_loops: 0,
        }
    }

    /// Parses a name in `--work`. Returns `None` if it is not of this kind.
    pub(super) fn parse(name: &str) -> Result<Option<Self>, LoadError> {
        let invalid = |reason: &str| LoadError::Usage(format!("{name:?}: {reason}"));
        let (rest, at) = match name.rsplit_once('@') {
            Some((rest, "leader")) => (rest, Some(Role::Leader)),
            Some((rest, "follower")) => (rest, Some(Role::Follower)),
            Some(_) => return Err(invalid("only @leader or @follower may end a workload")),
            None => (name, None),
        };
        let mut parts = rest.split(':');
        let operation = parts.next().unwrap_or_default();
        let Some(mut calls) = Self::parse_operation(operation)? else {
            return if operation == name {
                Ok(None)
            } else {
                Err(invalid("only put, get, txn, mixed and pages take options"))
            };
        };
        let mut given = BTreeSet::new();
        for option in parts {
            if !given.insert(option.split('=').next()) {
                return Err(invalid("an option is given twice"));
            }
            calls.set(option)?;
        }
        calls.key_space()?;
        Ok(Some(Self { at, ..calls }))
    }

    fn parse_operation(name: &str) -> Result<Option<Self>, LoadError> {
        if name == "pages" {
            return Ok(Some(Self::new(Operation::Pages, SCAN_CLIENTS)));
        }
        for (prefix, operation) in [
            ("put-", Operation::Put),
            ("get-ser-", Operation::Get { serializable: true }),
            ("get-lin-", Operation::Get { serializable: false }),
            ("txn-", Operation::Update),
            ("mixed-", Operation::Mixed { reads: 0.9 }),
        ] {
            if name.starts_with(prefix) {
                return Ok(Some(Self::new(operation, parse_count(name, prefix)? as usize)));
            }
        }
        Ok(None)
    }

    fn set(&mut self, option: &str) -> Result<(), LoadError> {
        let invalid = |reason: String| LoadError::Usage(format!("{option:?}: {reason}"));
        let (name, value) = option.split_once('=').unwrap_or((option, ""));
        let count = |max: u64| match parse_count(option, &format!("{name}="))? {
            count if count <= max => Ok(count),
            _ => Err(invalid(format!("at most {max} are possible"))),
        };
        match name {
            "value" => self.value_bytes = parse::value_bytes(value).map_err(invalid)?,
            "key" => self.key_bytes = Some(parse::value_bytes(value).map_err(invalid)?),
            "keys" => self.keys = count(u64::MAX)?,
            "filled" if option == name => self.prefills = true,
            "filled" => return Err(invalid("this option takes no value".into())),
            "compact" => {
                self.compact_every = Some(parse::positive_duration(value).map_err(invalid)?)
            }
            "rate" => self.rate = Some(parse::rate(value).map_err(invalid)?),
            "calls" => self.total = Some(count(u64::MAX)?),
            "busy" => self.busy_loops = count(BUSY_LOOPS_MAX)? as usize,
            "page" if self.operation == Operation::Pages => {
                self.page_keys = Some(count(u32::MAX.into())? as u32);
            }
            _ => {
                let known =
                    "value, key, keys, filled, compact, rate, calls, busy, and page for `pages`";
                return Err(invalid(format!("the options are {known}")));
            }
        }
        Ok(())
    }

    /// Number of clients, if the work is compared with empty calls.
    pub(super) fn clients_of_empty_calls(&self) -> Option<usize> {
        let is_plain = *self == Self { at: self.at, ..Self::new(self.operation, self.clients) };
        (is_plain && self.operation != Operation::Pages).then_some(self.clients)
    }

    pub(super) fn run(
        &self,
        name: &str,
        binary: &Binary,
        settings: &Settings<'_>,
        servers: &Servers,
    ) -> Result<Row, LoadError> {
        let plan = settings.plan(self.endpoints(servers)?, servers.cluster.pids(), self.clients);
        let keys = self.key_space()?;
        let values = Values::new(self.value_bytes);
        if self.prefills {
            servers.cluster.without_distance(|| prefill(&keys, &values, &plan))?;
        }
        let options = KvOptions { page_keys: self.page_keys, ..KvOptions::default() };
        let workload = KvWorkload::new(self.operation, keys, values).with_options(options);
        let plan = self.total.map_or_else(|| plan.clone(), |total| plan.counted(total));
        let called = self.measure(workload, &Plan { rate: self.rate, ..plan }, servers)?.into();
        let mut row = Row::from_report(name, &binary.name, &called);
        let leader = servers.cluster.pid(servers.leader()?)?;
        row.add_cpu_by_role(&called, leader);
        row.add_cpu_by_thread(&called, leader);
        if self.busy_loops > 0 {
            // The loops are threads of the generator.
            row.metrics.remove(&GENERATOR_CPU);
        }
        Ok(Row { clients: self.clients_of_empty_calls(), ..row })
    }

    /// Makes the calls, and compacts meanwhile if the work asks for it.
    fn measure(
        &self,
        workload: KvWorkload,
        plan: &Plan,
        servers: &Servers,
    ) -> Result<Outcome, LoadError> {
        let Some(interval) = self.compact_every else { return workload.run(plan, None) };
        std::thread::scope(|scope| {
            let calls = scope.spawn(|| workload.run(plan, None));
            block_on(async {
                let session = Session::new(servers.cluster.root_endpoints(), 0, plan.drain);
                tokio::select! {
                    () = until(|| calls.is_finished()) => Ok(()),
                    Err(source) = compact_every(&session, interval, "key".into()) => {
                        Err(LoadError::Call { action: "cannot compact", source })
                    }
                }
            })?;
            calls.join().map_err(|_| LoadError::Thread)?
        })
    }

    fn key_space(&self) -> Result<KeySpace, LoadError> {
        KeySpace::new("", self.keys)?.with_key_bytes(self.key_bytes)
    }

    fn endpoints(&self, servers: &Servers) -> Result<Vec<Endpoint>, LoadError> {
        let Some(role) = self.at else { return Ok(servers.endpoints()) };
        let (leader, follower) = servers.roles()?;
        Ok(vec![servers.endpoint(if role == Role::Leader { leader } else { follower })])
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_and_role_follow_the_operation() {
        let name = "pages:value=4500:key=70:keys=50k:page=500:rate=2.5:calls=9:busy=2:filled:compact=10s@leader";
        let expected = Calls {
            operation: Operation::Pages,
            clients: SCAN_CLIENTS,
            at: Some(Role::Leader),
            keys: 50_000,
            prefills: true,
            compact_every: Some(Duration::from_secs(10)),
            key_bytes: Some(70),
            value_bytes: 4500,
            page_keys: Some(500),
            rate: Some(2.5),
            total: Some(9),
            busy_loops: 2,
        };
        assert_eq!(Calls::parse(name).unwrap(), Some(expected));
    }

    #[test]
    fn invalid_option_is_refused_with_its_cause() {
        for (name, cause) in [
            ("put-1:size=1", "the options are"),
            ("put-1:page=5", "the options are"),
            ("put-1:", "the options are"),
            ("put-1:filled=1", "takes no value"),
            ("put-1:value", "not a size"),
            ("put-1:calls=0", "does nothing"),
            ("put-1:rate=-1", "not a rate"),
            ("put-1:busy=65", "at most 64"),
            ("put-1:value=1:value=2", "twice"),
            ("put-1@leader:calls=3", "may end a workload"),
            ("watch-1:value=1kB", "take options"),
            ("put-1:key=3", "need a key size"),
        ] {
            let error = Calls::parse(name).unwrap_err().to_string();
            assert!(error.contains(cause), "{name}: {error}");
        }
    }

    #[test]
    fn only_plain_calls_are_compared_with_empty_calls() {
        let clients = |name| Calls::parse(name).unwrap().unwrap().clients_of_empty_calls();
        assert_eq!(clients("put-4@leader"), Some(4));
        assert_eq!((clients("put-4:value=1MB"), clients("pages")), (None, None));
    }
}
