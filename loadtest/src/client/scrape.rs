//! Reads a member's `/metrics`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Request;
use http::header::HOST;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;

use super::Endpoint;

const TIMEOUT: Duration = Duration::from_secs(2);
const BODY_BYTES_MAX: usize = 16 << 20;
/// How often a balancer is asked, until it leads to the wanted member.
const BALANCER_ATTEMPTS: usize = 8;
const ID_METRICS: [&str; 3] =
    ["etcd_server_id{", "etcd_network_active_peers{", "etcd_network_known_peers{"];

/// The metrics at one time, by their names with labels.
#[derive(Debug)]
pub(crate) struct Scrape {
    pub(crate) time: Instant,
    values: HashMap<String, f64>,
    /// The ids of the member and of its peers.
    member_ids: Vec<u64>,
}

impl Scrape {
    /// The metrics of the member with this id, at an address that may lead to other members too.
    pub(crate) async fn of_member(endpoint: &Endpoint, id: Option<u64>) -> Option<Self> {
        for _ in 0..BALANCER_ATTEMPTS {
            let scrape = Self::of(endpoint).await?;
            if id.is_none() || scrape.member_id() == id {
                return Some(scrape);
            }
        }
        None
    }

    /// `None` if no member answers at this address. A proxy's own metrics say nothing of a member.
    pub(crate) async fn of(endpoint: &Endpoint) -> Option<Self> {
        Self::of_page(endpoint, "/metrics").await.filter(|scrape| scrape.member_id().is_some())
    }

    /// The own metrics of a gRPC proxy. `None` if no proxy answers at this address.
    pub(crate) async fn of_proxy(endpoint: &Endpoint) -> Option<Self> {
        let scrape = Self::of_page(endpoint, "/proxy/metrics").await;
        scrape.filter(|scrape| scrape.names("etcd_grpc_proxy_").next().is_some())
    }

    async fn of_page(endpoint: &Endpoint, path: &str) -> Option<Self> {
        let body = tokio::time::timeout(TIMEOUT, get(endpoint, path)).await.ok()??;
        Some(Self::parse(str::from_utf8(&body).ok()?, Instant::now()))
    }

    /// Keeps a proxy's process, memory and connections, and takes all other metrics from its member.
    pub(crate) fn with_store_of(mut self, member: Option<Self>) -> Self {
        let is_own = |name: &str| {
            ["process_", "castd_client_connections", "castd_memory_limit", "castd_memory_available"]
                .iter()
                .any(|own| name.starts_with(own))
        };
        self.values.retain(|name, _| is_own(name));
        if let Some(member) = member {
            self.values.extend(member.values.into_iter().filter(|(name, _)| !is_own(name)));
        }
        self
    }

    pub(crate) fn parse(text: &str, time: Instant) -> Self {
        let values = text
            .lines()
            .filter(|line| !line.starts_with('#') && !line.starts_with("grpc_server_handl"))
            .filter_map(|line| {
                let mut words = line.split(' ');
                Some((words.next()?.to_owned(), words.next()?.parse().ok()?))
            });
        let has_ids = |line: &&str| ID_METRICS.iter().any(|name| line.starts_with(name));
        let labels = text.lines().filter(has_ids).flat_map(|it| it.split('"').skip(1).step_by(2));
        let member_ids = labels.filter_map(|id| u64::from_str_radix(id, 16).ok()).collect();
        Self { time, values: values.collect(), member_ids }
    }

    /// Whether the metrics are of a cluster that lacks this member.
    pub(crate) fn is_foreign_to(&self, member_id: u64) -> bool {
        !self.member_ids.is_empty() && !self.member_ids.contains(&member_id)
    }

    pub(crate) fn get(&self, name: &str) -> Option<f64> {
        self.values.get(name).copied().filter(|value| value.is_finite())
    }

    /// The names, with labels, that begin with `prefix`.
    pub(crate) fn names(&self, prefix: &str) -> impl Iterator<Item = &str> {
        self.values.keys().map(String::as_str).filter(move |name| name.starts_with(prefix))
    }

    pub(crate) fn member_id(&self) -> Option<u64> {
        u64::from_str_radix(self.names("etcd_server_id{").next()?.split('"').nth(1)?, 16).ok()
    }

    /// `castd` with its version, or `etcd`. `None` for the metrics of a proxy.
    pub(crate) fn program(&self) -> Option<String> {
        let version = self.names("castd_build_info{").find_map(|name| name.split('"').nth(1));
        match version {
            Some(version) => Some(format!("castd {version}")),
            None => self.member_id().map(|_| "etcd".to_owned()),
        }
    }

    /// The growth of a counter since an earlier scrape; `None` after a restart of the member.
    pub(crate) fn growth_since(&self, before: &Self, name: &str) -> Option<f64> {
        Some(self.get(name)? - before.get(name)?).filter(|growth| *growth >= 0.0)
    }

    /// The same for each second.
    pub(crate) fn rate_since(&self, before: &Self, name: &str) -> Option<f64> {
        Some(self.growth_since(before, name)? / (self.time - before.time).as_secs_f64())
    }
}

async fn get(endpoint: &Endpoint, path: &str) -> Option<Bytes> {
    let socket = TokioIo::new(endpoint.socket("http/1.1").await.ok()?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await.ok()?;
    tokio::task::spawn_local(connection);
    let request = Request::get(path).header(HOST, endpoint.authority().as_str());
    let response = sender.send_request(request.body(Empty::<Bytes>::new()).ok()?).await.ok()?;
    let body = response.status().is_success().then(|| response.into_body())?;
    Some(Limited::new(body, BODY_BYTES_MAX).collect().await.ok()?.to_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_become_rates_unless_the_member_restarted() {
        let begin = Instant::now();
        let scrape = |second, cpu: u32| {
            let text = format!("# HELP x 1\ncpu {cpu}\nsize 2e+06\n");
            Scrape::parse(&text, begin + Duration::from_secs(second))
        };
        assert_eq!(scrape(3, 11).rate_since(&scrape(1, 10), "cpu"), Some(0.5));
        assert_eq!(scrape(3, 1).rate_since(&scrape(1, 10), "cpu"), None);
        assert_eq!(scrape(3, 1).get("size"), Some(2e6));
    }
}
