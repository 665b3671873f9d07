//! Reads a member's `/metrics`.

use std::time::{Duration, Instant};

use castd_common::metrics::Metrics;

use super::Endpoint;

const TIMEOUT: Duration = Duration::from_secs(2);
/// How often a balancer is asked, until it leads to the wanted member.
const BALANCER_ATTEMPTS: usize = 8;
const ID_METRICS: [&str; 3] =
    ["etcd_server_id", "etcd_network_active_peers", "etcd_network_known_peers"];

/// The metrics at one time.
#[derive(Debug)]
pub(crate) struct Scrape {
    pub(crate) time: Instant,
    pub(crate) metrics: Metrics,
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
        scrape.filter(|scrape| scrape.metrics.has_prefix("etcd_grpc_proxy_"))
    }

    async fn of_page(endpoint: &Endpoint, path: &str) -> Option<Self> {
        let metrics = tokio::time::timeout(TIMEOUT, endpoint.metrics(path)).await.ok()?.ok()?;
        Some(Self { time: Instant::now(), metrics })
    }

    /// Keeps a proxy's process, memory and connections, and takes all other metrics from its member.
    pub(crate) fn with_store_of(mut self, member: Option<Self>) -> Self {
        let is_own = |name: &str| {
            ["process_", "castd_client_connections", "castd_memory_limit", "castd_memory_available"]
                .iter()
                .any(|own| name.starts_with(own))
        };
        let store = member.map(|member| member.metrics).unwrap_or_default();
        self.metrics.replace_except(store, is_own);
        self
    }

    /// Whether the metrics are of a cluster that lacks this member.
    pub(crate) fn is_foreign_to(&self, member_id: u64) -> bool {
        let ids: Vec<u64> = ID_METRICS.iter().flat_map(|name| self.ids_in(name)).collect();
        !ids.is_empty() && !ids.contains(&member_id)
    }

    /// The member ids in the labels of a metric.
    fn ids_in(&self, name: &str) -> impl Iterator<Item = u64> {
        let values = self.metrics.series(name).flat_map(|(labels, _)| labels.values());
        values.filter_map(|id| u64::from_str_radix(id, 16).ok())
    }

    pub(crate) fn get(&self, name: &str) -> Option<f64> {
        self.metrics.get(name)
    }

    pub(crate) fn member_id(&self) -> Option<u64> {
        self.ids_in("etcd_server_id").next()
    }

    /// `castd` with its version, or `etcd`. `None` for the metrics of a proxy.
    pub(crate) fn program(&self) -> Option<String> {
        self.member_id()?;
        match self.metrics.by_label("castd_build_info", "version").keys().next() {
            Some(version) => Some(format!("castd {version}")),
            None => Some("etcd".to_owned()),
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn counters_become_rates_unless_the_member_restarted() {
        let begin = Instant::now();
        let scrape = |second, cpu: u32| {
            let text = format!("# HELP x 1\ncpu {cpu}\nsize 2e+06\n");
            Scrape { time: begin + Duration::from_secs(second), metrics: Metrics::parse(&text) }
        };
        assert_eq!(scrape(3, 11).rate_since(&scrape(1, 10), "cpu"), Some(0.5));
        assert_eq!(scrape(3, 1).rate_since(&scrape(1, 10), "cpu"), None);
        assert_eq!(scrape(3, 1).get("size"), Some(2e6));
    }
}
