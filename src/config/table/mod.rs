//! The table of all settings of etcd 3.4 to 3.7 and of castd: names, types, defaults, and whether
//! castd supports them.
//!
//! Flags, variables and the file are all parsed by this table.

mod clustering;
mod experimental;
mod features;
mod legacy;
mod member;
mod monitoring;
mod security;

use super::value::Kind;

/// One setting.
#[derive(Debug)]
pub struct Flag {
    /// The flag's name without dashes.
    pub name: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// The default, as on the command line.
    pub default: &'static str,
    /// The releases of etcd that have this setting; 3.0 marks a setting that only castd has.
    pub versions: Versions,
    /// The section of the help text.
    pub section: Section,
    /// Whether castd supports the setting.
    pub support: Support,
    /// The description in the help text.
    pub help: &'static str,
    /// The key in a configuration file.
    pub file: FileKey,
}

/// Whether castd supports a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The setting works as in etcd.
    Works,
    /// Every value is accepted, because castd always behaves as the setting asks.
    AlwaysMet,
    /// Every value is accepted, with a warning that it has no effect and this reason.
    NoEffect(&'static str),
    /// Only the default is accepted, for this reason.
    NotYet(&'static str),
    /// As [`Self::NotYet`] while the setting `flag` is changed too; otherwise it has no effect.
    RefusedWith {
        /// The other setting, without which this setting has no effect in etcd either.
        flag: &'static str,
        /// Why the combination is refused.
        reason: &'static str,
    },
    /// A deprecated name of this setting.
    AliasOf(&'static str),
    /// A deprecated name of this feature gate.
    GateAlias(&'static str),
    /// Ignored, as in etcd.
    Ignored,
}

/// A setting's key in a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKey {
    /// The name of the flag.
    SameName,
    /// Object and key.
    Inside(&'static str, &'static str),
    /// Object and key of a setting that has no flag.
    OnlyInside(&'static str, &'static str),
    /// The setting cannot be in a file.
    None,
}

/// A range of etcd releases, 3.`since` to 3.`until`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The first minor release; 4 includes all earlier releases.
    pub since: u8,
    /// The last minor release.
    pub until: u8,
}

/// A section of the help text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    /// The member itself.
    Member,
    /// The cluster.
    Clustering,
    /// TLS and CORS.
    Security,
    /// Users and tokens.
    Auth,
    /// Metrics and profiles.
    Monitoring,
    /// Logging.
    Logging,
    /// OpenTelemetry.
    Tracing,
    /// Settings that were experimental in older releases.
    Features,
    /// Settings that can lose data.
    Unsafe,
    /// Deprecated names.
    Deprecated,
    /// Not in the help text.
    Hidden,
}

const fn versions(since: u8, until: u8) -> Versions {
    Versions { since, until }
}

/// A setting of castd alone.
const CASTD: Versions = versions(0, 0);
const SINCE_3_4: Versions = versions(4, 7);
const SINCE_3_5: Versions = versions(5, 7);
const SINCE_3_6: Versions = versions(6, 7);

impl Flag {
    const fn new(
        section: Section,
        name: &'static str,
        kind: Kind,
        default: &'static str,
        versions: Versions,
        help: &'static str,
    ) -> Self {
        let support = Support::Works;
        let file = FileKey::SameName;
        Self { name, kind, default, versions, section, support, help, file }
    }

    const fn support(self, support: Support) -> Self {
        Self { support, ..self }
    }

    const fn not_yet(self, reason: &'static str) -> Self {
        self.support(Support::NotYet(reason))
    }

    const fn no_effect(self, reason: &'static str) -> Self {
        self.support(Support::NoEffect(reason))
    }

    const fn file(self, file: FileKey) -> Self {
        Self { file, ..self }
    }

    /// The environment variable: `ETCD_` and the name in capitals, with underscores for dashes.
    pub fn env_variable(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Whether an invalid value in a variable or a file is only a warning. This holds for settings
    /// that later releases of etcd ignore, and that affect at most the log in castd.
    pub(crate) fn may_be_invalid(&self) -> bool {
        let has_no_effect = matches!(self.support, Support::NoEffect(_));
        let is_removed = self.versions.until < 7;
        (is_removed && has_no_effect) || ["debug", "log-output"].contains(&self.name)
    }

    /// Whether the setting has a flag and a variable, and not only a key in a file.
    pub fn is_on_command_line(&self) -> bool {
        !matches!(self.file, FileKey::OnlyInside(..))
    }
}

/// All settings.
pub fn all() -> impl Iterator<Item = &'static Flag> {
    member::FLAGS
        .iter()
        .chain(clustering::FLAGS)
        .chain(security::FLAGS)
        .chain(monitoring::FLAGS)
        .chain(features::FLAGS)
        .chain(experimental::FLAGS)
        .chain(legacy::FLAGS)
}

/// The setting with this name.
pub fn find(name: &str) -> Option<&'static Flag> {
    all().find(|flag| flag.name == name)
}

const PROXY: &str = "use 'castd gateway start', which also forwards the v2 API";
const BBOLT: &str = "it tunes bbolt, which castd does not use";
