//! Finds the key of an archive.
//!
//! `ETCDCTL_KEY_FILE` names that key too, but etcdctl's v2 commands read their TLS key from the same variable. A TLS
//! key is replaced at each renewal, so it must never become the key of a new archive.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use castd_archive::{Bucket, Error, Key};
use castd_common::cli::Failure;
use castd_common::errln;

use super::args::Access;

const OLD_VARIABLE: &str = "ETCDCTL_KEY_FILE";
/// Tools may put a description of the key before its PEM block.
const SEARCHED_BYTES: u64 = 1 << 20;

impl Access {
    /// Gives the bucket its key, if there is one. `may_create` is set for a command that can begin an archive.
    pub(super) async fn unlock(&self, bucket: Bucket, may_create: bool) -> Result<Bucket, Failure> {
        if let Some(path) = &self.key_file {
            return Ok(bucket.with_key(Key::read(path)?));
        }
        let old = std::env::var_os(OLD_VARIABLE).filter(|path| !path.is_empty());
        let Some(path) = old.map(PathBuf::from) else { return Ok(bucket) };
        let read = || {
            Key::read(&path).map_err(|error: Error| {
                Failure::new(
                    1,
                    format!(
                        "{error}\nHint: unset {OLD_VARIABLE} if it does not name the archive's key"
                    ),
                )
            })
        };
        if !is_pem(&path) {
            return Ok(bucket.with_key(read()?));
        }
        let finding =
            format!("{OLD_VARIABLE} names {path:?}, a PEM file that is probably etcdctl's TLS key");
        match bucket.is_encrypted().await? {
            Some(true) => {
                errln!(
                    "Warning: {finding}. It is used as the key of this encrypted archive. If it is the right key, copy \
                     it before it is renewed, and name the copy in ETCDCTL_ARCHIVE_KEY_FILE."
                );
                Ok(bucket.with_key(read()?))
            }
            None if may_create => Err(Failure::new(
                1,
                format!(
                    "{finding}. An archive that is encrypted with it is lost when the key is renewed.\nHint: name a key \
                 of its own in ETCDCTL_ARCHIVE_KEY_FILE, or unset {OLD_VARIABLE} for an archive without encryption"
                ),
            )),
            _ => Ok(bucket),
        }
    }
}

/// A pipe is not searched, because it can be read only once.
fn is_pem(path: &Path) -> bool {
    let mut bytes = Vec::new();
    path.metadata().is_ok_and(|it| it.is_file())
        && File::open(path)
            .and_then(|file| file.take(SEARCHED_BYTES).read_to_end(&mut bytes))
            .is_ok()
        && String::from_utf8_lossy(&bytes).contains("-----BEGIN ")
}
