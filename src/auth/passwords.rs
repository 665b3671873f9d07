//! Hashes and verifies passwords.

use std::sync::Arc;

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use bcrypt::Version;
use castd_storage::Code;
use castd_storage::auth::Secret;
use tokio::sync::Semaphore;

use super::verifier::{LoginLimits, Verifier};
use crate::error::ServiceError;
use crate::threads::{Threads, acquire};

/// The lowest cost that bcrypt supports.
const COST_MIN: u32 = 4;
/// The highest cost that bcrypt supports.
const COST_MAX: u32 = 31;
/// The cost that is used if the configured cost is out of range.
const DEFAULT_COST: u32 = 10;

/// bcrypt uses only this many bytes of a password.
const PASSWORD_BYTES_MAX: usize = 72;

/// Hashes and verifies passwords on dedicated threads, because one bcrypt run takes about 50 ms.
/// Hashing and verification use separate threads, so that logins do not delay password changes.
#[derive(Debug)]
pub struct Passwords {
    cost: u32,
    threads: Threads,
    hashing_permit: Arc<Semaphore>,
    verifier: Arc<Verifier>,
}

impl Passwords {
    /// Creates an instance that hashes with the bcrypt cost `cost`. A cost outside the range 4 to
    /// 31 is replaced by 10.
    pub fn new(cost: u32) -> Self {
        Self::with_limits(cost, LoginLimits::default())
    }

    pub(crate) fn with_limits(cost: u32, limits: LoginLimits) -> Self {
        let is_valid = (COST_MIN..=COST_MAX).contains(&cost);
        if !is_valid {
            tracing::warn!(
                { "min-cost" = COST_MIN, "max-cost" = COST_MAX, "default-cost" = DEFAULT_COST,
                  "given-cost" = cost },
                "use default bcrypt cost instead of the invalid given cost"
            );
        }

        Self {
            cost: if is_valid { cost } else { DEFAULT_COST },
            // One thread hashes new passwords, one at a time. The verifier has its own threads.
            threads: Threads::new("bcrypt", 1),
            hashing_permit: Arc::new(Semaphore::new(1)),
            verifier: Arc::new(Verifier::new(limits)),
        }
    }

    /// Truncates a password to the bytes that bcrypt reads, so that waiting logins need little
    /// memory.
    pub(crate) fn significant_part(mut password: String) -> Secret {
        if password.len() > PASSWORD_BYTES_MAX {
            password.truncate(password.ceil_char_boundary(PASSWORD_BYTES_MAX));
            password.shrink_to_fit();
        }
        Secret::from(password)
    }

    /// Hashes a password with bcrypt. Returns the hash in base64, as in etcd's Raft entries.
    ///
    /// # Errors
    /// When the password is longer than bcrypt supports.
    pub(crate) async fn hash(&self, password: Secret) -> Result<String, ServiceError> {
        if password.reveal().len() > PASSWORD_BYTES_MAX {
            let text = "bcrypt: password length exceeds 72 bytes";
            return Err(ServiceError::new(Code::Unknown, text));
        }
        let cost = self.cost;
        let compute_hash = move || bcrypt::hash_with_result(password.reveal(), cost);
        let result = self.threads.run(acquire(&self.hashing_permit).await, compute_hash).await?;
        let hash = result.map_err(|error| ServiceError::new(Code::Unknown, error.to_string()))?;
        // Use the prefix `$2a$`, like Go's bcrypt package.
        Ok(BASE64_STANDARD.encode(hash.format_for_version(Version::TwoA)))
    }

    /// Whether `password` matches the bcrypt hash `hash`.
    ///
    /// # Errors
    /// `TooManyRequests` if too many logins are waiting. Also fails when the member stops.
    pub(crate) async fn verify(&self, password: Secret, hash: &[u8]) -> Result<bool, ServiceError> {
        self.verifier.verify(password, hash).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn secret(text: &str) -> Secret {
        Secret::from(text.to_owned())
    }

    #[tokio::test]
    async fn remembered_password_is_valid_only_for_its_hash() {
        let passwords = Passwords::new(4);
        let hash = async |text| {
            BASE64_STANDARD.decode(passwords.hash(secret(text)).await.unwrap()).unwrap()
        };
        let old = hash("old").await;
        let new = hash("new").await;
        assert!(old.starts_with(b"$2a$04$"));
        for _ in 0..2 {
            assert!(passwords.verify(secret("old"), &old).await.unwrap());
            assert!(!passwords.verify(secret("new"), &old).await.unwrap());
            assert!(!passwords.verify(secret("old"), &new).await.unwrap());
        }
        assert!(!passwords.verify(secret(""), b"").await.unwrap());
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
