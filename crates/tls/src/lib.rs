//! TLS by etcd's rules, for servers and clients.
//!
//! Owns: certificates, keys, trusted CAs and revocation lists. They are read from files, and a
//! file that has changed applies to the next handshake. Never: decides who may connect beyond what
//! [`TlsOptions`] say.

#![forbid(unsafe_code)]

mod certificate;
mod client;
mod error;
mod expiry;
mod files;
pub mod pem;
mod self_signed;
mod server;
mod suites;
mod verify;
mod x509;

use std::path::PathBuf;

pub use castd_tcp::{
    Dial, Direct, connect_tcp, connect_to_any, decode_zone, listen_address, look_up,
};
pub use certificate::Certificate;
pub use client::{Connector, Socket, connect, connect_with};
pub use error::{CipherSuiteError, HandshakeFailure, LoadError};
pub use files::MemoryFiles;
pub use self_signed::{create_self_signed, self_signed_files};
pub use server::Acceptor;
pub use suites::{CipherSuites, Version};
pub use tokio_rustls::server::TlsStream as ServerStream;
#[cfg(feature = "fuzzing")]
pub use x509::fuzz::fuzz_chain;

/// A certificate file and the file with its key, both in PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPairFiles {
    /// The certificate, followed by intermediate ones.
    pub certificate: PathBuf,
    /// The private key.
    pub key: PathBuf,
}

/// The names that the other side's certificate must have.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum AllowedNames {
    /// Any.
    #[default]
    Any,
    /// One of these common names.
    CommonNames(Vec<String>),
    /// It must be valid for one of these hosts or addresses.
    Hostnames(Vec<String>),
}

/// The settings of one kind of connections: those of clients, or those between members.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TlsOptions {
    /// The server's certificate. A server needs one.
    pub server: Option<KeyPairFiles>,
    /// The certificate to present as a client; `server` if it is not set.
    pub client: Option<KeyPairFiles>,
    /// The trusted CAs; those of the system if it is not set. A server with this file requires
    /// client certificates.
    pub trusted_ca: Option<PathBuf>,
    /// Whether clients need a certificate.
    pub client_cert_auth: bool,
    /// Serial numbers of client certificates that are rejected.
    pub revocation_list: Option<PathBuf>,
    /// The names that clients must have, and the servers that a [`Connector`] verifies.
    pub allowed_names: AllowedNames,
    /// The cipher suites and protocol versions.
    pub cipher_suites: CipherSuites,
    /// Whether a client accepts any server certificate: for generated ones.
    pub skip_server_verification: bool,
    /// The name that server certificates must have, instead of the host in the URL.
    pub server_name: Option<String>,
}
