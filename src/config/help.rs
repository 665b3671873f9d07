//! The texts of `--help` and `--version`.

use castd_common::ETCD_VERSION;

use super::gates;
use super::table::{self, Flag, Section, Support};
use super::value::Kind;
use std::fmt::Write as _;

/// The version of castd.
pub const CASTD_VERSION: &str = env!("CARGO_PKG_VERSION");

/// The Git commit of this build, taken from `CASTD_GIT_SHA` if that was set at compile time.
pub const GIT_SHA: &str = match option_env!("CASTD_GIT_SHA") {
    Some(sha) => sha,
    None => "Not provided",
};

/// The usage text. It is printed at the top of `--help`.
pub(crate) const USAGE: &str = "\
Usage:

  castd [flags]
    Start a member.

  castd join --endpoints URLS [flags]
    Start a member. Without data, first add it to the cluster at these client URLs, in
    place of its old entry. The credentials are those of the ETCDCTL_ variables.

  castd check [flags]
    Check whether castd can replace the etcd that runs with these flags. Changes nothing.

  castd --version
    Print the versions.

  castd health [URL]
    Print the health of the member at this http URL (http://127.0.0.1:2379).

  castd gateway start
    Forward TCP connections to the members of a cluster.

  castd grpc-proxy start
    Serve many clients and watches with few connections to a cluster.

  castd -h | --help
    Print every flag.

  castd --config-file FILE
    Read the configuration from a YAML or JSON file; all other flags and ETCD_
    variables are then ignored. Durations in the file are integer nanoseconds,
    except those whose flags are in milliseconds.

Every flag can also be set by a variable: --initial-cluster by ETCD_INITIAL_CLUSTER.
";

pub(crate) const JOIN_USAGE: &str = "\
Usage: castd join --endpoints URLS [flags]

Start a member. If it has no data, first add it to a running cluster, and promote it
once it has caught up. An old member with the same peer URLs is removed for good, so
check that --data-dir is right, and that its disk is mounted.

  --endpoints URLS
    The client URLs of the cluster, separated by commas. The default is ETCDCTL_ENDPOINTS.

With TLS, set ETCDCTL_CACERT, ETCDCTL_CERT and ETCDCTL_KEY. With users, set
ETCDCTL_USER=root:PASSWORD. --initial-cluster must name at least one other member.

The other flags are those of any member:
";

pub(crate) const CHECK_USAGE: &str = "\
Usage: castd check [flags]

Check whether castd can replace the etcd that runs with these flags. This reads the
settings, the certificates and the data, asks the other members, and changes nothing.

Run it on the member's machine, with etcd's user, variables and memory limit. Go on
only if it exits with 0, and read the lines that begin with 'note'.

The flags are those of any member:
";

/// The sections of the help text, with their titles.
pub const SECTIONS: [(Section, &str); 10] = [
    (Section::Member, "Member"),
    (Section::Clustering, "Clustering"),
    (Section::Security, "Security"),
    (Section::Auth, "Auth"),
    (Section::Monitoring, "Profiling and Monitoring"),
    (Section::Logging, "Logging"),
    (Section::Tracing, "Distributed tracing"),
    (Section::Features, "Features"),
    (Section::Unsafe, "Unsafe feature"),
    (Section::Deprecated, "Deprecated"),
];

/// The text of `--help`.
pub(crate) fn help() -> String {
    let mut out = String::new();
    for (section, title) in SECTIONS {
        // Writing to a String cannot fail.
        let _ = writeln!(out, "\n{title}:");
        for flag in table::all() {
            if flag.section == section && flag.is_on_command_line() {
                describe(&mut out, flag);
            }
        }
    }
    out
}

/// Appends the help text of one flag to `out`.
fn describe(out: &mut String, flag: &Flag) {
    // The default data directory depends on `--name`, so the settings table has no default for it.
    let default = if flag.name == "data-dir" { "${name}.etcd" } else { flag.default };
    let _ = writeln!(out, "  --{} '{default}'", flag.name);
    if !flag.help.is_empty() {
        let _ = writeln!(out, "    {}", flag.help);
    }
    if matches!(flag.kind, Kind::Gates) {
        for gate in &gates::GATES {
            let _ = writeln!(out, "    {}", gates::describe(gate));
        }
    }
    if let Some(remark) = flag.support.remark() {
        let _ = writeln!(out, "    {remark}");
    }
}

impl Support {
    /// Returns a sentence that tells how castd treats the flag. `--help` prints it below the flag's
    /// description. Returns `None` if the flag behaves as in etcd.
    pub fn remark(self) -> Option<String> {
        Some(match self {
            Self::AlwaysMet => "castd always does this.".to_owned(),
            Self::NoEffect(reason) => format!("No effect in castd: {reason}."),
            Self::NotYet(reason) => format!("Only the default is supported: {reason}."),
            Self::RefusedWith { flag, reason } => format!("Refused with --{flag}: {reason}."),
            Self::AliasOf(current) => format!("Replaced by --{current}."),
            Self::GateAlias(gate) => format!("Replaced by the feature gate {gate}."),
            Self::Works | Self::Ignored => return None,
        })
    }
}

/// The text of `--version`.
pub(crate) fn version() -> String {
    format!(
        "etcd Version: {ETCD_VERSION}\ncastd Version: {CASTD_VERSION}\nGit SHA: {GIT_SHA}\n\
         OS/Arch: {}/{}\n",
        std::env::consts::OS,
        std::env::consts::ARCH
    )
}
