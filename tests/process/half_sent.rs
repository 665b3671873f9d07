//! Clients that send only the start of a request.

use bytes::Bytes;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::support::Member;

const REQUESTS: usize = 500;
/// The announced and the sent length of each message.
const MESSAGE_BYTES: usize = 1_500_000;
const SENT_BYTES: usize = 1000;

/// The member's memory, from its metrics.
async fn resident_bytes(address: &str) -> f64 {
    let mut stream = TcpStream::connect(address).await.unwrap();
    let request = "GET /metrics HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut page = String::new();
    stream.read_to_string(&mut page).await.unwrap();
    let value = page.lines().find_map(|line| line.strip_prefix("process_resident_memory_bytes "));
    value.expect("no metric").parse().unwrap()
}

#[tokio::test]
async fn half_sent_requests_need_no_memory_for_missing_bytes() {
    let dir = tempfile::tempdir().unwrap();
    let member = Member::start(&dir.path().join("data"));
    let address = member.url.trim_start_matches("http://");
    let stream = TcpStream::connect(address).await.unwrap();
    let (client, connection) = h2::client::handshake(stream).await.unwrap();
    tokio::spawn(connection);
    let before = resident_bytes(address).await;
    let put = || {
        let request = http::Request::post(format!("{}/etcdserverpb.KV/Put", member.url));
        request.header("content-type", "application/grpc").body(()).unwrap()
    };
    let mut start = vec![0];
    start.extend((MESSAGE_BYTES as u32).to_be_bytes());
    start.resize(SENT_BYTES, 0);
    let start = Bytes::from(start);
    let mut half_sent = Vec::new();
    for _ in 0..REQUESTS {
        let mut client = client.clone().ready().await.unwrap();
        let (response, mut body) = client.send_request(put(), false).unwrap();
        body.send_data(start.clone(), false).unwrap();
        half_sent.push((response, body));
    }
    // The response to a complete request shows that the previous ones have arrived.
    let (response, mut body) = client.ready().await.unwrap().send_request(put(), false).unwrap();
    body.send_data(Bytes::from_static(&[0; 5]), true).unwrap();
    response.await.unwrap();
    let used = resident_bytes(address).await - before;
    assert!(used < (REQUESTS * MESSAGE_BYTES / 4) as f64, "{used} bytes");
}
