//! The metrics of one row in the report's table of members.

use std::cell::RefCell;
use std::time::Instant;

use castd_common::errln;

use super::resources::Connections;
use super::sample::sample;
use crate::client::{Endpoint, Scrape};
use crate::report::MemberReport;

/// Where the metrics of a row are.
#[derive(Debug, Clone)]
pub(super) struct MetricsSource {
    pub(super) address: Endpoint,
    /// The member that has answered first. Other members behind the same address are ignored.
    member_id: Option<u64>,
    /// The address of `/proxy/metrics`, if the row is a gRPC proxy.
    proxy: Option<Endpoint>,
}

impl MetricsSource {
    /// `address` is the endpoint's URL in `--metrics-urls`, or else the endpoint.
    pub(super) async fn find(endpoint: &Endpoint, address: &Endpoint) -> Self {
        let (member, at_address, at_endpoint) = tokio::join!(
            Scrape::of(address),
            Scrape::of_proxy(address),
            Scrape::of_proxy(endpoint)
        );
        let proxy = at_address.and(Some(address)).or(at_endpoint.and(Some(endpoint)));
        let member_id = member.and_then(|scrape| scrape.member_id());
        Self { address: address.clone(), member_id, proxy: proxy.cloned() }
    }

    pub(super) fn is_proxy(&self) -> bool {
        self.proxy.is_some()
    }

    /// For a proxy, the process and the connections are its own, and the store is its member's.
    pub(super) async fn scrape(&self) -> Option<Scrape> {
        let member = Scrape::of_member(&self.address, self.member_id).await;
        let Some(proxy) = &self.proxy else { return member };
        Some(Scrape::of_proxy(proxy).await?.with_store_of(member))
    }
}

/// The samples of a row.
#[derive(Debug)]
pub(super) struct Series {
    pub(super) source: MetricsSource,
    last: RefCell<Option<Scrape>>,
    report: RefCell<MemberReport>,
}

impl Series {
    pub(super) fn new(name: &Endpoint, source: MetricsSource, first: Option<&Scrape>) -> Self {
        let program = if source.is_proxy() {
            Some("gRPC proxy".into())
        } else {
            first.and_then(Scrape::program)
        };
        let report = MemberReport {
            endpoint: name.to_string(),
            program,
            id: source.member_id.map(|id| format!("{id:x}")),
            connections_max: first.and_then(Connections::of).map(|connections| connections.max),
            ..MemberReport::default()
        };
        Self { source, last: RefCell::default(), report: report.into() }
    }

    /// The row of a URL in `--metrics-urls` that belongs to no endpoint.
    pub(super) async fn of_url(url: &Endpoint) -> Self {
        let source = MetricsSource::find(url, url).await;
        let first = source.scrape().await;
        if first.is_none() {
            errln!("loadtest: {url} in --metrics-urls has no /metrics");
        }
        Self::new(url, source, first.as_ref())
    }

    pub(super) async fn sample(&self, begin: Instant) {
        self.add(self.source.scrape().await, begin);
    }

    /// The time of the sample counts from `begin`.
    pub(super) fn add(&self, scrape: Option<Scrape>, begin: Instant) {
        let Some(now) = scrape else { return };
        let sample = self.last.take().map(|before| sample(&before, &now, begin));
        self.report.borrow_mut().series.extend(sample);
        self.last.replace(Some(now));
    }

    pub(super) fn report(&self) -> MemberReport {
        self.report.borrow().clone()
    }
}
