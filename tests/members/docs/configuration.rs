//! `CONFIGURATION.md`, from the tables of flags and feature gates.

use castd::internal::{
    FileKey, Flag, GATES, Gate, SECTIONS, Section, Support, Versions, all_flags,
};

use super::{check_page, code, section};

#[test]
fn page_is_current() {
    let mut page = String::new();
    for (part, title) in SECTIONS {
        let flags = all_flags().filter(|flag| flag.section == part);
        let rows =
            flags.filter(|flag| !has_no_effect(flag) && !is_old_spelling(flag)).map(flag_row);
        page += &section(title, ["flag", "default", "etcd versions", "meaning"], rows);
    }
    for (text, flags) in [
        ("These flags are replaced by their names without `experimental-`", names(is_old_spelling)),
        ("These flags have no effect in castd, and `castd --help` says why", names(has_no_effect)),
        (
            "castd accepts and ignores these flags, as etcd does",
            names(|flag| flag.section == Section::Hidden && flag.support == Support::Ignored),
        ),
    ] {
        page += &format!("\n{text}: {flags}.\n");
    }
    page += &section("Feature gates", ["gate", "default", "meaning"], GATES.iter().map(gate_row));
    check_page("CONFIGURATION.md", &page);
}

fn has_no_effect(flag: &Flag) -> bool {
    matches!(flag.support, Support::NoEffect(_))
}

fn is_old_spelling(flag: &Flag) -> bool {
    matches!(flag.support, Support::AliasOf(name) if flag.name == format!("experimental-{name}"))
}

fn names(is_listed: fn(&Flag) -> bool) -> String {
    let flags = all_flags().filter(|flag| is_listed(flag));
    flags.map(|flag| format!("`--{}`", flag.name)).collect::<Vec<_>>().join(", ")
}

fn flag_row(flag: &Flag) -> [String; 4] {
    let name = format!("--{}", flag.name);
    let (name, file) = match flag.file {
        FileKey::SameName => (name, String::new()),
        FileKey::Inside(object, key) => (name, format!("File: `{object}.{key}`.")),
        FileKey::OnlyInside(object, key) => {
            (format!("{object}.{key}"), "Can be set only in the config file.".into())
        }
        FileKey::None => (name, "Cannot be set in the config file.".into()),
    };
    let versions = match flag.versions {
        Versions { since: 0, .. } => "castd only".to_owned(),
        Versions { since, until } if since == until => format!("3.{since}"),
        Versions { since, until } => format!("3.{since}-3.{until}"),
    };
    let remark = flag.support.remark().unwrap_or_default();
    [code(&name), code(flag.default), versions, format!("{} {remark} {file}", flag.help)]
}

fn gate_row(gate: &Gate) -> [String; 3] {
    let prefix = if gate.has_effect { "" } else { "No effect in castd: " };
    [code(gate.name), format!("`{}`", gate.default), format!("{prefix}{}.", gate.help)]
}
