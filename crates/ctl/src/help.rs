//! The top-level help, with the commands in groups.

use clap::Command;

/// Commands that are in no group come last.
const GROUPS: [(&str, &[&str]); 5] = [
    ("Keys", &["get", "put", "del", "txn", "watch", "lease", "lock", "elect"]),
    (
        "Undo and backup",
        &[
            "undelete",
            "rollback",
            "history",
            "diff",
            "archive",
            "snapshot",
            "backup",
            "make-mirror",
        ],
    ),
    ("Health", &["top", "endpoint", "alarm", "check"]),
    ("Maintenance", &["member", "move-leader", "compaction", "defrag", "upgrade", "downgrade"]),
    ("Access", &["auth", "user", "role", "limit"]),
];

/// The template of the help for these commands.
pub(super) fn template(all: &Command) -> String {
    let line =
        |it: &Command| format!("  {:<12} {}\n", it.get_name(), it.get_about().unwrap_or_default());
    let mut text = "{about}\n\n{usage-heading} castctl [--endpoints URLS] [command]\n".to_owned();
    for (title, names) in GROUPS {
        text += &format!("\n{title}:\n");
        text.extend(names.iter().filter_map(|name| all.find_subcommand(name)).map(line));
    }
    let is_other = |it: &&Command| GROUPS.iter().all(|(_, names)| !names.contains(&it.get_name()));
    text += "\nOther commands:\n";
    text.extend(all.get_subcommands().filter(|it| !it.is_hide_set()).filter(is_other).map(line));
    text + "  help         Print the help of a command\n\nOptions:\n      --endpoints <URLS>  The members, with commas between them [default: 127.0.0.1:2379]\n{options}{after-help}"
}

#[cfg(test)]
mod tests {
    #[test]
    fn help_lists_each_command_once() {
        let mut all = crate::command();
        let help = all.render_help().to_string();
        for command in all.get_subcommands().filter(|it| !it.is_hide_set()) {
            assert_eq!(help.matches(&format!("\n  {} ", command.get_name())).count(), 1, "{help}");
        }
        assert!(help.contains("\nKeys:\n  get ") && help.contains("--endpoints <URLS>"));
    }
}
