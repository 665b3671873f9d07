//! Certificates that a member generates for itself.

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::Path;
use std::time::{Duration, SystemTime};

use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, KeyPair,
    KeyUsagePurpose, PKCS_ECDSA_P256_SHA256,
};

use crate::KeyPairFiles;

/// A certificate for these hosts and its key in `dir`. Existing files are used again.
///
/// # Errors
/// When they cannot be created.
pub fn create_self_signed(
    dir: &Path,
    hosts: Vec<String>,
    validity_years: u32,
) -> io::Result<KeyPairFiles> {
    let files = self_signed_files(dir);
    if files.certificate.try_exists()? && files.key.try_exists()? {
        return Ok(files);
    }
    let now = SystemTime::now();
    let validity = Duration::from_secs(u64::from(validity_years) * 365 * 24 * 3600);
    let mut params = CertificateParams::new(hosts).map_err(io::Error::other)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "castd");
    params.not_before = now.into();
    // X.509 has no later date.
    params.not_after = (now + validity).min(rcgen::date_time_ymd(9999, 12, 31).into()).into();
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature, KeyUsagePurpose::KeyEncipherment];
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    // Far cheaper in each handshake than rcgen's default, P-384.
    let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256).map_err(io::Error::other)?;
    let certificate = params.self_signed(&key).map_err(io::Error::other)?;
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir)?;
    write(&files.certificate, &certificate.pem())?;
    write(&files.key, &key.serialize_pem())?;
    tracing::warn!(
        { "certificate-validity-years" = validity_years, path = %files.certificate.display() },
        "automatically generate certificates"
    );
    Ok(files)
}

fn write(path: &Path, pem: &str) -> io::Result<()> {
    let mut file =
        fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(pem.as_bytes())
}

/// The files that [`create_self_signed`] writes to `dir`.
pub fn self_signed_files(dir: &Path) -> KeyPairFiles {
    KeyPairFiles { certificate: dir.join("cert.pem"), key: dir.join("key.pem") }
}
