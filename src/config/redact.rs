//! Hides the passwords in the configuration, so that logs and `/debug/vars` do not show them.

const HIDDEN: &str = "***";

/// Whether the flag or variable `name` may hold a password. This includes `--discovery-user`, whose
/// value may be `user:password`.
fn is_secret(name: &str) -> bool {
    let name = name.to_ascii_lowercase().replace('_', "-");
    name.contains("password") || name.ends_with("discovery-user")
}

/// Returns `***` if the flag or variable `name` may hold a password, and `value` otherwise.
pub(super) fn redact_value<'a>(name: &str, value: &'a str) -> &'a str {
    if is_secret(name) { HIDDEN } else { value }
}

/// Returns the command-line arguments with each password replaced by `***`.
pub fn redact_arguments(args: impl IntoIterator<Item = String>) -> Vec<String> {
    let mut follows_secret_flag = false;
    let mut shown = Vec::new();
    for arg in args {
        if follows_secret_flag {
            follows_secret_flag = false;
            shown.push(HIDDEN.to_owned());
        } else if let Some((name, value)) = arg.split_once('=') {
            shown.push(format!("{name}={}", redact_value(name, value)));
        } else {
            follows_secret_flag = arg.starts_with('-') && is_secret(&arg);
            shown.push(arg);
        }
    }
    shown
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn arguments_are_shown_without_passwords() {
        let args = "castd --discovery-user=u:p --name m1 -discovery-password -p=1 --debug";
        let shown = redact_arguments(args.split(' ').map(str::to_owned)).join(" ");
        let expected = "castd --discovery-user=*** --name m1 -discovery-password *** --debug";
        assert_eq!(shown, expected);
    }

    #[test]
    fn variables_are_shown_without_passwords() {
        let shown = |name| redact_value(name, "x");
        assert_eq!(shown("ETCD_ROOT_PASSWORD"), "***");
        assert_eq!(shown("ETCD_DISCOVERY_USER"), "***");
        assert_eq!(shown("ETCD_INITIAL_CLUSTER_TOKEN"), "x");
    }
}
