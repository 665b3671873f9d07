//! `CONFIGURATION.md`, from the tables of flags and feature gates.

use castd::config::{FileKey, Flag, GATES, Gate, SECTIONS, Section, Support, Versions, all_flags};

use super::{check_page, code, section};

#[test]
fn page_is_current() {
    let mut page = String::new();
    for (part, title) in SECTIONS {
        let rows = all_flags().filter(|flag| flag.section == part).map(flag_row);
        page += &section(title, ["flag", "default", "etcd versions", "meaning"], rows);
    }
    let ignored = all_flags()
        .filter(|flag| flag.section == Section::Hidden && flag.support == Support::Ignored);
    let ignored: Vec<String> = ignored.map(|flag| format!("`--{}`", flag.name)).collect();
    page += &format!(
        "\ncastd accepts and ignores these flags, as etcd does: {}.\n",
        ignored.join(", ")
    );
    page += &section("Feature gates", ["gate", "default", "meaning"], GATES.iter().map(gate_row));
    check_page("CONFIGURATION.md", &page);
}

fn flag_row(flag: &Flag) -> [String; 4] {
    let name = format!("--{}", flag.name);
    let (name, file) = match flag.file {
        FileKey::SameName => (name, String::new()),
        FileKey::Inside(object, key) => (name, format!("Config file key: `{object}.{key}`.")),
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
