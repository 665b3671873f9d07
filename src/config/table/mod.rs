//! The table of all settings of etcd 3.4 to 3.7 and of castd: names, types, defaults, and whether
//! castd supports them.
//!
//! The parsers of flags, environment variables and the configuration file all use this table.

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
    /// The etcd releases that have this setting. A setting that exists only in castd has the
    /// placeholder range 3.0 to 3.0.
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
    /// Every value is accepted, but has no effect. A warning says so, and gives the contained
    /// reason.
    NoEffect(&'static str),
    /// Any value other than the default is refused. The string is the reason.
    NotYet(&'static str),
    /// A changed value is refused if the other setting, `flag`, is changed too. Otherwise the value
    /// is accepted and has no effect.
    RefusedWith {
        /// The name of the other setting. Without it, this setting has no effect in etcd either.
        flag: &'static str,
        /// Why the combination is refused.
        reason: &'static str,
    },
    /// The setting is deprecated. The string names the setting that replaces it.
    AliasOf(&'static str),
    /// The setting is deprecated. The string names the feature gate that replaces it.
    GateAlias(&'static str),
    /// Ignored, as in etcd.
    Ignored,
}

/// A setting's key in a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKey {
    /// The key is at the top level of the file, and has the same name as the flag.
    SameName,
    /// The key is in a nested object. The fields are the object's path and the key.
    Inside(&'static str, &'static str),
    /// Like `Inside`, but the setting exists only in the file, and has no flag or variable. An
    /// empty path means the top level.
    OnlyInside(&'static str, &'static str),
    /// The setting cannot be in a file.
    None,
}

/// An inclusive range of etcd 3.x releases, given by their minor version numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The first minor version. The value 4 stands for etcd 3.4 or any earlier release.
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

/// The minor version of etcd 3.7, the latest release that the table covers.
const LATEST_MINOR_VERSION: u8 = 7;

const fn versions(since: u8, until: u8) -> Versions {
    Versions { since, until }
}

/// The placeholder range for a setting that exists only in castd.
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

    /// The name of the setting's environment variable, such as `ETCD_DATA_DIR` for `data-dir`.
    pub fn env_variable(&self) -> String {
        format!("ETCD_{}", self.name.to_uppercase().replace('-', "_"))
    }

    /// Whether an invalid value in a variable or a file causes only a warning instead of an error.
    ///
    /// This is true for settings that newer etcd releases have removed, and so ignore. In castd,
    /// such a setting must have no effect, or affect only logging.
    pub(crate) fn may_be_invalid(&self) -> bool {
        let has_no_effect = matches!(self.support, Support::NoEffect(_));
        let is_removed = self.versions.until < LATEST_MINOR_VERSION;
        (is_removed && has_no_effect) || ["debug", "log-output"].contains(&self.name)
    }

    /// Whether the setting can be given as a flag or a variable. Some settings exist only in the
    /// configuration file.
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
