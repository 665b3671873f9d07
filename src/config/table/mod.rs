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

/// The definition of one setting: its name, type, default and help text.
#[derive(Debug)]
pub struct Flag {
    /// The flag's name without the leading `--`, such as `data-dir`.
    pub name: &'static str,
    /// The type of the value.
    pub kind: Kind,
    /// The default value, written as it would be on the command line.
    pub default: &'static str,
    /// The etcd releases that have this setting. A setting that exists only in castd has the
    /// placeholder range 3.0 to 3.0.
    pub versions: Versions,
    /// The section of `--help` that lists this setting.
    pub section: Section,
    /// Whether castd supports the setting.
    pub support: Support,
    /// The description in the help text.
    pub help: &'static str,
    /// The setting's key in a configuration file.
    pub file: FileKey,
}

/// Whether castd supports a setting.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Support {
    /// The setting works as in etcd.
    Works,
    /// Every value is accepted, because castd always behaves as the setting asks.
    AlwaysMet,
    /// Every value is accepted, but has no effect. The string is the reason, which is logged in a
    /// warning.
    NoEffect(&'static str),
    /// Any value other than the default is refused. The string is the reason.
    NotYet(&'static str),
    /// The setting is refused if both it and the setting named `flag` differ from their defaults.
    /// Otherwise it is accepted and has no effect.
    RefusedWith {
        /// The name of the setting that this one depends on. Even in etcd, this setting has an
        /// effect only if `flag` is set.
        flag: &'static str,
        /// Why the combination is refused.
        reason: &'static str,
    },
    /// The setting is deprecated. The string names the setting that replaces it.
    AliasOf(&'static str),
    /// The setting is deprecated. The string names the feature gate that replaces it.
    GateAlias(&'static str),
    /// The setting is obsolete. Both etcd and castd accept it and ignore it.
    Ignored,
}

/// A setting's key in a configuration file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileKey {
    /// The key is at the top level of the file, and has the same name as the flag.
    SameName,
    /// The key is in a nested object. The fields are the object's path and the key.
    Inside(&'static str, &'static str),
    /// The setting exists only in the file, and has no flag or environment variable. The fields are
    /// the path of the enclosing object (empty for the top level) and the key.
    OnlyInside(&'static str, &'static str),
    /// The setting cannot be given in a configuration file.
    None,
}

/// An inclusive range of etcd 3.x releases, given by their minor version numbers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Versions {
    /// The first minor version. The value 4 stands for etcd 3.4 or any earlier release.
    pub since: u8,
    /// The last minor version, such as 7 for etcd 3.7.
    pub until: u8,
}

/// A section of the help text.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Section {
    /// Settings of this member, such as its name and its data directory.
    Member,
    /// Settings for forming and running the cluster.
    Clustering,
    /// Settings for TLS and CORS.
    Security,
    /// Settings for authentication, such as the kind of token.
    Auth,
    /// Settings for metrics and profiling.
    Monitoring,
    /// Settings for logging.
    Logging,
    /// Settings for distributed tracing with OpenTelemetry.
    Tracing,
    /// Settings that were experimental in older releases.
    Features,
    /// Settings that can cause data loss.
    Unsafe,
    /// Deprecated flags.
    Deprecated,
    /// Settings that `--help` does not list.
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

    /// Whether an invalid value in an environment variable or a configuration file causes only a
    /// warning instead of an error.
    ///
    /// Newer etcd releases ignore the settings that they have removed. So castd tolerates an
    /// invalid value for a removed setting, provided that the setting has no effect or affects only
    /// logging.
    pub(crate) fn may_be_invalid(&self) -> bool {
        let has_no_effect = matches!(self.support, Support::NoEffect(_));
        let is_removed = self.versions.until < LATEST_MINOR_VERSION;
        let is_removed_log_flag = ["debug", "log-output"].contains(&self.name);
        (is_removed && has_no_effect) || is_removed_log_flag
    }

    /// Whether the setting can be given as a flag or an environment variable. Some settings exist
    /// only in the configuration file.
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
