//! The commands of a transcript. The module [`super`] documents them.

use std::str::FromStr;

use castd_storage::sim::DirLoss;

use crate::member::HashChecks;
use crate::time::{MS, Nanos, SECOND};

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Command {
    Members {
        count: u64,
        pre_vote: bool,
        snapshot_every: Option<u64>,
        checks: HashChecks,
    },
    Run(Nanos),
    /// Runs until an event has this text.
    RunUntil(String),
    /// Drops packets from one member to another.
    Cut(u64, u64),
    Isolate(u64),
    Heal,
    Kill(u64),
    /// With `true`, during the next write to the log.
    PowerCut(u64, bool),
    Start(u64),
    /// Gives a stopped member's store a key that the log does not have.
    Damage(u64),
    Pause(u64),
    Resume(u64),
    StallDisk(u64, Nanos),
    /// Takes a member's directories away, or gives them back.
    Directory(u64, Option<DirLoss>),
    /// Sends a proposal of joint consensus from one member to another.
    ProposeJoint(u64, u64),
    Call(Call),
    /// Repeats a request.
    Times(u64, Call),
    Show,
    Log(u64),
    ShowHeartbeats,
    /// Runs a command without output.
    Quietly(Box<Self>),
}

/// A client's request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Call {
    /// The command without the member.
    pub(super) text: String,
    pub(super) action: Action,
    pub(super) member: u64,
    /// Whether time passes until there is a response.
    pub(super) waits: bool,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    Put {
        key: String,
        value: String,
        lease: i64,
    },
    Delete(String),
    /// At a revision; 0 for the latest.
    Get {
        key: String,
        serializable: bool,
        revision: i64,
    },
    /// Puts a key if another one has the expected value, and gets that one if not.
    Txn {
        key: String,
        expected: String,
        put: (String, String),
    },
    /// From a revision on; 0 for the next.
    Watch {
        keys: String,
        from: i64,
    },
    Grant {
        lease: i64,
        ttl_s: i64,
    },
    KeepAlive(i64),
    Revoke(i64),
    Compact(i64),
    /// To a member; 0 for any.
    Transfer(u64),
    AddLearner(u64),
    Promote(u64),
    Remove(u64),
}

impl FromStr for Command {
    type Err = String;

    fn from_str(line: &str) -> Result<Self, String> {
        let words: Vec<&str> = line.split_whitespace().collect();
        parse_command(&words)
    }
}

fn parse_command(words: &[&str]) -> Result<Command, String> {
    let command = match words {
        ["quietly", rest @ ..] => Command::Quietly(Box::new(parse_command(rest)?)),
        [times, "times", rest @ ..] => Command::Times(number(times)?, parse_call(rest)?),
        ["members", count, options @ ..] => parse_members(number(count)?, options)?,
        ["run", "until", words @ ..] => Command::RunUntil(words.join(" ")),
        ["run", time] => Command::Run(duration(time)?),
        ["cut", from, "->", to] => Command::Cut(member(from)?, member(to)?),
        ["isolate", id] => Command::Isolate(member(id)?),
        ["heal"] => Command::Heal,
        ["kill", id] => Command::Kill(member(id)?),
        ["power-cut", id] => Command::PowerCut(member(id)?, false),
        ["power-cut", id, "during", "a", "write"] => Command::PowerCut(member(id)?, true),
        ["start", id] => Command::Start(member(id)?),
        ["damage", id] => Command::Damage(member(id)?),
        ["pause", id] => Command::Pause(member(id)?),
        ["resume", id] => Command::Resume(member(id)?),
        ["stall-disk", id, time] => Command::StallDisk(member(id)?, duration(time)?),
        ["move-directory", id] => Command::Directory(member(id)?, Some(DirLoss::Moved)),
        ["forbid-directory", id] => Command::Directory(member(id)?, Some(DirLoss::Forbidden)),
        ["return-directory", id] => Command::Directory(member(id)?, None),
        ["propose-joint", from, "to", to] => Command::ProposeJoint(member(from)?, member(to)?),
        ["show"] => Command::Show,
        ["show", "heartbeats"] => Command::ShowHeartbeats,
        ["log", id] => Command::Log(member(id)?),
        _ => Command::Call(parse_call(words)?),
    };
    Ok(command)
}

fn parse_members(count: u64, mut options: &[&str]) -> Result<Command, String> {
    let mut pre_vote = true;
    let mut snapshot_every = None;
    let mut checks = HashChecks::Off;
    while !options.is_empty() {
        options = match options {
            ["without", "pre-vote", rest @ ..] => {
                pre_vote = false;
                rest
            }
            ["snapshot", "every", entries, rest @ ..] => {
                snapshot_every = Some(number(entries)?);
                rest
            }
            ["with", "comparison", rest @ ..] => {
                checks = HashChecks::Comparison;
                rest
            }
            ["with", "initial", "check", rest @ ..] => {
                checks = HashChecks::Initial;
                rest
            }
            _ => return Err(format!("unknown option of members: {:?}", options[0])),
        }
    }
    Ok(Command::Members { count, pre_vote, snapshot_every, checks })
}

fn parse_call(words: &[&str]) -> Result<Call, String> {
    let (waits, words) = match words {
        ["begin", rest @ ..] => (false, rest),
        _ => (true, words),
    };
    let (action, member) = parse_action(words)?;
    let text = words.join(" ").replacen(&format!(" at m{member}"), "", 1);
    Ok(Call { text, action, member, waits })
}

fn parse_action(words: &[&str]) -> Result<(Action, u64), String> {
    let text = |word: &&str| (*word).to_owned();
    let (action, id) = match words {
        ["put", key, size, "bytes", "at", id] => {
            let value = "x".repeat(number(size)?);
            (Action::Put { key: text(key), value, lease: 0 }, id)
        }
        ["put", key, value, "lease", lease, "at", id] => {
            (Action::Put { key: text(key), value: text(value), lease: number(lease)? }, id)
        }
        ["put", key, value, "at", id] => {
            (Action::Put { key: text(key), value: text(value), lease: 0 }, id)
        }
        ["delete", key, "at", id] => (Action::Delete(text(key)), id),
        ["get", key, "at", id, options @ ..] => (parse_get(text(key), options)?, id),
        ["txn", "if", key, "=", value, "put", other, new, "at", id] => {
            let put = (text(other), text(new));
            (Action::Txn { key: text(key), expected: text(value), put }, id)
        }
        ["watch", keys, "at", id] => (Action::Watch { keys: text(keys), from: 0 }, id),
        ["watch", keys, "at", id, "from", from] => {
            (Action::Watch { keys: text(keys), from: number(from)? }, id)
        }
        ["grant", "lease", lease, "ttl", ttl, "at", id] => {
            let ttl_s =
                i64::try_from(duration(ttl)? / SECOND).map_err(|error| error.to_string())?;
            (Action::Grant { lease: number(lease)?, ttl_s }, id)
        }
        ["keep-alive", lease, "at", id] => (Action::KeepAlive(number(lease)?), id),
        ["revoke", "lease", lease, "at", id] => (Action::Revoke(number(lease)?), id),
        ["compact", revision, "at", id] => (Action::Compact(number(revision)?), id),
        ["transfer", id, "to", "any"] => (Action::Transfer(0), id),
        ["transfer", id, "to", other] => (Action::Transfer(member(other)?), id),
        ["add-learner", new, "at", id] => (Action::AddLearner(member(new)?), id),
        ["promote", learner, "at", id] => (Action::Promote(member(learner)?), id),
        ["remove", old, "at", id] => (Action::Remove(member(old)?), id),
        _ => return Err(format!("unknown command: {:?}", words.join(" "))),
    };
    Ok((action, member(id)?))
}

fn parse_get(key: String, options: &[&str]) -> Result<Action, String> {
    match options {
        [] => Ok(Action::Get { key, serializable: false, revision: 0 }),
        ["serializable"] => Ok(Action::Get { key, serializable: true, revision: 0 }),
        ["revision", revision] => {
            Ok(Action::Get { key, serializable: false, revision: number(revision)? })
        }
        _ => Err(format!("unknown options of get: {:?}", options.join(" "))),
    }
}

fn number<N: FromStr>(word: &str) -> Result<N, String> {
    word.parse().map_err(|_| format!("not a number: {word:?}"))
}

fn member(word: &str) -> Result<u64, String> {
    let id = word.strip_prefix('m').and_then(|id| id.parse().ok());
    id.filter(|id| (1..=9).contains(id)).ok_or_else(|| format!("not one of m1 to m9: {word:?}"))
}

fn duration(word: &str) -> Result<Nanos, String> {
    let (digits, unit) = match (word.strip_suffix("ms"), word.strip_suffix('s')) {
        (Some(digits), _) => (digits, MS),
        (None, Some(digits)) => (digits, SECOND),
        (None, None) => return Err(format!("not a duration such as 200ms or 5s: {word:?}")),
    };
    Ok(number::<Nanos>(digits)? * unit)
}
