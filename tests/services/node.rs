//! A member in this process, and clients for it.

use std::path::Path;

use bytes::Bytes;
use castd::{Config, Member};
use castd_proto::etcdserverpb::kv_client::KvClient;
use h2::client::SendRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::{Channel, Endpoint};

use super::embedded::single;

/// A member, and a connection to it.
pub struct Node<M = Member> {
    pub member: M,
    address: String,
    pub channel: Channel,
}

/// Starts a cluster of one member, with the threads of a larger machine.
pub async fn start(dir: &Path) -> Node {
    start_with(single(dir, &["--cores=8"])).await
}

pub async fn start_with(config: Config) -> Node {
    let member = Member::start(config).await.unwrap();
    member.ready().await.unwrap();
    let address = member.endpoints()[0].replace("http://", "");
    Node::connect(member, address).await
}

impl Node {
    pub async fn id(&self) -> u64 {
        self.kv().range(super::all_keys()).await.unwrap().into_inner().header.unwrap().member_id
    }

    pub async fn stop(self) {
        self.member.stop().await.unwrap();
    }
}

impl<M> Node<M> {
    pub async fn connect(member: M, address: String) -> Self {
        let endpoint = Endpoint::from_shared(format!("http://{address}")).unwrap();
        Self { member, address, channel: endpoint.connect().await.unwrap() }
    }

    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// A new HTTP/2 connection. Responses are received only as far as the test reads them.
    pub async fn http2(&self) -> SendRequest<Bytes> {
        let stream = tokio::net::TcpStream::connect(&self.address).await.unwrap();
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        client
    }

    /// Sends an HTTP/1 request, such as `GET /health`, and returns the response.
    pub async fn http(&self, request: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(&self.address).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }
}
