//! Checks that each abbreviated command that an earlier release accepted still selects the same
//! command.

use castd_common::cli::find_subcommand;
use clap::Command;

/// The subcommands of a release, as pairs of a parent command (empty for the top level) and the
/// space-separated names of its subcommands.
type Release = &'static [(&'static str, &'static str)];

const CASTCTL_0E5D8CA: Release = &[
    (
        "",
        "get put del txn watch compaction lease member endpoint alarm defrag move-leader snapshot downgrade \
         make-mirror lock elect auth user role check top version completion options",
    ),
    ("lease", "grant revoke timetolive list keep-alive"),
    ("member", "add remove update promote list"),
    ("endpoint", "health status hashkv"),
    ("alarm", "list disarm"),
    ("snapshot", "save"),
    ("downgrade", "validate enable cancel"),
    ("auth", "enable disable status"),
    ("user", "add delete get list passwd grant-role revoke-role"),
    ("role", "add delete get list grant-permission revoke-permission"),
    ("check", "perf datascale"),
];

/// The subcommands of `castctl` at commit ea0acc4. Parent commands whose subcommands are unchanged
/// since the previous release are left out.
const CASTCTL_EA0ACC4: Release = &[
    (
        "",
        "get put del txn watch compaction lease member endpoint alarm defrag backup move-leader snapshot \
         downgrade upgrade make-mirror lock elect auth user role check top version completion options",
    ),
    ("snapshot", "save restore status"),
];

const CASTCTL_54584DC: Release = &[
    (
        "",
        "get put del txn watch compaction lease member endpoint alarm defrag backup move-leader snapshot \
         downgrade upgrade make-mirror lock elect auth user role check top archive history diff rollback version \
         completion options",
    ),
    ("archive", "run status verify restore"),
];

const CASTUTL_EA0ACC4: Release = &[
    ("", "snapshot hashkv defrag migrate export backup version completion"),
    ("snapshot", "save restore status"),
];

#[test]
fn released_abbreviations_of_castctl_keep_their_meaning() {
    let root = &castd_ctl::command();
    check(root, CASTCTL_0E5D8CA);
    check(root, CASTCTL_EA0ACC4);
    check(root, CASTCTL_54584DC);
}

pub(super) fn check_castutl(root: &Command) {
    check(root, CASTUTL_EA0ACC4);
}

/// Asserts that each prefix that was unambiguous in `release` still selects the same subcommand.
fn check(root: &Command, release: Release) {
    for (parent, names) in release {
        let parent = root.find_subcommand(parent).unwrap_or(root);
        for name in names.split(' ') {
            // All subcommands of the release, including `help`, which clap adds by itself.
            let all = || names.split(' ').chain(["help"]);
            let is_unique =
                |prefix: &&str| all().filter(|other| other.starts_with(prefix)).count() == 1;
            for prefix in (1..=name.len()).map(|length| &name[..length]).filter(is_unique) {
                let found = find_subcommand(parent, prefix.as_ref()).map(Command::get_name);
                assert_eq!(found, Some(name), "{} {prefix}", parent.get_name());
            }
        }
    }
}
