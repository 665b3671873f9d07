//! Sends HTTP requests to the peer URLs of other members. These work even before this member has
//! joined their cluster.

use std::io;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use axum::body::Body;
use bytes::Bytes;
use castd_actors::peer_transport::Dialer;
use castd_storage::cluster::MemberInfo;
use castd_storage::v2::parse_time;
use castd_storage::{ClusterId, MemberId};
use http::{HeaderMap, Request, Response, StatusCode};
use serde::Deserialize;
use tokio::time::timeout;

use crate::api::http::{CASTD_VERSION_HEADER, CLUSTER_ID_HEADER, MAX_LEARNERS_HEADER};
use crate::config::Url;

/// The timeouts and the dialer for requests to other members.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Requests<'a> {
    /// Timeout for the lookup of a host name.
    pub lookup: Duration,
    /// Timeout for connecting.
    pub connect: Duration,
    /// Timeout for the whole response, once connected.
    pub response: Duration,
    /// Opens the connections.
    pub dialer: &'a Dialer,
}

impl<'a> Requests<'a> {
    /// Uses `timeout` for each of the three steps: lookup, connection and response.
    pub fn new(dialer: &'a Dialer, timeout: Duration) -> Self {
        Self { lookup: timeout, connect: timeout, response: timeout, dialer }
    }
}

/// A running cluster, as reported by one of its members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct RemoteCluster {
    /// The cluster's id.
    pub id: ClusterId,
    /// The members, sorted by id.
    pub members: Vec<MemberInfo>,
    /// Whether the responding member runs castd.
    pub is_castd: bool,
    /// The maximum number of learners that the responding member allows. `None` for etcd, which
    /// does not report it.
    pub max_learners: Option<u32>,
}

#[derive(Deserialize)]
struct RemoteMember {
    id: u64,
    #[serde(rename = "peerURLs", default)]
    peer_urls: Vec<String>,
    #[serde(default)]
    name: String,
    #[serde(rename = "clientURLs", default)]
    client_urls: Vec<String>,
    #[serde(rename = "isLearner", default)]
    is_learner: bool,
}

/// The response to `/version`.
#[derive(Debug, Deserialize)]
pub(crate) struct RemoteVersions {
    /// The member's version.
    #[serde(rename = "etcdserver", default)]
    pub server: String,
    /// The cluster version, or `not_decided` if the cluster has no version yet.
    #[serde(rename = "etcdcluster", default)]
    pub cluster: String,
}

/// Requests the member list from each URL in turn, and returns the first valid response.
///
/// # Errors
/// When no URL gives a valid response, or the member list is empty. The messages match etcd's.
pub(super) async fn cluster(urls: &[Url], options: Requests<'_>) -> Result<RemoteCluster, String> {
    for url in urls {
        match cluster_at(url, options).await {
            Ok(cluster) if cluster.members.is_empty() => {
                let text = "failed to get raft cluster member(s) from the given URLs";
                return Err(text.to_owned());
            }
            Ok(cluster) => return Ok(cluster),
            Err(error) => tracing::warn!(
                address = format!("{url}/members"),
                %error,
                "failed to get cluster response"
            ),
        }
    }
    Err("could not retrieve cluster information from the given URLs".to_owned())
}

/// Requests the member list from one URL.
///
/// # Errors
/// When the request fails or the response is invalid.
pub(crate) async fn cluster_at(url: &Url, options: Requests<'_>) -> io::Result<RemoteCluster> {
    let (headers, body) = get(url, "/members", options).await?;
    let members: Vec<RemoteMember> = serde_json::from_slice(&body)?;
    let id = headers.get(&CLUSTER_ID_HEADER).and_then(|id| id.to_str().ok()).unwrap_or_default();
    let id = u64::from_str_radix(id, 16)
        .map_err(|error| io::Error::other(format!("invalid cluster ID {id:?}: {error}")))?;
    let to_member_info = |member: RemoteMember| MemberInfo {
        id: MemberId::new(member.id),
        name: member.name,
        peer_urls: member.peer_urls,
        client_urls: member.client_urls,
        is_learner: member.is_learner,
    };
    let mut members: Vec<MemberInfo> = members.into_iter().map(to_member_info).collect();
    members.sort_by_key(|member| member.id);
    let is_castd = headers.contains_key(&CASTD_VERSION_HEADER);
    let max_learners = headers.get(&MAX_LEARNERS_HEADER).and_then(|value| value.to_str().ok());
    let max_learners = max_learners.and_then(|text| text.parse().ok());
    Ok(RemoteCluster { id: ClusterId::new(id), members, is_castd, max_learners })
}

/// Requests `/version` from each of a member's peer URLs in turn, and returns the first valid
/// response.
pub(crate) async fn versions(urls: &[String], options: Requests<'_>) -> Option<RemoteVersions> {
    for url in urls.iter().filter_map(|url| Url::parse(url).ok()) {
        let response = get(&url, "/version", options).await;
        match response.and_then(|(_, body)| Ok(serde_json::from_slice(&body)?)) {
            Ok(versions) => return Some(versions),
            Err(error) => tracing::warn!(
                address = format!("{url}/version"),
                %error,
                "failed to reach the peer URL"
            ),
        }
    }
    None
}

/// Reads the clock of the member at `url`.
pub(crate) async fn time(url: &Url, options: Requests<'_>) -> io::Result<SystemTime> {
    let (_, body) = get(url, "/raft/probing", options).await?;
    let probe: serde_json::Value = serde_json::from_slice(&body)?;
    let nanos = probe["Now"].as_str().and_then(parse_time).ok_or(io::ErrorKind::InvalidData)?;
    Ok(UNIX_EPOCH + Duration::from_nanos(nanos.try_into().unwrap_or_default()))
}

/// Sends a GET request, and returns the headers and body of the response. Any status other than 200
/// is an error.
async fn get(url: &Url, path: &str, options: Requests<'_>) -> io::Result<(HeaderMap, Bytes)> {
    let request = Request::get(path).body(Body::empty()).map_err(io::Error::other)?;
    let (head, body) = send(url, request, options).await?.into_parts();
    if head.status != StatusCode::OK {
        return Err(io::Error::other(format!("HTTP {}", head.status)));
    }
    Ok((head.headers, body))
}

/// Opens a new connection to `url`, and sends one request on it.
pub(crate) async fn send(
    url: &Url,
    request: Request<Body>,
    options: Requests<'_>,
) -> io::Result<Response<Bytes>> {
    // `lookup`, `connect` and `response` are the timeouts of the three steps.
    let Requests { lookup, connect, response, dialer } = options;
    let timeout_error =
        || io::Error::new(io::ErrorKind::TimedOut, format!("no response within {response:?}"));
    let mut connection = dialer.connect_http(url.as_str(), lookup, connect).await?;
    timeout(response, connection.fetch(request)).await.map_err(|_| timeout_error())?
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpListener;

    use super::*;

    const REQUESTS: Requests<'static> = Requests {
        lookup: Duration::from_secs(5),
        connect: Duration::from_secs(5),
        response: Duration::from_secs(5),
        dialer: &Dialer { tls: None, local_address: None },
    };

    /// Starts a server that answers every request with `response`, and returns its URL.
    async fn server(response: String) -> Url {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = Url::parse(&format!("http://{}", listener.local_addr().unwrap())).unwrap();
        tokio::spawn(async move {
            loop {
                let (mut stream, _) = listener.accept().await.unwrap();
                let _ = stream.read(&mut [0; 1024]).await;
                let _ = stream.write_all(response.as_bytes()).await;
            }
        });
        url
    }

    fn page(headers: &str, body: &str) -> String {
        format!("HTTP/1.1 200 OK\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len())
    }

    #[tokio::test]
    async fn member_list_is_taken_from_first_valid_response() {
        let broken = server("HTTP/1.1 500 Internal Server Error\r\n\r\n".to_owned()).await;
        let body = r#"[{"id":2,"peerURLs":["http://b"]},{"id":1,"peerURLs":["http://a"],"name":"a","clientURLs":["http://c"],"isLearner":true}]"#;
        let good = server(page("X-Etcd-Cluster-ID: 1a\r\n", body)).await;
        let cluster = cluster(&[broken.clone(), good], REQUESTS).await.unwrap();
        assert_eq!((cluster.id.get(), cluster.is_castd, cluster.members.len()), (0x1a, false, 2));
        assert_eq!(cluster.members[0].name, "a");
        assert!(cluster.members[0].is_learner && !cluster.members[1].is_learner);
        assert_eq!(
            super::cluster(&[broken], REQUESTS).await.unwrap_err(),
            "could not retrieve cluster information from the given URLs"
        );
        let empty = server(page("X-Etcd-Cluster-ID: 1a\r\n", "[]")).await;
        assert_eq!(
            super::cluster(&[empty], REQUESTS).await.unwrap_err(),
            "failed to get raft cluster member(s) from the given URLs"
        );
    }

    #[tokio::test]
    async fn versions_are_requested_from_every_url() {
        let good = server(page("", r#"{"etcdserver":"3.7.1","etcdcluster":"3.7.0"}"#)).await;
        let urls = ["https://127.0.0.1:1".to_owned(), good.to_string()];
        assert_eq!(versions(&urls, REQUESTS).await.unwrap().cluster, "3.7.0");
        assert!(versions(&urls[..1], REQUESTS).await.is_none());
    }
}
