//! Findings that need no known cause: a member is not ready, lags, or disagrees with the others.

use castd_proto::etcdserverpb::StatusResponse;

use super::sample::{Sample, Samples};

/// The name of something that all members must agree on, and a member's opinion of it.
type Question = (&'static str, fn(&Sample) -> Option<String>);

const QUESTIONS: [Question; 3] = [
    ("the cluster id", |it| Some(format!("{:x}", status(it)?.header?.cluster_id))),
    ("the leader", |it| {
        status(it).filter(|it| it.leader != 0).map(|it| format!("{:x}", it.leader))
    }),
    ("the members", |it| Some(format!("{:x?}", it.member_ids.as_ref()?.as_ref().ok()?))),
];

pub(super) fn findings(samples: &Samples<'_>) -> Vec<String> {
    let of_member = |sample: &Sample| {
        let disagreement = QUESTIONS.iter().find_map(|it| disagreement(sample, samples.now, it));
        let found = [
            other_member(sample),
            separate_store(sample, samples.now),
            disagreement,
            not_ready(sample),
            lag(sample, &samples.before),
            other_revision(sample, samples),
            restart_or_election(sample, samples),
        ];
        found.map(|text| Some(format!("{}: {}", sample.name, text?)))
    };
    samples.now.iter().flat_map(of_member).flatten().collect()
}

fn status(sample: &Sample) -> Option<&StatusResponse> {
    sample.status.as_ref().ok()
}

fn other_member(sample: &Sample) -> Option<String> {
    let id = status(sample)?.header?.member_id;
    (sample.id != 0 && id != sample.id)
        .then(|| format!("another member, {id:x}, answers at its client URL {}", sample.endpoint))
}

fn separate_store(sample: &Sample, all: &[Sample]) -> Option<String> {
    let first = all.iter().find(|other| other.id == sample.id)?;
    (sample.id != 0 && first.endpoint != sample.endpoint).then(|| {
        format!(
            "is a separate store, with the same id as {}: each is a cluster of its own",
            first.endpoint
        )
    })
}

fn disagreement(sample: &Sample, all: &[Sample], (subject, ask): &Question) -> Option<String> {
    let own: String = ask(sample)?;
    let answers: Vec<String> = all.iter().filter_map(ask).collect();
    let other = rival(&own, &answers)?;
    Some(format!("disagrees about {subject}: it says {own}, and others say {other}"))
}

fn not_ready(sample: &Sample) -> Option<String> {
    let reason = sample.member_ids.as_ref()?.as_ref().err()?;
    Some(format!("is not ready: a linearizable request fails: {reason}"))
}

fn previous<'a>(sample: &Sample, samples: &'a Samples<'_>) -> Option<&'a Sample> {
    samples.before.iter().find(|before| before.endpoint == sample.endpoint)
}

/// Compares only idle members: etcd does not read its index and its revision at the same moment.
fn other_revision(sample: &Sample, samples: &Samples<'_>) -> Option<String> {
    let state = |it: &Sample| Some((status(it)?.raft_applied_index, status(it)?.header?.revision));
    let idle =
        |it: &Sample| state(it).filter(|now| previous(it, samples).and_then(state) == Some(*now));
    let (index, own) = idle(sample)?;
    let all: Vec<i64> =
        samples.now.iter().filter_map(idle).filter(|it| it.0 == index).map(|it| it.1).collect();
    let other = rival(&own, &all)?;
    Some(format!(
        "disagrees about the revision at entry {index}: it says {own}, and others say {other}"
    ))
}

fn restart_or_election(sample: &Sample, samples: &Samples<'_>) -> Option<String> {
    let before = previous(sample, samples)?;
    let started = |it: &Sample| it.metrics.as_ref().ok()?.get("process_start_time_seconds");
    if started(before).zip(started(sample)).is_some_and(|(before, now)| before != now) {
        return Some("has restarted since the previous update".to_owned());
    }
    let now = status(sample)?;
    (now.leader == sample.id && now.raft_term > status(before)?.raft_term)
        .then(|| "was elected since the previous update".to_owned())
}

/// Another answer that at least as many members give.
fn rival<'a, T: PartialEq>(own: &T, answers: &'a [T]) -> Option<&'a T> {
    let votes = |answer: &T| answers.iter().filter(|it| *it == answer).count();
    answers.iter().find(|it| *it != own && votes(it) >= votes(own))
}

/// A healthy member is always a few entries behind, but not for a whole interval.
fn lag(sample: &Sample, before: &[Sample]) -> Option<String> {
    let own = status(sample)?;
    let cluster = |status: &StatusResponse| status.header.map(|header| header.cluster_id);
    let of_cluster = before.iter().filter_map(status).filter(|it| cluster(it) == cluster(own));
    let committed = of_cluster.map(|it| it.raft_index).max()?;
    let missing = committed.checked_sub(own.raft_applied_index).filter(|it| *it > 0)?;
    let step = if own.raft_index < committed { "received" } else { "applied" };
    Some(format!(
        "lags by {missing} entries or more: it has not {step} all that was committed at the previous update"
    ))
}

#[cfg(test)]
mod tests {
    use std::time::Instant;

    use castd_proto::etcdserverpb::ResponseHeader;

    use super::super::sample::Unknown;
    use super::*;

    fn sample(id: u64) -> Sample {
        let header = Some(ResponseHeader { member_id: id, ..Default::default() });
        let status = StatusResponse {
            header,
            leader: 1,
            raft_index: 9,
            raft_applied_index: 9,
            ..Default::default()
        };
        Sample {
            id,
            name: format!("m{id}"),
            endpoint: id.to_string(),
            taken: Instant::now(),
            status: Ok(status),
            metrics: Err(Unknown::NotOffered),
            activity: Err(Unknown::NotOffered),
            member_ids: Some(Ok(vec![1, 2, 3])),
        }
    }

    fn check(change: fn(&mut Sample), expected: &str) {
        let mut now = [1, 2, 3].map(sample);
        change(&mut now[2]);
        let found = findings(&Samples {
            before: [1, 2, 3].map(sample).into(),
            now: &now,
            stored: &Ok(Vec::new()),
        });
        assert!(found.len() == 1 && found[0].starts_with(expected), "{found:?}");
    }

    #[test]
    fn idle_member_with_another_revision_is_named() {
        let [before, now] = [(); 2].map(|()| {
            let mut all = [1, 2, 3].map(sample);
            all[2].status.as_mut().unwrap().header.as_mut().unwrap().revision = 3;
            all
        });
        let found =
            findings(&Samples { before: before.into(), now: &now, stored: &Ok(Vec::new()) });
        assert_eq!(
            found,
            ["m3: disagrees about the revision at entry 9: it says 3, and others say 0"]
        );
    }

    #[test]
    fn only_the_member_that_differs_is_named() {
        check(|it| it.status.as_mut().unwrap().leader = 3, "m3: disagrees about the leader");
        check(
            |it| it.status.as_mut().unwrap().header.as_mut().unwrap().cluster_id = 7,
            "m3: disagrees about the cluster",
        );
        check(|it| it.member_ids = Some(Ok(vec![3])), "m3: disagrees about the members");
        check(|it| it.member_ids = Some(Err(Unknown::Timeout)), "m3: is not ready");
        check(|it| it.status.as_mut().unwrap().raft_applied_index = 5, "m3: lags by 4");
        check(|it| it.id = 4, "m3: another member");
    }
}
