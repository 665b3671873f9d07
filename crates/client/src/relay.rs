//! What castd's proxy needs from the client. It is no part of this crate's stable interface.
//!
//! The proxy has thousands of watches and lists at once, whose responses must fit into its memory.

use std::fmt;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use tonic::Status;
use tonic::transport::Channel;

use crate::Client;
use crate::route::Metadata;
pub use crate::stream_links::StreamPermit;

/// A response above this size passes the [`Gate`] before it is read.
pub const UNGATED_BYTES_MAX: usize = 16 << 10;

/// Limits the memory of responses.
pub trait Gate: fmt::Debug + Send + Sync {
    /// Resolves when a response of this size may be read. An error ends its call.
    fn admit(self: Arc<Self>, size_bytes: usize) -> BoxFuture<'static, Result<(), Status>>;

    /// The memory for the flow control windows of all streams to one endpoint.
    fn windows_bytes(&self) -> usize;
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

    /// As [`member_channel`](Self::member_channel), on a connection for watches. The permit must be
    /// kept while the stream is open.
    #[doc(hidden)]
    pub async fn stream_channel(
        &self,
        windows_bytes: usize,
    ) -> Result<(Channel, StreamPermit), Status> {
        self.member_channel().await?;
        let route = self.balancer().current().route(Metadata::default());
        let (route, permit) = route.apart(windows_bytes).await?;
        Ok((route.link.channel.clone(), permit))
    }
}
