//! Files that may change while they are in use.

use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::CertificateDer;
use rustls::sign::{CertifiedKey, SingleCertAndKey};

use crate::pem::{self, Block};
use crate::{KeyPairFiles, LoadError};

/// What differs when a file was replaced or written: device, inode, size and change time. Unlike
/// the modification time, the change time cannot be preserved by a copy.
type Stamp = Option<(u64, u64, u64, i64, i64)>;

/// A value that is loaded from files, and again when they have changed.
pub(crate) struct Reloading<T> {
    paths: Vec<PathBuf>,
    load: Box<dyn Fn() -> Result<T, LoadError> + Send + Sync>,
    current: Mutex<Loaded<T>>,
}

/// The last valid value, and the outcome of the last attempt to load one.
struct Loaded<T> {
    value: Arc<T>,
    stamps: Vec<Stamp>,
    has_failed: bool,
}

impl<T> std::fmt::Debug for Reloading<T> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Reloading").field("paths", &self.paths).finish_non_exhaustive()
    }
}

impl<T> Reloading<T> {
    /// Loads the value from these files.
    pub(crate) fn new(
        paths: Vec<PathBuf>,
        load: impl Fn() -> Result<T, LoadError> + Send + Sync + 'static,
    ) -> Result<Self, LoadError> {
        let stamps = stamps(&paths);
        let current = Mutex::new(Loaded { value: Arc::new(load()?), stamps, has_failed: false });
        Ok(Self { paths, load: Box::new(load), current })
    }

    /// The value of the newest files. While they are invalid, as when a certificate's key is not
    /// replaced yet, returns the last valid value.
    pub(crate) fn get(&self) -> Arc<T> {
        // Taken before loading, so that a change in the meantime is noticed the next time.
        let newest = stamps(&self.paths);
        let mut current = self.current.lock();
        let has_changed = current.stamps != newest;
        // A failure can end without a change of the files: a lack of file descriptors, for example.
        if has_changed || current.has_failed {
            let result = (self.load)();
            current.stamps = newest;
            current.has_failed = result.is_err();
            match result {
                Ok(value) => {
                    tracing::info!(files = ?self.paths, "reloaded TLS files");
                    current.value = Arc::new(value);
                }
                Err(_) if !has_changed => {}
                Err(error) => tracing::warn!(
                    %error,
                    "failed to reload TLS files; the previous certificates stay in use"
                ),
            }
        }
        Arc::clone(&current.value)
    }
}

fn stamps(paths: &[PathBuf]) -> Vec<Stamp> {
    let stamp = |path: &PathBuf| {
        let file = fs::metadata(path).ok()?;
        Some((file.dev(), file.ino(), file.size(), file.ctime(), file.ctime_nsec()))
    };
    paths.iter().map(stamp).collect()
}

pub(crate) fn read(path: &Path) -> Result<Vec<u8>, LoadError> {
    fs::read(path).map_err(|error| LoadError::Open { path: path.to_owned(), error })
}

/// Texts that stand in for files of [`TlsOptions`](crate::TlsOptions). `Debug` shows only their names.
#[derive(Clone, Default)]
pub struct MemoryFiles(BTreeMap<PathBuf, Vec<u8>>);

impl MemoryFiles {
    /// Returns the path that stands for `text` in the options and in errors.
    pub fn add(&mut self, name: &str, text: &[u8]) -> PathBuf {
        self.0.insert(name.into(), text.to_vec());
        name.into()
    }

    /// Reads from the disk if `path` was not added.
    pub(crate) fn read(&self, path: &Path) -> Result<Vec<u8>, LoadError> {
        self.0.get(path).cloned().map_or_else(|| read(path), Ok)
    }
}

impl std::fmt::Debug for MemoryFiles {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.0.keys()).finish()
    }
}

/// Reads all certificates of a file.
pub(crate) fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    parse_certificates(&read(path)?, path)
}

fn parse_certificates(text: &[u8], path: &Path) -> Result<Vec<CertificateDer<'static>>, LoadError> {
    let mut blocks = pem::blocks(text, path);
    blocks.retain(|block| block.label == "CERTIFICATE");
    if blocks.is_empty() {
        return Err(LoadError::NoCertificate(path.to_owned()));
    }
    Ok(blocks.into_iter().map(|block| block.contents.into()).collect())
}

/// Reads a certificate with its chain, and its key.
pub(crate) fn key_pair(
    files: &KeyPairFiles,
    memory: &MemoryFiles,
    provider: &CryptoProvider,
) -> Result<Arc<SingleCertAndKey>, LoadError> {
    let chain = parse_certificates(&memory.read(&files.certificate)?, &files.certificate)?;
    let text = memory.read(&files.key)?;
    let blocks = pem::blocks(&text, &files.key);
    let key = blocks
        .iter()
        .filter(|block| block.label.ends_with("PRIVATE KEY"))
        .find_map(Block::private_key);
    let key = key.ok_or_else(|| {
        if String::from_utf8_lossy(&text).contains("ENCRYPTED") {
            LoadError::EncryptedKey(files.key.clone())
        } else {
            LoadError::NoKey(files.key.clone())
        }
    })?;
    let key = provider.key_provider.load_private_key(key);
    let key = key.map_err(|error| LoadError::InvalidKey { path: files.key.clone(), error })?;
    // Not rustls' own check, which rejects certificates of X.509 version 1.
    let certificate = chain.first().and_then(|der| x509_parser::parse_x509_certificate(der).ok());
    let public_key = certificate.as_ref().map(|(_, certificate)| certificate.public_key().raw);
    if public_key.is_none() || key.public_key().is_some_and(|key| Some(&*key) != public_key) {
        let KeyPairFiles { certificate, key } = files.clone();
        return Err(LoadError::KeyMismatch { certificate, key });
    }
    Ok(Arc::new(CertifiedKey::new(chain, key).into()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failed_reload_is_retried_without_another_change() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let results =
            Mutex::new([Ok(1), Err(LoadError::NoTrustedCa("ca".into())), Ok(2)].into_iter());
        let load = move || results.lock().next().unwrap();
        let value = Reloading::new(vec![file.path().to_owned()], load).unwrap();
        fs::write(&file, "renewed").unwrap();
        assert_eq!([*value.get(), *value.get(), *value.get()], [1, 2, 2]);
    }
}
