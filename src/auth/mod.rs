//! Authentication of clients by password, token or certificate.
//!
//! Owns: the threads that verify passwords, and the keys for JSON web tokens. Receives: credentials
//! from the [`services`](crate::services). Never: decides what a user may do. Permissions are part
//! of the replicated state; see [`castd_storage::auth::AuthState`].

mod jwt;
mod passwords;
mod verifier;

pub use jwt::{JwtKey, JwtOptions};
pub use passwords::Passwords;
pub(crate) use verifier::LoginLimits;

/// How tokens are made and verified.
#[derive(Debug)]
pub enum Tokens {
    /// etcd's simple tokens: random strings that are replicated to all members.
    Simple,
    /// Signed JSON web tokens, which contain the user's name.
    Jwt(JwtKey),
    /// No token is valid. Users can authenticate only with certificates.
    Disabled,
}
