//! Reads a member's `/metrics`.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::Request;
use http::header::HOST;
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;

use crate::grpc::Endpoint;
use crate::results::MemberSample;

pub(super) const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
pub(super) const QUOTA: &str = "etcd_server_quota_backend_bytes";
const TIMEOUT: Duration = Duration::from_secs(2);
const BODY_BYTES_MAX: usize = 16 << 20;

/// The metrics without labels, at one time.
#[derive(Debug)]
pub(super) struct Scrape {
    time: Instant,
    values: HashMap<String, f64>,
}

impl Scrape {
    /// `None` if the member has no metrics at this address, or does not answer.
    pub(super) async fn of(endpoint: &Endpoint) -> Option<Self> {
        let body = tokio::time::timeout(TIMEOUT, get(endpoint)).await.ok()??;
        Some(Self::parse(str::from_utf8(&body).ok()?, Instant::now()))
    }

    fn parse(text: &str, time: Instant) -> Self {
        let values = text.lines().filter(|line| !line.contains(['#', '{'])).filter_map(|line| {
            let mut words = line.split(' ');
            Some((words.next()?.to_owned(), words.next()?.parse().ok()?))
        });
        Self { time, values: values.collect() }
    }

    pub(super) fn get(&self, name: &str) -> Option<f64> {
        self.values.get(name).copied().filter(|value| value.is_finite())
    }

    /// What happened since an earlier scrape. Its time counts from `begin`.
    pub(super) fn since(&self, before: &Self, begin: Instant) -> MemberSample {
        // Counters decrease when the member restarts.
        let growth = |name| Some(self.get(name)? - before.get(name)?).filter(|it| *it >= 0.0);
        let seconds = (self.time - before.time).as_secs_f64();
        let fsyncs = growth("etcd_disk_wal_fsync_duration_seconds_count").filter(|it| *it > 0.0);
        let fsync_seconds = growth("etcd_disk_wal_fsync_duration_seconds_sum");
        MemberSample {
            second: (self.time - begin).as_secs_f64(),
            cpu_cores: growth("process_cpu_seconds_total").map(|cpu| cpu / seconds),
            memory_bytes: self.get("process_resident_memory_bytes"),
            fsync_mean_ms: fsync_seconds.zip(fsyncs).map(|(sum, count)| sum / count * 1e3),
            size_bytes: self.get(SIZE),
            elections: growth("etcd_server_leader_changes_seen_total"),
        }
    }
}

async fn get(endpoint: &Endpoint) -> Option<Bytes> {
    let socket = TokioIo::new(endpoint.socket("http/1.1").await.ok()?);
    let (mut sender, connection) = hyper::client::conn::http1::handshake(socket).await.ok()?;
    tokio::task::spawn_local(connection);
    let request = Request::get("/metrics").header(HOST, endpoint.authority().as_str());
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
            let text = format!("# HELP x 1\nprocess_cpu_seconds_total {cpu}\n{SIZE} 2e+06\n");
            Scrape::parse(&text, begin + Duration::from_secs(second))
        };
        let sample = scrape(3, 11).since(&scrape(1, 10), begin);
        assert_eq!((sample.cpu_cores, sample.size_bytes), (Some(0.5), Some(2e6)));
        assert_eq!(scrape(3, 1).since(&scrape(1, 10), begin).cpu_cores, None);
    }
}
