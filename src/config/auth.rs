//! Builds the authentication settings: tokens and the bcrypt cost.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::time::Duration;

use castd_common::go::{parse_duration, quote};
use castd_common::logging::Notice;

use super::model::{AuthConfig, TokenKind};
use super::settings::Settings;
use crate::auth::JwtOptions;

const DEFAULT_JWT_TTL: Duration = Duration::from_secs(300);

pub(super) fn auth(settings: &Settings, notices: &mut Vec<Notice>) -> Result<AuthConfig, String> {
    Ok(AuthConfig {
        tokens: token_kind(settings.text("auth-token"), notices)?,
        simple_token_ttl: Duration::from_secs(settings.uint("auth-token-ttl")),
        bcrypt_cost: u32::try_from(settings.uint("bcrypt-cost")).unwrap_or(u32::MAX),
    })
}

/// Parses the value of `--auth-token`, which is `simple` or `jwt,key=value,...`. An empty value
/// disables tokens.
fn token_kind(text: &str, notices: &mut Vec<Notice>) -> Result<TokenKind, String> {
    let invalid = |detail: &str| {
        format!("--auth-token {}: auth: invalid auth options: {detail}", quote(text))
    };
    let mut parts = text.split(',');
    let kind = parts.next().unwrap_or_default();
    let mut options = BTreeMap::new();
    for part in parts {
        let pieces: Vec<&str> = part.split('=').collect();
        let [key, value] = pieces[..] else {
            return Err(invalid(&format!("{} is not key=value", quote(part))));
        };
        if options.insert(key, value).is_some() {
            return Err(invalid(&format!("{} is given twice", quote(key))));
        }
    }
    match kind {
        "simple" => Ok(TokenKind::Simple),
        "" => Ok(TokenKind::Disabled),
        "jwt" => {
            // Removes an option from the map and returns its value. An empty value counts as
            // missing.
            let mut take = |key| options.remove(key).filter(|value| !value.is_empty());
            let ttl = match take("ttl") {
                Some(ttl) => parse_duration(ttl).map_err(|error| invalid(&error))?.to_std(),
                None => DEFAULT_JWT_TTL,
            };
            let jwt_options = JwtOptions {
                method: take("sign-method").unwrap_or_default().to_owned(),
                public_key: take("pub-key").map(PathBuf::from),
                private_key: take("priv-key").map(PathBuf::from),
                ttl,
            };
            if !options.is_empty() {
                let keys: Vec<&str> = options.into_keys().collect();
                notices.push(Notice::warn("unknown JWT options").with("keys", keys.join(",")));
            }
            Ok(TokenKind::Jwt(jwt_options))
        }
        other => Err(invalid(&format!("there is no token type {}", quote(other)))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn token_options_are_parsed() {
        let parse = |text| token_kind(text, &mut Vec::new());
        assert_eq!(parse("simple"), Ok(TokenKind::Simple));
        assert_eq!(parse(""), Ok(TokenKind::Disabled));
        let options = JwtOptions {
            method: "RS256".to_owned(),
            public_key: None,
            private_key: Some("k.pem".into()),
            ttl: Duration::from_secs(600),
        };
        let text = "jwt,priv-key=k.pem,sign-method=RS256,ttl=10m";
        assert_eq!(parse(text), Ok(TokenKind::Jwt(options)));
        for (text, reason) in [
            ("jwt,ttl", "\"ttl\" is not key=value"),
            ("jwt,ttl=1m,ttl=1m", "\"ttl\" is given twice"),
            ("jwt,ttl=x", "invalid duration"),
            ("paseto", "no token type \"paseto\""),
        ] {
            let error = parse(text).unwrap_err();
            assert!(error.contains(reason), "{error}");
        }
    }

    #[test]
    fn unknown_jwt_option_is_a_warning() {
        let mut notices = Vec::new();
        token_kind("jwt,sign-method=HS256,kid=1", &mut notices).unwrap();
        assert_eq!(notices.len(), 1);
    }
}
