//! How clients prove who they are: passwords, tokens and certificates.
//!
//! Owns: the threads that verify passwords, and the keys of JSON web tokens. Receives: credentials
//! from the [`services`](crate::services). Never does: decide what a user may do. That follows from
//! the replicated state, [`castd_actors::auth::AuthState`].

mod jwt;
mod passwords;
mod verifier;

pub use jwt::{JwtKey, JwtOptions};
pub use passwords::Passwords;
pub(crate) use verifier::LoginLimits;

/// How tokens are made and verified.
#[derive(Debug)]
pub enum Tokens {
    /// Random tokens that all members know.
    Simple,
    /// Signed tokens that name the user.
    Jwt(JwtKey),
    /// No token is valid. Users can authenticate only with certificates.
    Disabled,
}
