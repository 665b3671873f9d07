//! Hashes and verifies passwords.

use std::collections::HashSet;
use std::sync::Arc;

use aws_lc_rs::hmac;
use aws_lc_rs::rand::SystemRandom;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::Version;
use castd_actors::auth::{Secret, User};
use castd_actors::{Code, Error};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::error::ServiceError;
use crate::threads::{Threads, acquire};

/// The costs that bcrypt supports, and the one that replaces others.
const COST_MIN: u32 = 4;
const COST_MAX: u32 = 31;
const DEFAULT_COST: u32 = 10;

/// The longest password that bcrypt reads.
const PASSWORD_BYTES_MAX: usize = 72;

/// Verified passwords that are remembered.
const VERIFIED_MAX: usize = 10_000;

/// Maximum number of logins that wait for bcrypt. Unauthenticated clients can send them.
const LOGINS_MAX: usize = 1_000;

/// Hashes and verifies passwords on threads of its own, since bcrypt takes some 50 ms. One
/// thread hashes and one verifies, so that logins do not delay changes of passwords.
#[derive(Debug)]
pub struct Passwords {
    cost: u32,
    threads: Threads,
    hashing: Arc<Semaphore>,
    verifying: Arc<Semaphore>,
    /// Limits the logins that wait for `verifying`.
    logins: Semaphore,
    /// The key of the hashes in `verified`.
    key: hmac::Key,
    verified: Mutex<Verified>,
}

/// Passwords that were verified since the last change of a user or role. A login storm needs one
/// bcrypt for each user, not for each login.
#[derive(Debug, Default)]
struct Verified {
    auth_revision: u64,
    /// Keyed hashes of a password and its bcrypt hash.
    passwords: HashSet<Vec<u8>>,
}

impl Passwords {
    /// Hashes with this bcrypt cost, or with 10 when it is not between 4 and 31.
    pub fn new(cost: u32) -> Self {
        let is_valid = (COST_MIN..=COST_MAX).contains(&cost);
        if !is_valid {
            tracing::warn!(
                { "min-cost" = COST_MIN, "max-cost" = COST_MAX, "default-cost" = DEFAULT_COST,
                  "given-cost" = cost },
                "use default bcrypt cost instead of the invalid given cost"
            );
        }
        let key = hmac::Key::generate(hmac::HMAC_SHA256, &SystemRandom::new());
        Self {
            cost: if is_valid { cost } else { DEFAULT_COST },
            threads: Threads::new("bcrypt", 2),
            hashing: Arc::new(Semaphore::new(1)),
            verifying: Arc::new(Semaphore::new(1)),
            logins: Semaphore::new(LOGINS_MAX),
            key: key.expect("the system provides random numbers"),
            verified: Mutex::default(),
        }
    }

    /// Truncates a password to the bytes that bcrypt reads, so that waiting logins need little memory.
    pub(crate) fn significant_part(mut password: String) -> Secret {
        if password.len() > PASSWORD_BYTES_MAX {
            password.truncate(password.ceil_char_boundary(PASSWORD_BYTES_MAX));
            password.shrink_to_fit();
        }
        Secret::from(password)
    }

    /// The bcrypt hash of a password, in base64 as in etcd's log entries.
    ///
    /// # Errors
    /// When the password is longer than bcrypt supports.
    pub(crate) async fn hash(&self, password: Secret) -> Result<String, ServiceError> {
        if password.reveal().len() > PASSWORD_BYTES_MAX {
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(ServiceError::new(Code::Unknown, text));
        }
        let cost = self.cost;
        let hashing = move || bcrypt::hash_with_result(password.reveal(), cost);
        let parts = self.threads.run(acquire(&self.hashing).await, hashing).await?;
        let parts = parts.map_err(|error| ServiceError::new(Code::Unknown, error.to_string()))?;
        // The version that Go writes.
        Ok(BASE64_STANDARD.encode(parts.format_for_version(Version::TwoA)))
    }

    /// Whether this is the user's password.
    ///
    /// # Errors
    /// `TooManyRequests`, or when the member stops.
    pub(crate) async fn verify(
        &self,
        password: Secret,
        user: &User,
        auth_revision: u64,
    ) -> Result<bool, ServiceError> {
        let tag = self.tag(&password, user);
        let is_verified = || self.verified.lock().at(auth_revision).contains(&tag);
        if is_verified() {
            return Ok(true);
        }
        let _login = self.logins.try_acquire().map_err(|_| Error::TooManyRequests)?;
        let permit = acquire(&self.verifying).await;
        // Another login may have verified the same password meanwhile.
        if is_verified() {
            return Ok(true);
        }
        let hash = user.password_hash.clone();
        let verifying = move || {
            let hash = std::str::from_utf8(&hash).unwrap_or_default();
            // An error means that there is no valid hash, which no password matches.
            bcrypt::verify(password.reveal(), hash).unwrap_or(false)
        };
        let is_valid = self.threads.run(permit, verifying).await?;
        if is_valid {
            let mut verified = self.verified.lock();
            let passwords = verified.at(auth_revision);
            if passwords.len() < VERIFIED_MAX {
                passwords.insert(tag);
            }
        }
        Ok(is_valid)
    }

    fn tag(&self, password: &Secret, user: &User) -> Vec<u8> {
        // All bcrypt hashes have the same length, so this is unambiguous.
        let text = [&user.password_hash[..], password.reveal().as_bytes()].concat();
        hmac::sign(&self.key, &text).as_ref().to_vec()
    }
}

impl Verified {
    /// The passwords verified at this auth revision; forgets those of others.
    fn at(&mut self, auth_revision: u64) -> &mut HashSet<Vec<u8>> {
        if self.auth_revision != auth_revision {
            self.auth_revision = auth_revision;
            self.passwords.clear();
        }
        &mut self.passwords
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret {
        Secret::from(text.to_owned())
    }

    async fn user(passwords: &Passwords, password: &str) -> User {
        let hash = passwords.hash(secret(password)).await.unwrap();
        User { password_hash: BASE64_STANDARD.decode(hash).unwrap(), ..User::default() }
    }

    #[tokio::test]
    async fn only_the_right_password_is_valid_and_remembered() {
        let passwords = Passwords::new(4);
        let user = user(&passwords, "right").await;
        assert!(user.password_hash.starts_with(b"$2a$04$"));
        assert!(!passwords.verify(secret("wrong"), &user, 1).await.unwrap());
        for _ in 0..2 {
            assert!(passwords.verify(secret("right"), &user, 1).await.unwrap());
            assert_eq!(passwords.verified.lock().passwords.len(), 1);
        }
        assert!(!passwords.verify(secret("wrong"), &user, 2).await.unwrap());
        assert!(passwords.verified.lock().passwords.is_empty(), "a user or role has changed");
        assert!(!passwords.verify(secret(""), &User::default(), 2).await.unwrap());
    }

    #[tokio::test]
    async fn logins_at_the_same_time_need_one_verification() {
        let passwords = Passwords::new(4);
        let user = user(&passwords, "right").await;
        let login = || passwords.verify(secret("right"), &user, 1);
        // No verification can begin before all logins wait.
        let verifying = acquire(&passwords.verifying).await;
        let mut logins: Vec<_> = (0..LOGINS_MAX).map(|_| Box::pin(login())).collect();
        for login in &mut logins {
            assert!(futures::poll!(login).is_pending());
        }
        assert!(login().await.is_err(), "no more than {LOGINS_MAX} wait");
        drop(verifying);
        for login in logins {
            assert!(login.await.unwrap());
        }
    }

    #[test]
    fn significant_part_has_at_most_72_bytes() {
        let part = |text: &str| Passwords::significant_part(text.to_owned()).reveal().to_owned();
        assert_eq!(part("short"), "short");
        assert_eq!(part(&"x".repeat(1 << 20)), "x".repeat(72));
        assert_eq!(part(&"é€".repeat(99)), "é€".repeat(14) + "é", "the characters are whole");
    }

    #[tokio::test]
    async fn password_is_limited_to_72_bytes() {
        let passwords = Passwords::new(99);
        assert_eq!(passwords.cost, DEFAULT_COST);
        let error = passwords.hash(secret(&"x".repeat(73))).await.unwrap_err();
        assert_eq!(error.to_string(), "bcrypt: password length exceeds 72 bytes");
    }
}
