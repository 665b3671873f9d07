//! The value of every setting, and where it was set.
//!
//! Owns: defaults, overrides, deprecated names. Never: validates combinations of values.

use castd_common::go::GoDuration;
use castd_common::logging::Notice;

use super::table::{self, FileKey, Flag, Support};
use super::url::Url;
use super::value::{Kind, Value};
use std::collections::BTreeMap;

/// The origin of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Source {
    Default,
    CommandLine,
    Environment,
    File,
}

#[derive(Debug, Clone)]
pub(crate) struct Setting {
    pub(crate) flag: &'static Flag,
    pub(crate) value: Value,
    pub(crate) source: Source,
}

impl Setting {
    /// Whether the value differs from its default.
    pub(crate) fn is_changed(&self) -> bool {
        self.value != self.flag.kind.default_value(self.flag.default)
    }

    /// Returns the setting's name as the user wrote it: a flag such as `--data-dir`, an environment
    /// variable such as `ETCD_DATA_DIR`, or a key in the configuration file.
    pub(crate) fn name_as_set(&self) -> String {
        match (self.source, self.flag.file) {
            (Source::Environment, _) => self.flag.env_variable(),
            (Source::File, FileKey::Inside(object, key) | FileKey::OnlyInside(object, key))
                if !object.is_empty() =>
            {
                format!("{object}.{key}")
            }
            (Source::File, FileKey::OnlyInside(_, key)) => key.to_owned(),
            (Source::File, _) => self.flag.name.to_owned(),
            _ => format!("--{}", self.flag.name),
        }
    }
}

/// The current values of all settings, keyed by flag name.
#[derive(Debug, Clone)]
pub(crate) struct Settings {
    entries: BTreeMap<&'static str, Setting>,
}

impl Settings {
    pub(crate) fn defaults() -> Self {
        let entry = |flag: &'static Flag| {
            let value = flag.kind.default_value(flag.default);
            (flag.name, Setting { flag, value, source: Source::Default })
        };
        Self { entries: table::all().map(entry).collect() }
    }

    /// Sets the value of a setting, and records its `source`. If `value` is `None`, the current
    /// value is kept.
    pub(crate) fn set(&mut self, flag: &'static Flag, value: Option<Value>, source: Source) {
        let Some(setting) = self.entries.get_mut(flag.name) else { return };
        setting.source = source;
        match (&mut setting.value, value) {
            // As in etcd, a repeated `--feature-gates` extends the earlier list instead of
            // replacing it.
            (Value::Text(gates), Some(Value::Text(more))) if flag.kind == Kind::Gates => {
                *gates = format!("{gates},{more}");
            }
            (current, Some(value)) => *current = value,
            (_, None) => {}
        }
    }

    pub(crate) fn get(&self, name: &str) -> &Setting {
        self.entries.get(name).expect("every name used in the code is in the table, as tests check")
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &Setting> {
        self.entries.values()
    }

    pub(crate) fn is_set(&self, name: &str) -> bool {
        self.get(name).source != Source::Default
    }

    pub(crate) fn bool(&self, name: &str) -> bool {
        matches!(self.get(name).value, Value::Bool(true))
    }

    pub(crate) fn uint(&self, name: &str) -> u64 {
        match self.get(name).value {
            Value::Uint(value) => value,
            _ => 0,
        }
    }

    pub(crate) fn int(&self, name: &str) -> i64 {
        match self.get(name).value {
            Value::Int(value) => value,
            _ => 0,
        }
    }

    pub(crate) fn text(&self, name: &str) -> &str {
        match &self.get(name).value {
            Value::Text(value) => value,
            _ => "",
        }
    }

    pub(crate) fn duration(&self, name: &str) -> GoDuration {
        match self.get(name).value {
            Value::Duration(value) => value,
            _ => GoDuration(0),
        }
    }

    pub(crate) fn urls(&self, name: &str) -> &[Url] {
        match &self.get(name).value {
            Value::Urls(value) => value,
            _ => &[],
        }
    }

    pub(crate) fn list(&self, name: &str) -> &[String] {
        match &self.get(name).value {
            Value::List(value) => value,
            _ => &[],
        }
    }

    /// Overwrites the value of the setting `name`. The setting's recorded `Source` does not change.
    pub(crate) fn replace(&mut self, name: &str, value: Value) {
        if let Some(setting) = self.entries.get_mut(name) {
            setting.value = value;
        }
    }

    /// Copies the values of deprecated settings to the settings that replace them. Returns a
    /// warning for each deprecated setting that is used.
    ///
    /// The environment or the file may set both the deprecated and the current name, so that one
    /// configuration works with several etcd releases. The current name then takes precedence.
    ///
    /// # Errors
    /// When both names are given on the command line.
    pub(crate) fn resolve_aliases(&mut self) -> Result<Vec<Notice>, String> {
        let mut notices = Vec::new();
        let aliases: Vec<Setting> = self
            .iter()
            .filter(|setting| setting.source != Source::Default)
            .filter(|setting| matches!(setting.flag.support, Support::AliasOf(_)))
            .cloned()
            .collect();
        for setting in aliases {
            let Support::AliasOf(replacement) = setting.flag.support else { continue };
            let is_replacement_set = self.is_set(replacement);
            if is_replacement_set && self.are_both_on_command_line(&setting, replacement) {
                return Err(format!(
                    "both --{} and --{replacement} flags are set. Use only --{replacement}",
                    setting.flag.name
                ));
            }
            notices.push(Notice::warn(format!(
                "--{} is deprecated, use --{replacement} instead",
                setting.flag.name
            )));
            if !is_replacement_set && let Some(target) = self.entries.get_mut(replacement) {
                target.value = setting.value;
                target.source = setting.source;
            }
        }
        self.resolve_gate_aliases(&mut notices)?;
        if self.bool("debug") && !self.is_set("log-level") {
            notices.push(Notice::warn("--debug is deprecated, use --log-level=debug instead"));
            self.replace("log-level", Value::Text("debug".to_owned()));
        }
        Ok(notices)
    }

    /// Whether both the deprecated setting `alias` and its replacement `current` were given on the
    /// command line.
    fn are_both_on_command_line(&self, alias: &Setting, current: &str) -> bool {
        alias.source == Source::CommandLine && self.get(current).source == Source::CommandLine
    }

    /// Feature gates have replaced some deprecated flags. If such a flag is set, this function adds
    /// the equivalent entry to `--feature-gates`.
    fn resolve_gate_aliases(&mut self, notices: &mut Vec<Notice>) -> Result<(), String> {
        let mut gates = self.text("feature-gates").to_owned();
        for setting in self.iter().filter(|setting| setting.source != Source::Default) {
            let Support::GateAlias(gate) = setting.flag.support else { continue };
            let flag = setting.flag.name;
            let value = self.bool(setting.flag.name);
            let is_gate_also_given = self.text("feature-gates").contains(gate);
            if is_gate_also_given && self.are_both_on_command_line(setting, "feature-gates") {
                return Err(format!(
                    "cannot specify both flags: --{flag}={value} and --feature-gates={gate} at \
                     the same time, please just use --feature-gates={gate}"
                ));
            }
            notices.push(Notice::warn(format!(
                "--{flag} is deprecated, use --feature-gates={gate}={value} instead"
            )));
            // Prepend the entry. Later entries win, so an explicit feature gate takes precedence.
            gates = format!("{gate}={value},{gates}");
        }
        self.replace("feature-gates", Value::Text(gates));
        Ok(())
    }
}
