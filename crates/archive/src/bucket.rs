//! The place of an archive: a directory, or a prefix in an S3 bucket.

use std::fs::File;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use crate::format::{Chunk, Decoder, HEADER_BYTES, Trailer};
use crate::name::{Name, Object};
use crate::{Chain, ChainId, Damage, Error, Key, Timestamp, s3};

/// The size of one request. S3 needs at least 5 MiB in each part of an upload.
const PIECE_BYTES: u64 = 5 << 20;
/// S3's limit for one upload.
const PARTS_MAX: u64 = 10_000;
/// The limits on segments that are downloaded ahead of their reader. They stay compressed until they are read.
const DOWNLOAD_BYTES_MAX: u32 = 16 << 20;
const DOWNLOADS_MAX: usize = 64;
/// How long a reader waits for the bucket.
const OUTAGE_MAX: Duration = Duration::from_secs(45);
const OUTAGE_PAUSE: Duration = Duration::from_secs(1);

/// The objects of an archive. Clones share their connections.
#[derive(Clone)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    pub(crate) key: Option<Key>,
    /// If set, reads wait for a bucket that is down.
    report_outage: Option<fn(&Error)>,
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
            "s3" if is_bucket_name => Arc::new(s3::open(host, may_ask_cloud)?),
            _ => return Err(invalid()),
        };
        Ok(Self {
            store,
            prefix: Path::from_url_path(path.trim_matches('/')).map_err(|_| invalid())?,
            key,
            report_outage: None,
        })
    }

    /// Lets reads outlast an outage of 45 s. `report` gets the error of each attempt that is repeated.
    #[must_use]
    pub fn with_patience(self, report: fn(&Error)) -> Self {
        Self { report_outage: Some(report), ..self }
    }

    /// Reads the header of an object. `None` if the archive has no intact object.
    pub(crate) async fn are_encrypted(&self, chains: &[Chain]) -> Result<Option<bool>, Error> {
        let objects = chains.iter().flat_map(Chain::objects).rev();
        for Object { name, .. } in objects.filter(|it| it.size_bytes >= HEADER_BYTES as u64) {
            let header = self.fetch(&name, 0..HEADER_BYTES as u64).await;
            match header
                .and_then(|header| Decoder::new(name.to_string(), self.key.as_ref(), &header))
            {
                Ok(_) => return Ok(Some(self.key.is_some())),
                Err(Error::NotEncrypted(_)) => return Ok(Some(false)),
                Err(Error::KeyNeeded) => return Ok(Some(true)),
                Err(Error::Damaged { .. }) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    async fn through_outage<T>(
        &self,
        read: impl AsyncFn() -> object_store::Result<T>,
    ) -> object_store::Result<T> {
        let mut first_failure: Option<Instant> = None;
        loop {
            let is_last = first_failure.is_some_and(|at| at.elapsed() > OUTAGE_MAX);
            match (read().await, self.report_outage) {
                (Err(error), Some(report)) if !is_last && s3::is_outage(&error) => {
                    report(&error.into())
                }
                (result, _) => return result,
            }
            first_failure.get_or_insert_with(Instant::now);
            sleep(OUTAGE_PAUSE).await;
        }
    }

    fn directory(&self, chain: ChainId) -> Path {
        self.prefix.clone().join(chain.to_string())
    }

    fn path(&self, name: &Name) -> Path {
        self.directory(name.chain).join(name.file())
    }

    pub(crate) async fn chain_ids(&self) -> Result<Vec<ChainId>, Error> {
        let listing =
            self.through_outage(async || self.store.list_with_delimiter(Some(&self.prefix)).await);
        Ok(listing
            .await?
            .common_prefixes
            .iter()
            .filter_map(|it| ChainId::parse(it.filename()?))
            .collect())
    }

    /// All chains, the most recently written one last.
    pub(crate) async fn chains(&self) -> Result<Vec<Chain>, Error> {
        let mut chains = Vec::new();
        for id in self.chain_ids().await? {
            chains.extend(self.chain(id).await?);
        }
        Ok(Chain::sorted(chains, Timestamp::now()))
    }

    /// `None` if the chain has no object.
    pub(crate) async fn chain(&self, id: ChainId) -> Result<Option<Chain>, Error> {
        let list = || self.through_outage(async || self.list(id).await);
        let mut listed = Chain::new(list().await?);
        let mut gaps = Vec::new();
        // A listing is not atomic. It can have a new segment but not the one before, or an expired base but not its
        // segments. A real gap is in the next listing too.
        while let Some(chain) =
            listed.take_if(|chain| chain.gaps().iter().any(|gap| !gaps.contains(gap)))
        {
            gaps = chain.gaps();
            let mut objects = list().await?;
            objects.retain(|object| object.name.to <= chain.end);
            listed = Chain::new(objects);
        }
        Ok(listed)
    }

    async fn list(&self, id: ChainId) -> object_store::Result<Vec<Object>> {
        let mut listing = self.store.list(Some(&self.directory(id)));
        let mut objects = Vec::new();
        while let Some(found) = listing.try_next().await? {
            let name = found.location.filename().and_then(|file| Name::parse(id, file));
            let name = name.filter(|name| self.path(name) == found.location);
            objects.extend(name.map(|name| Object { name, size_bytes: found.size }));
        }
        Ok(objects)
    }

    async fn fetch(&self, name: &Name, range: Range<u64>) -> Result<Bytes, Error> {
        let path = self.path(name);
        match self.through_outage(async || self.store.get_range(&path, range.clone()).await).await {
            Err(object_store::Error::NotFound { .. }) => Err(Damage::Missing.of(name)),
            result => Ok(result?),
        }
    }

    fn pieces(
        &self,
        Object { name, size_bytes }: Object,
    ) -> impl Stream<Item = Result<Bytes, Error>> + Unpin {
        let fetch = move |start: u64| async move {
            self.fetch(&name, start..size_bytes.min(start + PIECE_BYTES)).await
        };
        stream::iter((0..size_bytes).step_by(PIECE_BYTES as usize)).map(fetch).buffered(2)
    }

    /// Downloads many objects at a time. Yields the name and the pieces of each object, in order.
    pub(crate) fn download(
        &self,
        objects: Vec<Object>,
    ) -> impl Stream<Item = (Name, Vec<Result<Bytes, Error>>)> + Unpin {
        let budget = Arc::new(Semaphore::new(DOWNLOAD_BYTES_MAX as usize));
        // One object at a time waits for the budget, so that no later object takes the room of an earlier one.
        let admitted = stream::iter(objects).then(move |object| {
            let size_bytes = object.size_bytes.min(DOWNLOAD_BYTES_MAX.into()) as u32;
            let room = Arc::clone(&budget).acquire_many_owned(size_bytes);
            async move { (object, room.await) }
        });
        let downloads = admitted.map(move |(object, room)| async move {
            let pieces = self.pieces(object).map_ok(Ok).try_collect().await;
            (object.name, pieces.unwrap_or_else(|error| vec![Err(error)]), room)
        });
        Box::pin(downloads.buffered(DOWNLOADS_MAX).map(|(name, pieces, _room)| (name, pieces)))
    }

    /// Calls `visit` with each chunk and the number of bytes read so far. After an error, the chunks are void.
    pub(crate) async fn read(
        &self,
        object: Object,
        visit: impl FnMut(Chunk, u64) -> Result<(), Error>,
    ) -> Result<Trailer, Error> {
        self.decode(&object.name, self.pieces(object), visit).await
    }

    /// As [`Self::read`], from the pieces of an object.
    pub(crate) async fn decode(
        &self,
        name: &Name,
        mut pieces: impl Stream<Item = Result<Bytes, Error>> + Unpin,
        mut visit: impl FnMut(Chunk, u64) -> Result<(), Error>,
    ) -> Result<Trailer, Error> {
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
        let path = self.path(name);
        let size_bytes = content.size_bytes()?;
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
