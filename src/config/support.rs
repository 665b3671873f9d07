//! Settings of etcd that castd does not implement.
//!
//! Most of these settings have no effect, and get one warning. A setting is refused only if
//! ignoring it would weaken security or provide a different service than the operator asked for.

use castd_common::logging::Notice;

use super::gates::{self, GATES, Gate};
use super::settings::{Setting, Settings};
use super::table::Support;

/// Unsupported settings that matter only at bootstrap. Once the member has data, etcd ignores them,
/// so castd warns about them instead of refusing them.
const ONLY_AT_BOOTSTRAP: [&str; 2] = ["proxy", "discovery-proxy"];

/// Returns a warning for each setting that has no effect in castd.
///
/// # Errors
/// When any setting is refused. The message lists all refused settings.
pub(super) fn check(settings: &Settings, has_data: bool) -> Result<Vec<Notice>, String> {
    let mut warnings = gate_warnings(settings)?;
    let mut errors = Vec::new();
    for setting in settings.iter().filter(|setting| settings.is_set(setting.flag.name)) {
        let flag = setting.flag;
        match judge(setting, settings, has_data) {
            Verdict::Accept => {}
            Verdict::Warn(warning) => warnings.push(warning.with("flag-name", flag.name)),
            Verdict::Refuse(reason) => {
                let name = setting.name_as_set();
                errors.push(format!("{name} is not supported by castd: {reason}"));
            }
        }
    }
    if errors.is_empty() { Ok(warnings) } else { Err(errors.join("; ")) }
}

enum Verdict {
    Accept,
    Warn(Notice),
    Refuse(&'static str),
}

/// Decides whether a setting that the user has set is accepted, causes a warning, or is refused.
/// `has_data` tells whether the member already has a WAL.
fn judge(setting: &Setting, settings: &Settings, has_data: bool) -> Verdict {
    let no_effect =
        |reason: &str| Notice::warn("flag has no effect in castd").with("reason", reason);
    let warning = match (setting.flag.name, setting.flag.support) {
        // These three cases cause a warning even if the value equals the default.
        ("max-snapshots", Support::NoEffect(reason)) => {
            Notice::warn("--max-snapshots is deprecated in 3.6 and will be decommissioned in 3.8.")
                .with("reason", reason)
        }
        ("v2-deprecation", _) => Notice::warn(
            "--v2-deprecation is deprecated and scheduled for removal in v3.8. The default value \
             is enforced, ignoring user input.",
        ),
        (_, Support::Ignored) => Notice::warn("flag is no longer supported - ignoring"),
        (_, Support::Works | Support::AliasOf(_) | Support::GateAlias(_)) => {
            return Verdict::Accept;
        }
        // Any other setting is accepted silently if it has its default value. So the arms below
        // see only values that differ from the default.
        _ if !setting.is_changed() => return Verdict::Accept,
        ("bootstrap-defrag-threshold-megabytes", Support::NoEffect(reason)) => {
            Notice::warn("Skipping defragmentation").with("reason", reason)
        }
        (_, Support::NoEffect(reason)) => no_effect(reason),
        (_, Support::AlwaysMet) => no_effect("castd always does this"),
        (name, _) if has_data && ONLY_AT_BOOTSTRAP.contains(&name) => {
            no_effect("the member has data")
        }
        (_, Support::RefusedWith { flag, .. }) if !settings.get(flag).is_changed() => {
            no_effect(&format!("--{flag} is not set"))
        }
        (_, Support::NotYet(reason) | Support::RefusedWith { reason, .. }) => {
            return Verdict::Refuse(reason);
        }
    };
    Verdict::Warn(warning)
}

/// Returns a warning for each feature gate that differs from its default but has no effect in
/// castd.
fn gate_warnings(settings: &Settings) -> Result<Vec<Notice>, String> {
    let values = gates::parse(settings.text("feature-gates"))?;
    let is_ignored = |gate: &&Gate| !gate.has_effect && values[gate.name] != gate.default;
    let warning = |gate: &Gate| {
        let notice = Notice::warn("feature gate has no effect in castd");
        notice.with("reason", gate.help).with("feature-gate", gate.name)
    };
    Ok(GATES.iter().filter(is_ignored).map(warning).collect())
}
