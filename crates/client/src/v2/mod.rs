//! A client of etcd's v2 API, which etcd up to 3.5 and castd serve with `--enable-v2`.
//!
//! Its keys and its users are separate from those of the v3 API.

mod messages;
mod transport;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use http::Method;
pub use messages::{ApiError, Node, Response};
use transport::{Request, Transport};
pub use watch::Watcher;

use crate::retry::whole_seconds;
use crate::{ClientBuilder, Result};

impl ClientBuilder {
    /// Returns a client of the v2 API, which connects with its first request. The namespace is a directory.
    /// The client stays with one member, also after [`round_robin`](Self::round_robin).
    ///
    /// # Errors
    /// When a setting is invalid.
    pub fn build_v2(self) -> Result<Client> {
        Ok(Client { transport: Arc::new(Transport::new(&self)?) })
    }
}

/// A client of the v2 API. It fails over as the v3 client does, but a member without a leader does not refuse a
/// v2 write, whose outcome is then unknown. Clones share the connections.
///
/// ```no_run
/// # async fn example() -> castd_client::Result<()> {
/// let client = castd_client::Client::builder(["127.0.0.1:2379"]).build_v2()?;
/// client.set("/greeting", "hello").await?;
/// println!("{:?}", client.get("/greeting").await?.node.value);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    transport: Arc<Transport>,
}

impl Client {
    /// Reads a key or a directory, through the quorum. The nodes of a directory are sorted.
    pub fn get(&self, key: impl AsRef<str>) -> Call {
        self.call(Method::GET, key).with("quorum", true).with("sorted", true)
    }

    /// Writes a key, and creates the directories above it.
    pub fn set(&self, key: impl AsRef<str>, value: impl AsRef<str>) -> Call {
        self.call(Method::PUT, key).with("value", value.as_ref())
    }

    /// Writes a key if it has the value `old`.
    pub fn compare_and_swap(
        &self,
        key: impl AsRef<str>,
        old: impl AsRef<str>,
        new: impl AsRef<str>,
    ) -> Call {
        self.set(key, new).if_value(old)
    }

    /// Adds a key to a directory. The server chooses its name, which is higher than all earlier names.
    pub fn append(&self, directory: impl AsRef<str>, value: impl AsRef<str>) -> Call {
        self.call(Method::POST, directory).with("value", value.as_ref())
    }

    /// Gives a key a new TTL, and does not notify its watchers.
    pub fn refresh(&self, key: impl AsRef<str>, ttl: Duration) -> Call {
        self.call(Method::PUT, key).with("refresh", true).if_exists(true).ttl(ttl)
    }

    /// Deletes a key.
    pub fn delete(&self, key: impl AsRef<str>) -> Call {
        self.call(Method::DELETE, key)
    }

    /// Creates a directory.
    pub fn create_dir(&self, key: impl AsRef<str>) -> Call {
        self.call(Method::PUT, key).with("dir", true).if_exists(false)
    }

    /// Deletes an empty directory, or with [`Call::recursive`] any directory.
    pub fn delete_dir(&self, key: impl AsRef<str>) -> Call {
        self.delete(key).with("dir", true)
    }

    /// Watches a key or a directory, with all keys below it. The watch returns the changes after `index`, which
    /// usually is the [`Response::index`] of a read.
    pub fn watch(&self, key: impl AsRef<str>, index: u64) -> Watcher {
        Watcher::new(Arc::clone(&self.transport), key.as_ref(), index)
    }

    fn call(&self, method: Method, key: impl AsRef<str>) -> Call {
        Call { transport: Arc::clone(&self.transport), request: Request::new(method, key.as_ref()) }
    }
}

/// A request of the v2 API. Await it for the response. A condition that does not hold is an [`ApiError`].
///
/// ```no_run
/// # async fn example(client: castd_client::v2::Client) -> castd_client::Result<()> {
/// let ttl = std::time::Duration::from_secs(30);
/// client.set("/leader", "host-1").if_exists(false).ttl(ttl).await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it is sent when it is awaited"]
pub struct Call {
    transport: Arc<Transport>,
    request: Request,
}

impl Call {
    /// Lets the written key or directory expire after `ttl`, which is rounded up to whole seconds.
    pub fn ttl(self, ttl: Duration) -> Self {
        self.with("ttl", whole_seconds(ttl))
    }

    /// Reads or deletes all keys below a directory.
    pub fn recursive(self) -> Self {
        self.with("recursive", true)
    }

    /// Writes or deletes the key only if it has this value.
    pub fn if_value(self, value: impl AsRef<str>) -> Self {
        self.with("prevValue", value.as_ref())
    }

    /// Writes or deletes the key only if it was last written at this index.
    pub fn if_index(self, index: u64) -> Self {
        self.with("prevIndex", index)
    }

    /// Writes the key only if it exists, or only if it does not exist.
    pub fn if_exists(self, exists: bool) -> Self {
        self.with("prevExist", exists)
    }

    fn with(mut self, name: &'static str, value: impl std::fmt::Display) -> Self {
        self.request.parameters.insert(name, value.to_string());
        self
    }
}

impl IntoFuture for Call {
    type Output = Result<Response>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.transport.send(&self.request).await })
    }
}
