//! Decides in a handshake whether the other side's certificate is accepted, as etcd does.

use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{
    CryptoProvider, WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key,
};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, SignatureScheme,
};

use crate::certificate::Certificate;
use crate::files::{self, MemoryFiles, Reloading};
use crate::x509::{Invalid, Parsed, Roots, Usage};
use crate::{AllowedNames, LoadError, TlsOptions, pem};

/// Why a certificate is rejected.
#[derive(Debug, thiserror::Error)]
enum Rejected {
    #[error("tls: failed to verify certificate: x509: {0}")]
    Invalid(Invalid),
    /// etcd has this text for servers, too.
    #[error("client certificate authentication failed")]
    NameNotAllowed,
    #[error("transport: certificate serial {0} revoked")]
    Revoked(String),
}

impl From<Rejected> for Error {
    fn from(reason: Rejected) -> Self {
        CertificateError::Other(OtherError(Arc::new(reason))).into()
    }
}

impl From<Invalid> for Error {
    fn from(reason: Invalid) -> Self {
        // The variants of rustls select the alert that the other side gets.
        match reason {
            Invalid::Expired => CertificateError::Expired.into(),
            Invalid::UnknownIssuer => CertificateError::UnknownIssuer.into(),
            Invalid::Usage => CertificateError::InvalidPurpose.into(),
            _ => Rejected::Invalid(reason).into(),
        }
    }
}

/// The rules that apply to both clients and servers.
#[derive(Debug)]
struct Trust {
    roots: Roots,
    algorithms: WebPkiSupportedAlgorithms,
    allowed_names: AllowedNames,
}

impl Trust {
    fn load(
        options: &TlsOptions,
        memory: &MemoryFiles,
        provider: &CryptoProvider,
    ) -> Result<Self, LoadError> {
        Ok(Self {
            roots: load_roots(options.trusted_ca.as_deref(), memory)?,
            algorithms: provider.signature_verification_algorithms,
            allowed_names: options.allowed_names.clone(),
        })
    }

    fn verify(
        &self,
        leaf: &Parsed<'_>,
        intermediates: &[Parsed<'_>],
        usage: Usage,
        now: UnixTime,
    ) -> Result<(), Error> {
        self.roots.verify(leaf, intermediates, usage, self.algorithms.all, now)?;
        let is_allowed = match &self.allowed_names {
            AllowedNames::Any => true,
            AllowedNames::CommonNames(names) => names.contains(&leaf.common_name),
            AllowedNames::Hostnames(hosts) => hosts.iter().any(|host| leaf.is_valid_for(host)),
        };
        if is_allowed { Ok(()) } else { Err(Rejected::NameNotAllowed.into()) }
    }
}

/// Loads the trusted CAs from the file `trusted_ca`, or without that file from the system's store.
/// An empty store is no error, but every verification then fails.
fn load_roots(trusted_ca: Option<&Path>, memory: &MemoryFiles) -> Result<Roots, LoadError> {
    let certificates = match trusted_ca {
        // etcd ignores the labels in this file.
        Some(path) => {
            let blocks = pem::blocks(&memory.read(path)?, path);
            blocks.into_iter().map(|block| block.contents.into()).collect()
        }
        None => rustls_native_certs::load_native_certs().certs,
    };
    let mut roots = Roots::default();
    for (certificate, position) in certificates.iter().zip(1..) {
        if let (Err(error), Some(path)) = (roots.add(certificate), trusted_ca) {
            tracing::warn!(path = %path.display(), position, %error, "skipped a CA certificate");
        }
    }
    if let Some(path) = trusted_ca
        && roots.subjects().next().is_none()
    {
        return Err(LoadError::NoTrustedCa(path.to_owned()));
    }
    Ok(roots)
}

fn parse_all<'a>(certificates: &'a [CertificateDer<'_>]) -> Result<Vec<Parsed<'a>>, Invalid> {
    certificates.iter().map(|certificate| Parsed::new(certificate)).collect()
}

/// Unlike the function of rustls, this one supports all certificates that [`Parsed`] does.
fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let key = Parsed::new(certificate)?.key;
    let schemes = algorithms.mapping.iter().filter(|(scheme, _)| *scheme == signed.scheme);
    let mut algorithms = schemes.flat_map(|(_, algorithms)| *algorithms);
    if algorithms.any(|algorithm| key.has_signed(*algorithm, message, signed.signature())) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let key = Parsed::new(certificate)?.key;
    if !key.is_supported() {
        return Err(Invalid::Malformed("or unsupported public key").into());
    }
    verify_tls13_signature_with_raw_key(message, &key.encoded.into(), signed, algorithms)
}

/// Serial numbers that are rejected, whoever has issued the certificate.
///
/// Reloaded separately, so that a revocation applies while another TLS file is invalid.
#[derive(Clone, Debug)]
pub(crate) struct RevocationList(Arc<Reloading<BTreeSet<Vec<u8>>>>);

impl RevocationList {
    pub(crate) fn load(path: &Path) -> Result<Self, LoadError> {
        let path = path.to_owned();
        Ok(Self(Arc::new(Reloading::new(vec![path.clone()], move || revoked_serials(&path))?)))
    }

    fn check(&self, certificate: &Parsed<'_>) -> Result<(), Rejected> {
        if self.0.get().contains(certificate.serial) {
            let hex = certificate.serial.iter().map(|byte| format!("{byte:02x}")).collect();
            return Err(Rejected::Revoked(hex));
        }
        Ok(())
    }
}

/// The serial numbers in a revocation list, which may be in DER or PEM.
fn revoked_serials(path: &Path) -> Result<BTreeSet<Vec<u8>>, LoadError> {
    let bytes = files::read(path)?;
    let block = pem::blocks(&bytes, path).into_iter().find(|block| block.label == "X509 CRL");
    let der = block.map_or(bytes, |block| block.contents);
    let (_, list) = x509_parser::parse_x509_crl(&der)
        .map_err(|_| LoadError::InvalidRevocationList(path.to_owned()))?;
    Ok(list.iter_revoked_certificates().map(|entry| entry.user_certificate.to_bytes_be()).collect())
}

/// Verifies client certificates.
#[derive(Debug)]
pub(crate) struct ClientVerifier {
    trust: Trust,
    /// Sent to clients, which select their certificate by these names.
    root_subjects: Vec<DistinguishedName>,
    revoked: Option<RevocationList>,
}

impl ClientVerifier {
    pub(crate) fn load(
        options: &TlsOptions,
        provider: &CryptoProvider,
        revoked: Option<RevocationList>,
    ) -> Result<Self, LoadError> {
        let trust = Trust::load(options, &MemoryFiles::default(), provider)?;
        let root_subjects = trust.roots.subjects().cloned().map(Into::into).collect();
        Ok(Self { trust, root_subjects, revoked })
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.root_subjects
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let leaf = Parsed::new(end_entity)?;
        let intermediates = parse_all(intermediates)?;
        self.trust.verify(&leaf, &intermediates, Usage::Client, now)?;
        if let Some(revoked) = &self.revoked {
            [&leaf].into_iter().chain(&intermediates).try_for_each(|it| revoked.check(it))?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.trust.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.trust.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.trust.algorithms.supported_schemes()
    }
}

/// Verifies server certificates.
#[derive(Debug)]
pub(crate) struct ServerVerifier {
    algorithms: WebPkiSupportedAlgorithms,
    /// `None` to accept any certificate.
    trust: Option<Trust>,
}

impl ServerVerifier {
    pub(crate) fn load(
        options: &TlsOptions,
        memory: &MemoryFiles,
        provider: &Arc<CryptoProvider>,
    ) -> Result<Self, LoadError> {
        let algorithms = provider.signature_verification_algorithms;
        if options.skip_server_verification {
            return Ok(Self { algorithms, trust: None });
        }
        Ok(Self { algorithms, trust: Some(Trust::load(options, memory, provider)?) })
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let Some(trust) = &self.trust else { return Ok(ServerCertVerified::assertion()) };
        let leaf = Parsed::new(end_entity)?;
        trust.verify(&leaf, &parse_all(intermediates)?, Usage::Server, now)?;
        if !leaf.is_valid_for(&server_name.to_str()) {
            let Certificate { dns_names: mut presented, addresses, .. } = Certificate::of(&leaf);
            presented.extend(addresses.iter().map(ToString::to_string));
            let expected = server_name.to_owned();
            return Err(CertificateError::NotValidForNameContext { expected, presented }.into());
        }
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, cert, dss, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, cert, dss, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
