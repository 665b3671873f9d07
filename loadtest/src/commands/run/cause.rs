//! What limited a run that was too slow. Each limit is named only with evidence for it.

use super::outages::IDLE_CORES_MAX;
use crate::format::{count, milliseconds, percent, printable};
use crate::report::{
    Bottleneck, MemberReport, Outage, OutageKind, RunReport, Stop, WorkloadReport,
};

/// A thread or machine that is busier than this delays calls by itself.
const BUSY_SHARE_MAX: f64 = 0.85;
/// A delay explains a latency or a shortfall if it is at least this share of it.
const EXPLAINING_SHARE: f64 = 0.5;
/// Pauses of the generator explain no shortfall unless they take this share of the window.
const PAUSED_SHARE_MIN: f64 = 0.05;
/// An outage of a member that is this many times as long as all pauses of the generator is not one of them.
const OUTAGE_FACTOR: f64 = 1.25;
/// Calls wait for a client if this share of the clients is needed on average.
const CLIENTS_SHARE_MAX: f64 = 0.75;

#[derive(Debug)]
pub(super) struct Cause<'a> {
    pub(super) bottleneck: Bottleneck,
    /// The outage that explains the failure, or else the evidence and what to do.
    pub(super) outage: Option<&'a Outage>,
    pub(super) advice: Option<String>,
}

impl Cause<'_> {
    fn new(bottleneck: Bottleneck, advice: String) -> Self {
        Self { bottleneck, outage: None, advice: Some(advice) }
    }
}

impl Outage {
    pub(super) fn bottleneck(&self) -> Bottleneck {
        match self.kind {
            OutageKind::Restart | OutageKind::Down | OutageKind::Stall => Bottleneck::Server,
            OutageKind::LinkCut | OutageKind::LinkStall => Bottleneck::Link,
            OutageKind::GeneratorPause => Bottleneck::Generator,
        }
    }
}

impl WorkloadReport {
    /// Whether it failed because calls waited for a client, and a typical call alone was quick enough.
    pub(super) fn lacks_clients(&self) -> bool {
        let evidence = &self.evidence;
        let are_all_busy = match self.target_rate {
            Some(_) => evidence.clients_needed >= CLIENTS_SHARE_MAX * evidence.clients as f64,
            None => self.missed_rate().is_some(),
        };
        let is_quick = self.missed_latencies().all(|it| evidence.call_p50_ms <= it.max_ms);
        evidence.clients > 0 && are_all_busy && is_quick && !self.speed_failures().is_empty()
    }

    /// Whether a typical call took about as long as the quickest one, so that calls did not queue in the server.
    fn is_unhindered(&self) -> bool {
        let evidence = &self.evidence;
        evidence.clients == 1 || evidence.call_p50_ms <= 2.0 * evidence.call_min_ms + 1.0
    }

    /// The latency that has to be explained.
    fn slow_ms(&self) -> f64 {
        self.missed_latencies()
            .map(|it| it.value_ms)
            .reduce(f64::max)
            .unwrap_or(self.evidence.call_p50_ms)
    }
}

impl MemberReport {
    fn distant(&self) -> Cause<'_> {
        let (name, time) = (printable(&self.endpoint), milliseconds(self.round_trip_ms));
        Cause::new(
            Bottleneck::Link,
            format!("The link was the limit: a round trip to {name} takes {time}."),
        )
    }

    fn is_busy(&self) -> bool {
        let cores: Vec<f64> = self.series.iter().filter_map(|sample| sample.cpu_cores).collect();
        cores.iter().sum::<f64>() > IDLE_CORES_MAX * cores.len() as f64
    }
}

impl RunReport {
    pub(super) fn cause(&self) -> Option<Cause<'_>> {
        if let Some(stop) = self.stopped {
            let advice = "The quota was the limit: see --compact and --max-data.".into();
            return (stop == Stop::Quota).then(|| Cause::new(Bottleneck::Quota, advice));
        }
        let slow = self.workloads.iter().filter(|workload| !workload.speed_failures().is_empty());
        slow.map(|workload| self.cause_of(workload)).min_by_key(|cause| cause.bottleneck)
    }

    fn cause_of(&self, workload: &WorkloadReport) -> Cause<'_> {
        let causes = [
            Self::distance,
            Self::late_generator,
            Self::outage,
            Self::busy_generator,
            Self::clients,
            Self::link,
        ];
        causes.iter().find_map(|cause| cause(self, workload)).unwrap_or_else(|| {
            let advice = "The server was the limit: the generator had time to spare, and waited for responses.";
            Cause::new(Bottleneck::Server, advice.into())
        })
    }

    /// A threshold below the quickest round trip is missed whatever else happens.
    fn distance(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        let nearest =
            self.members.iter().min_by(|a, b| a.round_trip_ms.total_cmp(&b.round_trip_ms))?;
        let least_ms = nearest.round_trip_ms.min(workload.evidence.call_min_ms);
        workload.missed_latencies().any(|it| it.max_ms < least_ms).then(|| nearest.distant())
    }

    fn late_generator(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        let paused = workload.evidence.generator_paused_seconds / self.seconds;
        let explains_rate = workload
            .shortfall()
            .is_some_and(|it| paused >= PAUSED_SHARE_MIN.max(EXPLAINING_SHARE * it));
        let explains_latency =
            workload.missed_latencies().any(|it| it.lag_ms >= EXPLAINING_SHARE * it.value_ms);
        let paused_ms = (workload.evidence.generator_paused_seconds * 1e3)
            .max(workload.evidence.generator_lag.max_ms);
        let mut of_members = self.outages.iter().filter(|outage| outage.member.is_some());
        let is_outdone =
            of_members.any(|outage| outage.seconds() * 1e3 > OUTAGE_FACTOR * paused_ms);
        (!is_outdone && (explains_rate || explains_latency)).then(|| {
            let (share, longest) = (percent(paused), milliseconds(workload.evidence.generator_lag.max_ms));
            let advice = format!(
                "The generator was the limit: it got no CPU for {share} of the time, and was up to {longest} late. \
                 Give it cores of its own."
            );
            Cause::new(Bottleneck::Generator, advice)
        })
    }

    fn outage(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        let of_members = self.outages.iter().filter(|outage| outage.member.is_some());
        let longest = of_members.max_by(|one, other| one.seconds().total_cmp(&other.seconds()))?;
        // Calls that are due pile up over several outages.
        let alike = self
            .outages
            .iter()
            .filter(|it| (it.kind, &it.member) == (longest.kind, &longest.member));
        let seconds: f64 = alike.map(Outage::seconds).sum();
        let explains = seconds * 1e3 >= EXPLAINING_SHARE * workload.slow_ms();
        explains.then_some(Cause {
            bottleneck: longest.bottleneck(),
            outage: Some(longest),
            advice: None,
        })
    }

    fn busy_generator(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        let advice = "The generator was the limit: give the workload more `threads`, or use several machines.";
        let is_saturated = workload.generator_busy.max(self.generator_cpu_share) > BUSY_SHARE_MAX;
        is_saturated.then(|| Cause::new(Bottleneck::Generator, advice.into()))
    }

    fn clients(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        (workload.lacks_clients() && workload.is_unhindered()).then(|| {
            let (name, evidence) = (printable(&workload.name), &workload.evidence);
            let (clients, call) = (count(evidence.clients), milliseconds(evidence.call_p50_ms));
            let advice = format!(
                "The number of `clients` was the limit: {name} has {clients}, and a call occupies one for {call}. \
                 A workload needs more than its rate times that time."
            );
            Cause::new(Bottleneck::Clients, advice)
        })
    }

    /// Calls for a member's status do no work. They show what the link takes, unless the member gets no CPU.
    fn link(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        // The time that a call waits for a client is no time on the link.
        let slow_ms = if workload.lacks_clients() {
            workload.evidence.call_p50_ms
        } else {
            workload.slow_ms()
        };
        let explains = |ms: f64| ms > 0.0 && ms >= EXPLAINING_SHARE * slow_ms;
        if let Some(member) = self.members.iter().find(|member| explains(member.round_trip_ms)) {
            return Some(member.distant());
        }
        let status_ms = |member: &MemberReport| match workload.missed_latencies().next() {
            Some(_) => member.status_latency.p99_ms,
            None => member.status_latency.p50_ms,
        };
        let member = self.members.iter().find(|it| explains(status_ms(it)) && !it.is_busy())?;
        let (name, time) = (printable(&member.endpoint), milliseconds(status_ms(member)));
        let advice = format!(
            "The limit is not known: calls without work took {time} at {name}, which did not seem busy. It got no \
             CPU at times, or the link to it was slow."
        );
        Some(Cause::new(Bottleneck::Unknown, advice))
    }
}

#[cfg(test)]
mod tests {
    use super::super::verdict::tests::run;
    use super::*;
    use crate::report::MemberSample;

    /// The limit of a run whose p99 is 400 ms instead of 100 ms.
    fn limit(change: fn(&mut RunReport)) -> Option<Bottleneck> {
        let slow = |report: &mut RunReport| {
            let workload = &mut report.workloads[0];
            (workload.latency.p99_ms, workload.thresholds.p99_ms) = (400.0, Some(100.0));
            let evidence = &mut workload.evidence;
            (evidence.clients, evidence.call_min_ms, evidence.call_p50_ms) = (64, 50.0, 60.0);
            report.members.push(MemberReport::default());
            change(report);
        };
        run(slow).verdict.limited_by
    }

    #[test]
    fn each_limit_is_named_with_its_evidence_and_not_with_less() {
        use Bottleneck::{Clients, Generator, Link, Server, Unknown};
        assert_eq!(limit(|_| ()), Some(Server));
        assert_eq!(limit(|it| it.workloads[0].generator_busy = 0.99), Some(Generator));
        assert_eq!(
            limit(|it| it.workloads[0].evidence.generator_lag.p999_ms = 200.0),
            Some(Generator)
        );
        assert_eq!(
            limit(|it| it.workloads[0].evidence.generator_lag.p999_ms = 199.0),
            Some(Server)
        );
        assert_eq!(limit(|it| it.workloads[0].evidence.clients_needed = 48.0), Some(Clients));
        assert_eq!(limit(|it| it.workloads[0].evidence.clients_needed = 47.0), Some(Server));
        assert_eq!(limit(|it| it.members[0].round_trip_ms = 200.0), Some(Link));
        assert_eq!(limit(|it| it.members[0].round_trip_ms = 199.0), Some(Server));
        assert_eq!(limit(|it| it.members[0].status_latency.p99_ms = 300.0), Some(Unknown));
    }

    fn add_outage(report: &mut RunReport, kind: OutageKind, seconds: f64) {
        report.outages.push(Outage { kind, member: Some("m".into()), start: 0.0, end: seconds });
    }

    #[test]
    fn of_two_causes_the_one_that_suffices_is_named() {
        use Bottleneck::{Link, Server, Unknown};
        let stall_and_pause = limit(|it| {
            let lag = &mut it.workloads[0].evidence.generator_lag;
            (lag.p999_ms, lag.max_ms) = (1700.0, 1700.0);
            add_outage(it, OutageKind::Stall, 2.5);
        });
        assert_eq!(stall_and_pause, Some(Server));
        let distance_and_stall = limit(|it| {
            (it.members[0].round_trip_ms, it.workloads[0].evidence.call_min_ms) = (101.0, 102.0);
            add_outage(it, OutageKind::Stall, 1.3);
        });
        assert_eq!(distance_and_stall, Some(Link));
        let narrow_link = limit(|it| {
            it.workloads[0].latency.p99_ms = 4000.0;
            (0..3).for_each(|_| add_outage(it, OutageKind::LinkStall, 1.1));
        });
        assert_eq!(narrow_link, Some(Link));
        let later_delay = limit(|it| {
            let evidence = &mut it.workloads[0].evidence;
            (evidence.clients_needed, evidence.call_min_ms) = (100.0, 1.0);
            it.members[0].status_latency.p99_ms = 50.0;
        });
        assert_eq!(later_delay, Some(Unknown));
    }

    #[test]
    fn server_is_the_limit_when_calls_queue_in_it() {
        let queued = limit(|it| {
            let evidence = &mut it.workloads[0].evidence;
            (evidence.clients_needed, evidence.call_min_ms) = (100.0, 1.0);
            it.members[0].status_latency.p99_ms = 300.0;
            it.members[0].series.push(MemberSample { cpu_cores: Some(0.9), ..Default::default() });
        });
        assert_eq!(queued, Some(Bottleneck::Server));
    }
}
