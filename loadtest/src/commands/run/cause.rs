//! What limited a run that was too slow. Each limit is named only with evidence for it.

use std::ops::Range;

use super::slow_calls::{SlowCalls, overlap};
use crate::format::{count, milliseconds, number, percent, printable};
use crate::report::{
    Bottleneck, MemberReport, MemberSample, Outage, OutageKind, RunReport, Stop, WorkloadReport,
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
        let name = printable(&self.endpoint);
        let time = milliseconds(self.round_trip_ms);
        Cause::new(
            Bottleneck::Link,
            format!("The link was the limit: a round trip to {name} takes {time}."),
        )
    }

    /// The samples that overlap an interval.
    fn samples_in(&self, time: &Range<f64>) -> impl Iterator<Item = &MemberSample> {
        let first = self.series.partition_point(|it| it.second <= time.start);
        let last = self.series.partition_point(|it| it.second < time.end);
        self.series.iter().take(last + 1).skip(first)
    }
}

impl MemberSample {
    /// The time that the member itself has measured for the kind of requests that a workload makes.
    fn request_ms(&self, workload: &WorkloadReport, is_typical: bool) -> Option<f64> {
        match (workload.is_read, is_typical) {
            (true, true) => self.read_mean_ms,
            (true, false) => self.read_max_ms,
            (false, true) => self.write_mean_ms,
            (false, false) => self.write_max_ms,
        }
    }
}

impl RunReport {
    pub(super) fn cause(&self) -> Option<Cause<'_>> {
        if let Some(stop) = self.stopped {
            let bottleneck = match stop {
                Stop::Quota => Bottleneck::Quota,
                Stop::Resource => Bottleneck::Resource,
                Stop::Interrupted | Stop::Unreachable => return None,
            };
            let advice = format!(
                "The limit was {}: see --scale, --compact and --max-data.",
                self.exhausted()
            );
            return Some(Cause::new(bottleneck, advice));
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
            Self::server,
        ];
        causes
            .iter()
            .find_map(|cause| cause(self, workload))
            .unwrap_or_else(|| self.unknown(workload))
    }

    /// A threshold below the quickest round trip is missed whatever else happens.
    fn distance(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        let nearest = self
            .members
            .iter()
            .filter(|it| it.is_endpoint())
            .min_by(|a, b| a.round_trip_ms.total_cmp(&b.round_trip_ms))?;
        let least_ms = nearest.round_trip_ms.min(workload.evidence.call_min_ms);
        workload.missed_latencies().any(|it| it.max_ms < least_ms).then(|| nearest.distant())
    }

    fn late_generator(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        let paused = workload.evidence.generator_paused_seconds / self.seconds;
        let explains_rate = workload
            .shortfall()
            .is_some_and(|it| paused >= PAUSED_SHARE_MIN.max(EXPLAINING_SHARE * it));
        // A rare pause does not explain calls that were slow all the time.
        let is_frequent_enough = workload.slow_from_ms().is_some_and(|ms| {
            workload.evidence.generator_lag.p90_ms >= EXPLAINING_SHARE * ms
                || paused.max(PAUSED_SHARE_MIN)
                    >= EXPLAINING_SHARE * workload.histogram.share_above(ms)
        });
        let explains_latency = is_frequent_enough
            && workload.missed_latencies().any(|it| it.lag_ms >= EXPLAINING_SHARE * it.value_ms);
        let paused_ms = (workload.evidence.generator_paused_seconds * 1e3)
            .max(workload.evidence.generator_lag.max_ms);
        let mut of_members = self.outages.iter().filter(|outage| outage.member.is_some());
        let is_outdone =
            of_members.any(|outage| outage.seconds() * 1e3 > OUTAGE_FACTOR * paused_ms);
        (!is_outdone && (explains_rate || explains_latency)).then(|| {
            let share = percent(paused);
            let longest = milliseconds(workload.evidence.generator_lag.max_ms);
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
        let seconds_in = |time: &Range<f64>| -> f64 {
            alike.clone().map(|it| overlap(time, &(it.start..it.end))).sum()
        };
        let explains = match workload.slow_from_ms() {
            Some(_) => workload.are_slow_calls(|it| {
                seconds_in(&it.time) * 1e3 >= EXPLAINING_SHARE * it.latency_ms
            }),
            None => {
                seconds_in(&(0.0..self.seconds))
                    >= EXPLAINING_SHARE * workload.shortfall()? * self.seconds
            }
        };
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
            let name = printable(&workload.name);
            let evidence = &workload.evidence;
            let clients = count(evidence.clients);
            let call = milliseconds(evidence.call_p50_ms);
            let advice = format!(
                "The number of `clients` was the limit: {name} has {clients}, and a call occupies one for {call}. \
                 A workload needs more than its rate times that time. With more, another limit may show."
            );
            Cause::new(Bottleneck::Clients, advice)
        })
    }

    /// Calls for a member's status do no work. The quickest one shows what the link takes.
    fn link(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        // The time that a call waits for a client is no time on the link.
        let slow_ms = if workload.lacks_clients() {
            workload.evidence.call_p50_ms
        } else {
            workload.slow_ms()
        };
        let explains = |ms: f64| slow_ms > 0.0 && ms >= EXPLAINING_SHARE * slow_ms;
        self.members.iter().find(|member| explains(member.round_trip_ms)).map(MemberReport::distant)
    }

    fn server(&self, workload: &WorkloadReport) -> Option<Cause<'_>> {
        self.members.iter().find_map(|member| {
            let is_throttled = |calls: &SlowCalls| {
                member.samples_in(&calls.time).any(|it| it.cpu_throttled >= Some(EXPLAINING_SHARE))
            };
            let is_slow = |calls: &SlowCalls| {
                let least_ms = Some(EXPLAINING_SHARE * calls.call_ms);
                member
                    .samples_in(&calls.time)
                    .any(|it| it.request_ms(workload, calls.are_typical) >= least_ms)
            };
            let evidence = if workload.are_slow_calls(is_throttled) {
                "its CPU limit throttled it during the slow calls"
            } else if workload.are_slow_calls(is_slow) {
                "the slow calls spent at least half of their time in it"
            } else {
                return None;
            };
            let name = printable(&member.endpoint);
            let advice =
                format!("The server was the limit: the metrics of {name} show that {evidence}.");
            Some(Cause::new(Bottleneck::Server, advice))
        })
    }

    /// The facts from which the user may find a cause.
    fn unknown(&self, workload: &WorkloadReport) -> Cause<'_> {
        let [sent, received] = [self.sent_bytes, self.received_bytes].map(|it| self.bit_rate(it));
        let mut facts = format!(
            "No measurement shows the cause. The generator was busy for {} of the time, sent {sent}, and received {received}.",
            percent(self.workloads.iter().map(|it| it.generator_busy).fold(0.0, f64::max))
        );
        for member in self.members.iter().filter(|member| member.is_endpoint()) {
            let cores =
                member.mean(|it| it.cpu_cores).map(|it| format!(", used {} cores", number(it)));
            let request = member.mean(|it| it.request_ms(workload, true));
            let request =
                request.map(|it| format!(", measured {} for a request", milliseconds(it)));
            facts += &format!(
                " {} gave its status in {}{}{}.",
                printable(&member.endpoint),
                milliseconds(member.status_latency.p50_ms),
                cores.unwrap_or_default(),
                request.unwrap_or_default()
            );
        }
        Cause::new(Bottleneck::Unknown, facts)
    }
}

#[cfg(test)]
mod tests {
    use super::super::verdict::tests::run;
    use super::*;
    use crate::load::driver::Second;

    const SLOW: Second =
        Second { calls: 10, errors: 0, p50_ms: 400.0, p99_ms: 400.0, max_ms: 400.0 };

    /// The limit of a run whose p99 is 400 ms instead of 100 ms.
    fn limit(change: fn(&mut RunReport)) -> Option<Bottleneck> {
        let slow = |report: &mut RunReport| {
            let workload = &mut report.workloads[0];
            workload.latency.p99_ms = 400.0;
            workload.thresholds.p99_ms = Some(100.0);
            workload.series = vec![SLOW; 2];
            let evidence = &mut workload.evidence;
            evidence.clients = 64;
            evidence.call_min_ms = 50.0;
            evidence.call_p50_ms = 60.0;
            report.members.push(MemberReport::default());
            change(report);
        };
        run(slow).verdict.limited_by
    }

    #[test]
    fn each_limit_is_named_with_its_evidence_and_not_with_less() {
        use Bottleneck::{Clients, Generator, Link, Unknown};
        assert_eq!(limit(|_| ()), Some(Unknown));
        assert_eq!(limit(|it| it.workloads[0].generator_busy = 0.99), Some(Generator));
        assert_eq!(
            limit(|it| it.workloads[0].evidence.generator_lag.p999_ms = 200.0),
            Some(Generator)
        );
        assert_eq!(
            limit(|it| it.workloads[0].evidence.generator_lag.p999_ms = 199.0),
            Some(Unknown)
        );
        assert_eq!(limit(|it| it.workloads[0].evidence.clients_needed = 48.0), Some(Clients));
        assert_eq!(limit(|it| it.workloads[0].evidence.clients_needed = 47.0), Some(Unknown));
        assert_eq!(limit(|it| it.members[0].round_trip_ms = 200.0), Some(Link));
        assert_eq!(limit(|it| it.members[0].round_trip_ms = 199.0), Some(Unknown));
        assert_eq!(limit(|it| it.members[0].status_latency.p99_ms = 300.0), Some(Unknown));
    }

    #[test]
    fn undelivered_events_are_no_evidence_against_a_quick_link_or_server() {
        let report = run(|report| {
            report.workloads[0].undelivered = 6;
            report.workloads[0].series = vec![Second { p50_ms: 1.0, ..SLOW }];
            let sample = MemberSample { write_mean_ms: Some(1.0), ..MemberSample::default() };
            let series = vec![sample];
            report.members.push(MemberReport { round_trip_ms: 0.4, series, ..Default::default() });
        });
        assert_eq!(report.verdict.limited_by, Some(Bottleneck::Unknown));
    }

    fn add_outage(report: &mut RunReport, kind: OutageKind, seconds: f64) {
        report.outages.push(Outage { kind, member: Some("m".into()), start: 0.0, end: seconds });
    }

    #[test]
    fn of_two_causes_the_one_that_suffices_is_named() {
        use Bottleneck::{Link, Server, Unknown};
        let stall_and_pause = limit(|it| {
            let lag = &mut it.workloads[0].evidence.generator_lag;
            lag.p999_ms = 1700.0;
            lag.max_ms = 1700.0;
            add_outage(it, OutageKind::Stall, 2.5);
        });
        assert_eq!(stall_and_pause, Some(Server));
        let distance_and_stall = limit(|it| {
            it.members[0].round_trip_ms = 101.0;
            it.workloads[0].evidence.call_min_ms = 102.0;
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
            evidence.clients_needed = 100.0;
            evidence.call_min_ms = 1.0;
            it.members[0].status_latency.p99_ms = 50.0;
        });
        assert_eq!(later_delay, Some(Unknown));
    }

    #[test]
    fn stall_explains_only_the_calls_that_it_overlaps() {
        assert_eq!(limit(|it| add_outage(it, OutageKind::Stall, 1.8)), Some(Bottleneck::Server));
        let always_slow = limit(|it| {
            it.workloads[0].series = vec![SLOW; 10];
            add_outage(it, OutageKind::Stall, 1.8);
        });
        assert_eq!(always_slow, Some(Bottleneck::Unknown));
    }

    #[test]
    fn server_is_the_limit_only_if_it_was_slow_at_the_same_time() {
        fn measure(report: &mut RunReport, write_ms: [f64; 4]) {
            let sample = |(ms, second)| MemberSample {
                second: f64::from(second),
                write_mean_ms: Some(ms),
                ..Default::default()
            };
            report.members[0].series = write_ms.into_iter().zip(1..).map(sample).collect();
        }
        assert_eq!(limit(|it| measure(it, [200.0, 200.0, 1.0, 1.0])), Some(Bottleneck::Server));
        assert_eq!(
            limit(|it| measure(it, [199.0, 199.0, 900.0, 900.0])),
            Some(Bottleneck::Unknown)
        );
    }
}
