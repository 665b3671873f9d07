use std::time::Duration;

use castd_actors::mvcc::MvccMetrics;
use castd_proto::etcdserverpb::WatchResponse;
use futures_util::{FutureExt, poll, stream};
use http_body_util::BodyExt;
use prometheus::Registry;
use tokio::sync::oneshot;
use tonic::Code;

use super::*;
use crate::diagnostics::{Diagnostics, Settings};
use crate::metrics::Metrics;
use crate::services::Responses;

/// Bytes that gRPC puts before each message: a compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// A `FramedBody` under test, with its metrics registry and a sender that interrupts the body.
struct Fixture {
    body: FramedBody<Responses<Chunk>>,
    registry: Registry,
    interrupt: Option<oneshot::Sender<Error>>,
}

impl Fixture {
    fn new(chunks: impl Stream<Item = Result<Chunk, ServiceError>> + Send + 'static) -> Self {
        let registry = Registry::new();
        let metrics = Arc::new(Metrics::new(&registry, false).unwrap());
        let settings =
            Settings { slow_request: Duration::MAX, slow_apply: Duration::MAX, traces: None };
        let counters = MvccMetrics::new(&registry).unwrap().counters;
        let observer = Diagnostics::new(settings, metrics, counters).add_thread();
        let recorder = CallRecorder::start(&observer, Method::Watch, &HeaderMap::new());
        let (sender, interrupted) = oneshot::channel();
        let interruption = Box::pin(async {
            match interrupted.await {
                Ok(error) => error,
                Err(_) => std::future::pending().await,
            }
        });
        let body = FramedBody::new(chunks.boxed(), interruption, recorder);
        Self { body, registry, interrupt: Some(sender) }
    }

    async fn data(&mut self) -> Bytes {
        self.body.frame().await.unwrap().unwrap().into_data().unwrap()
    }

    async fn trailers(&mut self) -> HeaderMap {
        let trailers = self.body.frame().await.unwrap().unwrap().into_trailers().unwrap();
        assert!(http_body::Body::is_end_stream(&self.body));
        assert!(self.body.frame().await.is_none(), "nothing comes after the trailers");
        trailers
    }
}

/// Sums the counters of the metric `name`. If `code` is given, sums only the counters with that
/// status code.
fn sum(registry: &Registry, name: &str, code: Option<&str>) -> u64 {
    let families = registry.gather();
    let family = families.iter().find(|family| family.name() == name).expect("registered");
    let counts = family.get_metric().iter().filter(|metric| {
        code.is_none_or(|code| metric.get_label().iter().any(|label| label.value() == code))
    });
    counts.map(|metric| metric.get_counter().get_value() as u64).sum()
}

/// Returns two counts from the metrics: the calls that ended with `code`, and the calls that ended
/// with any code.
fn ended_calls(registry: &Registry, code: &str) -> (u64, u64) {
    let name = "grpc_server_handled_total";
    (sum(registry, name, Some(code)), sum(registry, name, None))
}

fn chunk(responses: u32, parts: &[&'static str]) -> Result<Chunk, ServiceError> {
    let parts = parts.iter().map(|part| Bytes::from_static(part.as_bytes())).collect();
    Ok(Chunk::new(parts, responses))
}

#[tokio::test]
async fn body_sends_parts_in_order_without_copying() {
    let first = Bytes::from(vec![7; 100]);
    let shared = Chunk::new(vec![first.clone()], 1);
    let chunks = [Ok(shared), chunk(2, &["one", "two"]), chunk(0, &[]), chunk(1, &["three"])];
    let mut fixture = Fixture::new(stream::iter(chunks));
    assert_eq!(fixture.data().await.as_ptr(), first.as_ptr(), "copied");
    for part in ["one", "two", "three"] {
        assert_eq!(fixture.data().await, part);
    }
    let trailers = fixture.trailers().await;
    assert_eq!(trailers.len(), 1);
    assert_eq!(trailers["grpc-status"], "0");
    assert_eq!(ended_calls(&fixture.registry, "OK"), (1, 1));
}

#[tokio::test]
async fn metrics_count_messages_and_bytes_without_prefixes() {
    let response = WatchResponse { watch_id: 300, created: true, ..WatchResponse::default() };
    let mut part = vec![0; PREFIX_BYTES];
    part[PREFIX_BYTES - 1] = u8::try_from(response.encoded_len()).unwrap();
    response.encode(&mut part).unwrap();
    let one = Chunk::new(vec![part.clone().into()], 1);
    let two = Chunk::new(vec![part.clone().into(), part.into()], 2);
    assert_eq!(two.decode().unwrap(), [response.clone(), response.clone()]);
    let mut fixture = Fixture::new(stream::iter([Ok(one), Ok(two)]));
    for _ in 0..3 {
        fixture.data().await;
    }
    assert_eq!(sum(&fixture.registry, "grpc_server_msg_sent_total", None), 3);
    let bytes = 3 * response.encoded_len() as u64;
    assert_eq!(sum(&fixture.registry, "etcd_network_client_grpc_sent_bytes_total", None), bytes);
}

#[tokio::test]
async fn error_is_sent_in_trailers_after_earlier_chunks() {
    let error = ServiceError::Other(Code::OutOfRange as i32, "etcdserver: 100 % gone".to_owned());
    let mut fixture =
        Fixture::new(stream::iter([chunk(1, &["one"]), Err(error), chunk(1, &["two"])]));
    assert_eq!(fixture.data().await, "one");
    let trailers = fixture.trailers().await;
    assert_eq!(trailers["grpc-status"], "11");
    assert_eq!(trailers["grpc-message"], "etcdserver:%20100%20%25%20gone");
    assert_eq!(ended_calls(&fixture.registry, "OutOfRange"), (1, 1));
}

#[tokio::test]
async fn idle_stream_is_interrupted() {
    let mut fixture = Fixture::new(stream::iter([chunk(1, &["one"])]).chain(stream::pending()));
    assert_eq!(fixture.data().await, "one");
    assert!(poll!(fixture.body.frame()).is_pending());
    fixture.interrupt.take().unwrap().send(Error::NoLeader).unwrap();
    let trailers = fixture.trailers().await;
    assert_eq!(trailers["grpc-status"], "14");
    assert_eq!(trailers["grpc-message"], "etcdserver:%20no%20leader");
    assert_eq!(ended_calls(&fixture.registry, "Unavailable"), (1, 1));
}

#[tokio::test]
async fn dropped_stream_counts_as_canceled() {
    let Fixture { mut body, registry, .. } = Fixture::new(stream::iter([chunk(1, &["one"])]));
    assert!(body.frame().now_or_never().is_some());
    drop(body);
    assert_eq!(ended_calls(&registry, "Canceled"), (1, 1));
}
