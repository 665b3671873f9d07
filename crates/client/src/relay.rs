//! What castd's proxy needs from the client. It is no part of this crate's stable interface.
//!
//! The proxy has thousands of watches and lists at once, whose responses must fit into its memory.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tonic::Status;
use tonic::transport::Channel;

use crate::Client;
pub use crate::codec::SmallCodec;
use crate::route::Metadata;
use crate::stream_links::Purpose;
pub use crate::stream_links::StreamPermit;

/// A response above this size passes the [`Gate`] before it is read.
pub const UNGATED_BYTES_MAX: usize = 16 << 10;

/// The flow control window of an ordinary call, and the largest window of a watch.
pub const WINDOW_BYTES_MAX: usize = 2 << 20;

/// Limits the memory of responses.
pub trait Gate: fmt::Debug + Send + Sync {
    /// Resolves when a response of this size may be read. An error ends its call. After
    /// `Unavailable`, a watch is opened again at the first event of that response.
    fn admit(self: Arc<Self>, size_bytes: usize) -> BoxFuture<'static, Result<(), Status>>;

    /// The memory for the flow control windows of all streams to one endpoint.
    fn windows_bytes(&self) -> usize;

    /// Whether responses may stay unread for long, so that their stream needs a small window.
    fn needs_small_window(&self) -> bool;

    /// Checks an admitted response before it is decoded. An error ends its call.
    fn check(&self, message: &[u8]) -> Result<(), Status>;
}

/// The windows of the one connection whose watches are read at once. Its idle watches take no memory,
/// so each watch can have a large window.
#[derive(Clone, Copy, Debug)]
pub struct SharedWindow {
    pub(crate) connection_bytes: usize,
    pub(crate) stream_bytes: usize,
}

impl SharedWindow {
    /// `windows_bytes` is that of the [`Gate`].
    pub fn new(windows_bytes: usize) -> Self {
        let connection_bytes = (windows_bytes / 2).max(1 << 20);
        Self { connection_bytes, stream_bytes: (connection_bytes / 16).min(WINDOW_BYTES_MAX) }
    }

    /// How many of its watches may wait at their gates. More could fill the connection's window, and
    /// the admitted responses would never arrive.
    pub fn waiting_max(self) -> usize {
        self.connection_bytes / self.stream_bytes * 3 / 4
    }
}

impl Client {
    /// A client whose responses pass `gate`. Its watches do not use the connection of the calls, and
    /// leave a member without a leader if another member has one.
    #[doc(hidden)]
    #[must_use]
    pub fn with_gate(mut self, gate: Arc<dyn Gate>) -> Self {
        self.gate = Some(gate);
        self
    }

    /// As [`member_channel`](Self::member_channel), on a connection with small windows. The permit must be
    /// kept while the stream is open.
    #[doc(hidden)]
    pub async fn stream_channel(
        &self,
        windows_bytes: usize,
    ) -> Result<(Channel, StreamPermit), Status> {
        self.member_channel().await?;
        let route = self.balancer().current().route(Metadata::default());
        let (route, permit) = route.apart(Purpose::Call, windows_bytes).await?;
        Ok((route.link.channel.clone(), permit))
    }
}
