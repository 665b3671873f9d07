//! User and password.

use std::fmt;
use std::str::FromStr;

use castd_proto::etcdserverpb::AuthenticateRequest;

/// A user's name and password. `Debug` shows the name only.
///
/// ```
/// # use castd_client::Credentials;
/// assert_eq!("ann:secret".parse(), Ok(Credentials::new("ann", "secret")));
/// ```
#[derive(Clone, PartialEq, Eq)]
pub struct Credentials {
    pub(crate) name: String,
    pub(crate) password: String,
}

impl Credentials {
    /// Those of one user.
    pub fn new(name: impl Into<String>, password: impl Into<String>) -> Self {
        Self { name: name.into(), password: password.into() }
    }
}

impl FromStr for Credentials {
    type Err = String;

    /// Parses `user:password`, as in etcdctl's `--user`.
    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(':') {
            Some((name, password)) if !name.is_empty() => Ok(Self::new(name, password)),
            _ => Err("not user:password".to_owned()),
        }
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("name", &self.name).finish_non_exhaustive()
    }
}

impl From<&Credentials> for AuthenticateRequest {
    fn from(credentials: &Credentials) -> Self {
        Self { name: credentials.name.clone(), password: credentials.password.clone() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn password_may_have_colons_and_is_not_shown() {
        let credentials: Credentials = "root:a:b".parse().unwrap();
        assert_eq!(credentials, Credentials::new("root", "a:b"));
        assert_eq!(format!("{credentials:?}"), r#"Credentials { name: "root", .. }"#);
        assert!("root".parse::<Credentials>().is_err() && ":x".parse::<Credentials>().is_err());
    }
}
