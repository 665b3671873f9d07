//! The rules that limit clients. They are stored as JSON in the key `castd/limits`.

use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

/// Each call is compared with all rules.
const RULES_MAX: usize = 1000;

/// Why rules cannot be read.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs, reason = "the messages say it")]
pub enum RulesError {
    #[error("{}", .0.to_string().replace(char::is_control, "?"))]
    Json(#[from] serde_json::Error),
    #[error("{0:?} is not an IP address, or a network such as 10.0.0.0/24")]
    Network(String),
    #[error("rule {0} names neither a user nor a host, or has an empty user")]
    NoClient(usize),
    #[error("there are more than {RULES_MAX} rules")]
    TooMany,
}

/// A host or a network.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Network(IpNet);

impl FromStr for Network {
    type Err = RulesError;

    fn from_str(text: &str) -> Result<Self, RulesError> {
        if let Ok(host) = text.parse::<IpAddr>() {
            return Ok(Self(host.to_canonical().into()));
        }
        let network: IpNet = text.parse().map_err(|_| RulesError::Network(text.to_owned()))?;
        Ok(Self(network.trunc()))
    }
}

impl TryFrom<String> for Network {
    type Error = RulesError;

    fn try_from(text: String) -> Result<Self, RulesError> {
        text.parse()
    }
}

impl From<Network> for String {
    fn from(network: Network) -> Self {
        network.to_string()
    }
}

impl fmt::Display for Network {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let is_host = self.0.prefix_len() == self.0.max_prefix_len();
        if is_host { self.0.addr().fmt(f) } else { self.0.fmt(f) }
    }
}

/// What a rule can limit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Measure {
    /// Calls that put keys or grant a lease, in a second.
    Writes,
    /// Bytes of put keys and values, in a second.
    WriteBytes,
    /// Calls that only read, in a second.
    Reads,
    /// Open watchers.
    Watchers,
}

impl Measure {
    /// All measures, each at the index `measure as usize`.
    pub const ALL: [Self; 4] = [Self::Writes, Self::WriteBytes, Self::Reads, Self::Watchers];

    /// The name of the measure's flag, which is also its label in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Writes => "writes",
            Self::WriteBytes => "write-bytes",
            Self::Reads => "reads",
            Self::Watchers => "watchers",
        }
    }
}

/// The limits that all matching clients share at one member. `None` matches any client, or sets no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
#[allow(missing_docs, reason = "`Measure` explains the limits")]
pub struct Rule {
    #[serde(skip_serializing_if = "Option::is_none")]
    pub user: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub host: Option<Network>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub writes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub write_bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub reads: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub watchers: Option<u64>,
}

impl Rule {
    /// Whether the rule holds for a client. `user` is empty without a user, and `host` is `None` for a
    /// Unix socket.
    pub fn matches(&self, user: &str, host: Option<IpAddr>) -> bool {
        let has_host = |Network(network)| host.is_some_and(|host| network.contains(&host));
        self.user.as_ref().is_none_or(|own| own == user) && self.host.is_none_or(has_host)
    }

    /// Whether two rules name the same user and host.
    pub fn has_same_clients(&self, other: &Self) -> bool {
        self.user == other.user && self.host == other.host
    }

    /// The rule's limit of a measure.
    pub fn limit(&self, measure: Measure) -> Option<u64> {
        match measure {
            Measure::Writes => self.writes,
            Measure::WriteBytes => self.write_bytes,
            Measure::Reads => self.reads,
            Measure::Watchers => self.watchers,
        }
    }

    /// The rule's name in logs, metrics and `castctl`: `user@host`, `user@*` or `host`.
    pub fn name(&self) -> String {
        let host = self.host.map_or_else(|| "*".to_owned(), String::from);
        match &self.user {
            Some(user) => format!("{}@{host}", user.escape_debug()),
            None => host,
        }
    }
}

/// All rules of a cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Rules {
    /// A call must pass each rule that matches its client.
    pub rules: Vec<Rule>,
}

impl Rules {
    /// Reads the value of the key.
    ///
    /// # Errors
    /// When any part of it is invalid.
    pub fn parse(value: &[u8]) -> Result<Self, RulesError> {
        let json = value.strip_prefix("\u{feff}".as_bytes()).unwrap_or(value);
        let parsed: Self = serde_json::from_slice(json)?;
        if parsed.rules.len() > RULES_MAX {
            return Err(RulesError::TooMany);
        }
        let has_no_client =
            |rule: &Rule| rule.matches("", None) || rule.user.as_deref() == Some("");
        if let Some(at) = parsed.rules.iter().position(has_no_client) {
            return Err(RulesError::NoClient(at + 1));
        }
        Ok(parsed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parse(rules: &str) -> Result<Vec<Rule>, String> {
        let value = format!("\u{feff}{{\"rules\": [{rules}]}}\r\n");
        Rules::parse(value.as_bytes()).map(|it| it.rules).map_err(|error| error.to_string())
    }

    #[test]
    fn rule_matches_only_its_user_in_its_network() {
        let rule = parse(r#"{"user": "a", "host": "10.0.0.7/24"}"#).unwrap().remove(0);
        assert_eq!(rule.name(), "a@10.0.0.0/24");
        let matches = |user, host: &str| rule.matches(user, host.parse().ok());
        assert!(matches("a", "10.0.0.255"));
        for (user, host) in [("b", "10.0.0.7"), ("", "10.0.0.7"), ("a", "10.0.1.0"), ("a", "unix")]
        {
            assert!(!matches(user, host), "{user}@{host}");
        }
    }

    #[test]
    fn invalid_rules_name_their_fault() {
        let many = Vec::from_iter((0..=RULES_MAX).map(|n| format!(r#"{{"user": "{n}"}}"#)));
        assert!(parse(&many[1..].join(",")).is_ok());
        for (rules, fault) in [
            (r#"{"user": "a", "write": 1}"#, "unknown field `write`"),
            (r#"{"user": "a", "\u001b": 1}"#, "unknown field `?`"),
            (r#"{"user": "a", "writes": -1}"#, "-1"),
            (r#"{"host": "db1"}"#, r#""db1" is not an IP address"#),
            (r#"{"writes": 1}"#, "rule 1 names neither"),
            (r#"{"user": "", "host": "::1"}"#, "empty user"),
            (&many.join(","), "more than 1000"),
        ] {
            let error = parse(rules).unwrap_err();
            assert!(error.contains(fault), "{error}");
        }
    }
}
