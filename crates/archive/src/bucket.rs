//! The place of an archive: a directory, or a prefix in an S3 bucket.

use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, TryStreamExt, stream};
use object_store::aws::AmazonS3Builder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, RetryConfig};

use crate::format::{Chunk, Decoder, Trailer};
use crate::name::{Name, Object};
use crate::{Chain, ChainId, Damage, Error, Key};

/// The size of one request. S3 needs at least 5 MiB in each part of an upload.
const PIECE_BYTES: u64 = 5 << 20;
/// S3's limit for one upload.
const PARTS_MAX: u64 = 10_000;
const RETRIES_MAX: usize = 3;
const RETRY_TIMEOUT: Duration = Duration::from_secs(45);

/// The objects of an archive. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    pub(crate) key: Option<Key>,
}

impl Bucket {
    /// S3 is configured by the `AWS_` variables. The cloud's metadata service is asked for credentials only
    /// with `may_ask_cloud`. New files get the permissions of the process's umask.
    ///
    /// # Errors
    /// When the URL or a variable is invalid.
    pub fn open(url: &str, key: Option<Key>, may_ask_cloud: bool) -> Result<Self, Error> {
        let invalid = || Error::InvalidUrl(url.to_owned());
        let (scheme, rest) =
            url.split_once("://").filter(|_| !url.contains(['?', '#'])).ok_or_else(invalid)?;
        let (host, path) = rest.split_once('/').unwrap_or((rest, ""));
        let is_bucket_name = !host.is_empty()
            && host.chars().all(|it| it.is_ascii_alphanumeric() || "-._".contains(it));
        let store: Arc<dyn ObjectStore> = match scheme {
            "file" if host.is_empty() && !path.is_empty() => {
                Arc::new(LocalFileSystem::new().with_fsync(true))
            }
            "s3" if is_bucket_name => {
                if !may_ask_cloud && std::env::var("AWS_ACCESS_KEY_ID").is_err() {
                    return Err(Error::NoCredentials);
                }
                let retry = RetryConfig {
                    max_retries: RETRIES_MAX,
                    retry_timeout: RETRY_TIMEOUT,
                    ..RetryConfig::default()
                };
                let builder = AmazonS3Builder::from_env().with_bucket_name(host).with_retry(retry);
                // Applies only to an endpoint that the user has named with `http://`.
                Arc::new(builder.with_allow_http(true).build()?)
            }
            _ => return Err(invalid()),
        };
        Ok(Self {
            store,
            prefix: Path::from_url_path(path.trim_matches('/')).map_err(|_| invalid())?,
            key,
        })
    }

    fn directory(&self, chain: ChainId) -> Path {
        self.prefix.clone().join(chain.to_string())
    }

    fn path(&self, name: &Name) -> Path {
        self.directory(name.chain).join(name.file())
    }

    /// All chains, the most recently written one last.
    pub(crate) async fn chains(&self) -> Result<Vec<Chain>, Error> {
        let mut chains = Vec::new();
        for directory in self.store.list_with_delimiter(Some(&self.prefix)).await?.common_prefixes {
            if let Some(id) = directory.filename().and_then(ChainId::parse) {
                chains.extend(self.chain(id).await?);
            }
        }
        chains.sort_by_key(|chain| chain.end.time);
        Ok(chains)
    }

    /// `None` if the chain has no object.
    pub(crate) async fn chain(&self, id: ChainId) -> Result<Option<Chain>, Error> {
        let mut objects = self.list(id).await?;
        // A listing is not atomic: it can have a new segment, but not the one before.
        if let Some(chain) = Chain::new(objects.clone()).filter(|chain| !chain.gaps().is_empty()) {
            objects = self.list(id).await?;
            objects.retain(|object| object.name.to <= chain.end);
        }
        Ok(Chain::new(objects))
    }

    async fn list(&self, id: ChainId) -> Result<Vec<Object>, Error> {
        let (mut listing, mut objects) = (self.store.list(Some(&self.directory(id))), Vec::new());
        while let Some(found) = listing.try_next().await? {
            let name = found.location.filename().and_then(|file| Name::parse(id, file));
            let name = name.filter(|name| self.path(name) == found.location);
            objects.extend(name.map(|name| Object { name, size_bytes: found.size }));
        }
        Ok(objects)
    }

    /// Calls `visit` with each chunk and the number of bytes read so far. After an error, the chunks are void.
    pub(crate) async fn read(
        &self,
        Object { name, size_bytes }: Object,
        mut visit: impl FnMut(Chunk, u64) -> Result<(), Error>,
    ) -> Result<Trailer, Error> {
        let path = self.path(&name);
        let fetch = async |start: u64| match self
            .store
            .get_range(&path, start..size_bytes.min(start + PIECE_BYTES))
            .await
        {
            Err(object_store::Error::NotFound { .. }) => Err(Damage::Missing.of(&name)),
            result => Ok(result?),
        };
        let mut pieces =
            stream::iter((0..size_bytes).step_by(PIECE_BYTES as usize)).map(&fetch).buffered(2);
        let first = pieces.try_next().await?.unwrap_or_default();
        let mut decoder = Decoder::new(name.to_string(), self.key.as_ref(), &first)?;
        let mut read_bytes = first.len() as u64;
        loop {
            while let Some(chunk) = decoder.next_chunk()? {
                visit(chunk, read_bytes)?;
                tokio::task::yield_now().await;
            }
            let Some(piece) = pieces.try_next().await? else { return decoder.finish() };
            read_bytes += piece.len() as u64;
            decoder.push(&piece);
        }
    }

    /// Whether the object is still there, with its size.
    pub(crate) async fn has(&self, object: Object) -> Result<bool, Error> {
        match self.store.head(&self.path(&object.name)).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            found => Ok(found?.size == object.size_bytes),
        }
    }

    /// Reads an object only to check it.
    pub(crate) async fn check(&self, object: Object) -> Result<Trailer, Error> {
        self.read(object, |_, _| Ok(())).await
    }

    pub(crate) async fn put(&self, name: &Name, content: &impl Content) -> Result<(), Error> {
        let (path, size_bytes) = (self.path(name), content.size_bytes()?);
        if size_bytes <= PIECE_BYTES {
            self.store.put(&path, content.piece(0, size_bytes)?.into()).await?;
            return Ok(());
        }
        let mut upload = self.store.put_multipart(&path).await?;
        let result = put_parts(&mut *upload, content).await;
        if result.is_err() {
            // The first error names the cause.
            let _ = upload.abort().await;
        }
        result
    }

    pub(crate) async fn delete(&self, objects: &[Object]) -> Result<(), Error> {
        let paths: Vec<Path> = objects.iter().map(|object| self.path(&object.name)).collect();
        let mut results = self.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(result) = results.next().await {
            match result {
                // Another archiver may have deleted the object already.
                Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(())
    }
}

async fn put_parts(upload: &mut dyn MultipartUpload, content: &impl Content) -> Result<(), Error> {
    let size_bytes = content.size_bytes()?;
    let part_bytes = PIECE_BYTES.max(size_bytes.div_ceil(PARTS_MAX));
    for start in (0..size_bytes).step_by(part_bytes as usize) {
        upload.put_part(content.piece(start, size_bytes.min(start + part_bytes))?.into()).await?;
    }
    upload.complete().await?;
    Ok(())
}

/// An encoded object: a segment in memory, or a base in a temporary file.
pub(crate) trait Content {
    fn size_bytes(&self) -> Result<u64, Error>;
    fn piece(&self, start: u64, end: u64) -> Result<Bytes, Error>;
}

impl Content for Bytes {
    fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.len() as u64)
    }

    fn piece(&self, start: u64, end: u64) -> Result<Bytes, Error> {
        Ok(self.slice(start as usize..end as usize))
    }
}

impl Content for File {
    fn size_bytes(&self) -> Result<u64, Error> {
        Ok(self.metadata().map_err(Error::temporary)?.len())
    }

    fn piece(&self, start: u64, end: u64) -> Result<Bytes, Error> {
        let mut bytes = vec![0; (end - start) as usize];
        self.read_exact_at(&mut bytes, start).map_err(Error::temporary)?;
        Ok(bytes.into())
    }
}
