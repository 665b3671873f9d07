use std::convert::Infallible;
use std::time::Duration;

use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream};

use super::super::read_filter::FilteredSocket;
use super::*;

const END_STREAM: u8 = 0x01;
const END_HEADERS: u8 = 0x04;
const DATA: u8 = 0;
const SETTINGS: u8 = 4;

/// `:authority` values that h2 refuses, in the HPACK encoding that etcd's Go clients send.
const INVALID: [&[u8]; 4] = [
    // Decodes to `http://127.0.0.1:2379`.
    b"\x8f\x9d\x29\xae\xe3\x0c\x04\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f",
    // Decodes to `https://127.0.0.1:2379`.
    b"\x90\x9d\x29\xad\x17\x18\x60\x22\x75\x70\x2e\x05\xc3\x70\x4c\xba\xff",
    // Decodes to `#initially=[127.0.0.1:2379;127.0.0.1:22379]`.
    b"\xa2\xff\xa3\x54\x64\x98\x74\x51\xea\x0f\xfd\x84\x4e\xae\x05\xc0\xb8\x6e\x09\x97\x5f\xfb\x08\
      \x9d\x5c\x0b\x81\x70\xdc\x10\x99\x75\xff\xfe\x7f",
    // Decodes to `unix:/some/socket`.
    b"\x8c\xb6\xa3\x79\xb8\xc2\x0f\x49\x58\x41\xc9\xd4\xa9",
];
/// The valid authority `127.0.0.1:2379`, in HPACK encoding.
const VALID: &[u8] = b"\x8a\x08\x9d\x5c\x0b\x81\x70\xdc\x13\x2e\xbf";

const PATH: &str = "/etcdserverpb.Maintenance/Status";

/// The header block of an etcd client's first request for [`PATH`], with this `:authority`.
fn first_block(authority: &[u8]) -> Vec<u8> {
    let path = b"\x45\x97\x60\xa9\x24\x88\x2d\x9d\xcb\x65\x71\xaf\xa0\x66\xa9\x25\xa8\x75\x10\xac\
                 \x6e\x48\xd3\x6a\x3f";
    // The headers `content-type: application/grpc`, `user-agent: grpc-go/1.26.0` and
    // `te: trailers`, in HPACK encoding.
    let others = b"\x5f\x8b\x1d\x75\xd0\x62\x0d\x26\x3d\x4c\x4d\x65\x64\
                   \x7a\x8a\x9a\xca\xc8\xb4\xc7\x60\x2b\x89\xc5\xc1\
                   \x40\x02te\x86\x4d\x83\x35\x05\xb1\x1f";
    [&b"\x83\x86"[..], path, b"\x41", authority, others].concat()
}

/// The header block of a connection's second request. It repeats the fields of the first request by
/// their HPACK table indexes.
const SECOND_BLOCK: &[u8] = b"\x83\x86\xc2\xc1\xc0\xbf\xbe";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// The bytes that a client sends on a connection with two requests, both with this `:authority`.
fn connection(authority: &[u8]) -> Vec<u8> {
    [
        PREFACE,
        &frame(SETTINGS, 0, 0, &[]),
        &frame(HEADERS, END_HEADERS, 1, &first_block(authority)),
        &frame(DATA, END_STREAM, 1, b"\0\0\0\0\0"),
        &frame(HEADERS, END_HEADERS | END_STREAM, 3, SECOND_BLOCK),
    ]
    .concat()
}

/// Passes the input through an [`AuthorityFilter`], one piece at a time, and returns the bytes that
/// h2 would read.
fn filtered<'a>(pieces: impl IntoIterator<Item = &'a [u8]>) -> Vec<u8> {
    let mut filter = AuthorityFilter::new();
    let mut output = Vec::new();
    for piece in pieces {
        filter.buffer.extend_from_slice(piece);
        filter.check();
        output.extend(filter.buffer.drain(..filter.checked));
        filter.checked = 0;
    }
    output.extend(filter.buffer);
    output
}

/// Starts an HTTP/2 server behind the filter, and returns the client's end of the connection. The
/// server answers each request with the request's path.
fn serve() -> DuplexStream {
    let (server, client) = tokio::io::duplex(64 << 10);
    tokio::spawn(async move {
        let service = service_fn(|request: Request<Incoming>| async move {
            let path = request.uri().path().to_owned();
            request.into_body().collect().await.unwrap();
            Ok::<_, Infallible>(Response::new(Full::<bytes::Bytes>::from(path)))
        });
        let io = TokioIo::new(FilteredSocket::new(server, AuthorityFilter::new()));
        let _ = auto::Builder::new(TokioExecutor::new()).serve_connection(io, service).await;
    });
    client
}

#[tokio::test]
async fn clients_with_invalid_authority_are_served() {
    for authority in INVALID {
        let mut client = serve();
        client.write_all(&connection(authority)).await.unwrap();
        let mut received = Vec::new();
        let responses = async {
            while received.windows(PATH.len()).filter(|part| *part == PATH.as_bytes()).count() < 2 {
                assert_ne!(client.read_buf(&mut received).await.unwrap(), 0, "closed");
            }
        };
        let result = tokio::time::timeout(Duration::from_secs(60), responses).await;
        result.unwrap_or_else(|_| panic!("no response: {}", authority.escape_ascii()));
    }
}

#[tokio::test]
async fn h2_client_is_served() {
    let (mut client, connection) = h2::client::handshake(serve()).await.unwrap();
    tokio::spawn(connection);
    for bytes in [0, 1, 40_000] {
        let request = Request::post("http://127.0.0.1:2379/some/path").body(()).unwrap();
        let (response, mut body) = client.send_request(request, false).unwrap();
        body.send_data(vec![0; bytes].into(), true).unwrap();
        let data = response.await.unwrap().into_body().data().await.unwrap().unwrap();
        assert_eq!(data, "/some/path");
    }
}

#[test]
fn replacement_is_valid_and_has_same_length() {
    // In this block, the name `:authority` is a string instead of a table index, and the value is
    // so long that its length takes three bytes.
    let long = [&b"\x82\x40\x0a:authority\x7f\xb4\x01http://"[..], &[b'a'; 300]].concat();
    for block in INVALID.map(first_block).into_iter().chain([long]) {
        let replaced = replace_authority(&frame(HEADERS, END_HEADERS, 1, &block)).unwrap();
        let new_block = &replaced[FRAME_HEAD_BYTES..];
        assert_eq!(replaced, frame(HEADERS, END_HEADERS, 1, new_block));
        let (_, old) = find_authority(&block).unwrap();
        let (_, new) = find_authority(new_block).unwrap();
        assert_eq!(new.len(), old.len());
        assert!(Authority::try_from(&new[..]).is_ok());

        let with_priority = |block: &[u8]| {
            frame(HEADERS, END_HEADERS | PRIORITY, 1, &[&[0; 5][..], block].concat())
        };
        assert_eq!(replace_authority(&with_priority(&block)), Some(with_priority(new_block)));
    }
}

#[test]
fn connection_with_valid_authority_is_unchanged() {
    let http1 = b"GET / HTTP/1.1\r\nhost: a\r\n\r\n".to_vec();
    let too_long = [PREFACE, &frame(HEADERS, 0, 1, &[0; PAYLOAD_BYTES_MAX + 1])].concat();
    for bytes in [connection(VALID), http1, too_long] {
        assert_eq!(filtered([&bytes[..]]), bytes);
    }
}

#[tokio::test]
async fn filter_is_removed_after_valid_authority() {
    let (server, mut client) = tokio::io::duplex(1 << 10);
    let mut socket = FilteredSocket::new(server, AuthorityFilter::new());
    let bytes = connection(VALID);
    client.write_all(&bytes).await.unwrap();
    let mut read = vec![0; bytes.len()];
    socket.read_exact(&mut read).await.unwrap();
    assert_eq!(read, bytes);
    assert!(socket.filter.is_none());
    client.write_all(b"more").await.unwrap();
    drop(client);
    let mut rest = Vec::new();
    socket.read_to_end(&mut rest).await.unwrap();
    assert_eq!(rest, b"more");
}

#[test]
fn strings_are_decoded() {
    // The example from RFC 7541, appendix C.4.1.
    let coded = b"\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff";
    assert_eq!(decode_huffman(coded).unwrap(), b"www.example.com");
    let mut valid = VALID;
    assert_eq!(read_string(&mut valid).unwrap(), b"127.0.0.1:2379");
}

/// Generates the input of a connection: a valid start, a mix of valid and random frames, and random
/// bytes at the end.
fn any_connection() -> impl Strategy<Value = Vec<u8>> {
    let payload = prop_oneof![
        prop::collection::vec(any::<u8>(), 0..40),
        Just(first_block(INVALID[0])),
        Just(first_block(VALID)),
        Just(SECOND_BLOCK.to_vec()),
    ];
    let kind = prop_oneof![Just(HEADERS), Just(DATA), any::<u8>()];
    let any_frame = (kind, any::<u8>(), 0..4_u32, payload)
        .prop_map(|(kind, flags, stream, payload)| frame(kind, flags, stream, &payload));
    let frames = prop::collection::vec(any_frame, 0..8);
    let start = prop_oneof![Just(PREFACE.to_vec()), Just(connection(INVALID[0]))];
    let end = prop::collection::vec(any::<u8>(), 0..60);
    (start, frames, end).prop_map(|(start, frames, end)| [start, frames.concat(), end].concat())
}

proptest! {
    #[test]
    fn output_does_not_depend_on_pieces(
        bytes in prop_oneof![any_connection(), prop::collection::vec(any::<u8>(), 0..200)],
        size in 1..50_usize,
    ) {
        prop_assert_eq!(filtered([&bytes[..]]), filtered(bytes.chunks(size)));
    }
}
