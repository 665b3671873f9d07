//! The items of release 0.3.0 keep their signatures and their auto traits.

use std::sync::Arc;
use std::time::Duration;

use castd_client::proto::castdpb::Parcel;
use castd_client::proto::etcdserverpb::{
    PutRequest, RangeRequest, SnapshotRequest, WatchCreateRequest,
};
use castd_client::tls::{Connector, TlsOptions, connect_tcp};
use castd_client::{
    Client, ClientOptions, ConnectError, Credentials, KeepAlive, Namespace, Rpc, Watcher,
    connect_error, is_connection_lost, prefix_end, srv,
};
use tonic::Code;

fn is_shareable<T: Send + Sync + Unpin + std::fmt::Debug>() {}

fn sendable<F: Future + Send>(future: F) -> F {
    future
}

/// A request that a program has defined itself.
#[derive(Clone, prost::Message)]
struct Own {}

impl Rpc for Own {
    type Response = Self;
    const PATH: &'static str = "/own.Service/Method";
    const IS_READ: bool = true;
}

#[tokio::test]
async fn released_calls_report_an_unreachable_endpoint() {
    is_shareable::<(Client, Watcher, KeepAlive, ConnectError, Namespace, Parcel, srv::Target)>();
    // Bound, so that no other test gets the port, and not listening.
    let socket = tokio::net::TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    let address = socket.local_addr().unwrap().to_string();
    assert!(connect_tcp(&address).await.is_err());

    let tls = TlsOptions { skip_server_verification: true, ..TlsOptions::default() };
    for count in [1, 2] {
        let client = Client::new(ClientOptions {
            endpoints: vec![address.clone(); count],
            tls: Some(Arc::new(Connector::new(&tls).unwrap())),
            credentials: Some(Credentials::new("ann", "secret")),
            token: None,
            connect_timeout: Duration::ZERO,
            keepalive_interval: Duration::ZERO,
            keepalive_timeout: Duration::ZERO,
            keepalive_while_idle: false,
            max_request_bytes: usize::MAX,
            max_response_bytes: usize::MAX,
        })
        .unwrap();
        let anonymous = client.with_token(None).require_leader();
        let range = RangeRequest { range_end: prefix_end(b"a"), ..RangeRequest::default() };
        let errors = [
            sendable(client.call(PutRequest::default())).await.unwrap_err(),
            sendable(client.authenticated(())).await.unwrap_err(),
            sendable(client.sync_endpoints()).await.unwrap_err(),
            sendable(anonymous.call(range)).await.unwrap_err(),
            sendable(anonymous.call(Own {})).await.unwrap_err(),
            sendable(anonymous.stream(SnapshotRequest {})).await.unwrap_err(),
            sendable(anonymous.keep_alive(1).next()).await.unwrap_err(),
            sendable(anonymous.keep_alive_many(&[1])).await.unwrap_err(),
        ];
        for status in errors {
            assert_eq!(status.code(), Code::Unavailable);
            assert!(is_connection_lost(&status));
            let reason = connect_error(&status).unwrap().to_string();
            assert!(reason.starts_with(&format!("cannot connect to {address}: ")), "{reason}");
            assert_eq!(status.message(), reason);
        }
        assert!(!client.watch(WatchCreateRequest::default()).is_connected());
    }
}
