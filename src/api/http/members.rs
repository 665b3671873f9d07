//! `/members` on the peer listeners. A joining member reads the cluster's members here. etcd
//! followers also forward learner promotions to the leader under this path.

use axum::extract::{Path, State};
use axum::response::{IntoResponse, Response};
use castd_actors::peer_transport::peer_error;
use castd_storage::MemberId;
use castd_storage::auth::Secret;
use castd_storage::cluster::MemberInfo;
use http::header::{AUTHORIZATION, CONTENT_TYPE};
use http::{HeaderMap, HeaderName, Method};
use serde::Serialize;

use super::{CASTD_VERSION_HEADER, CLUSTER_ID_HEADER, HttpServices, JSON, reject_other_than_get};
use crate::config::CASTD_VERSION;
use crate::methods::Rule;
use crate::services::Call;

/// The response header that carries the cluster's maximum number of learners. A member that rejoins
/// as a learner reads it before removing its old member entry, to check that another learner can be
/// added.
pub(crate) const MAX_LEARNERS_HEADER: HeaderName = HeaderName::from_static("x-castd-max-learners");

#[derive(Serialize)]
struct Member<'a> {
    id: u64,
    #[serde(rename = "peerURLs")]
    peer_urls: &'a [String],
    #[serde(skip_serializing_if = "str::is_empty")]
    name: &'a str,
    #[serde(rename = "clientURLs", skip_serializing_if = "<[String]>::is_empty")]
    client_urls: &'a [String],
    #[serde(rename = "isLearner", skip_serializing_if = "std::ops::Not::not")]
    is_learner: bool,
}

/// Serves `/members`: lists the cluster's members as JSON. The headers carry the cluster ID,
/// castd's version and the maximum number of learners.
pub(super) async fn members(State(http): State<HttpServices>, method: Method) -> Response {
    if let Some(response) = reject_other_than_get(&method) {
        return response;
    }
    let actors = &http.services.actors;
    let cluster = actors.identity().cluster_id.to_string();
    let body = json(actors.members_with_wal_urls().iter());
    let max_learners = actors.raft().max_learners().to_string();
    let headers = [
        (CLUSTER_ID_HEADER, cluster.as_str()),
        (CASTD_VERSION_HEADER, CASTD_VERSION),
        (MAX_LEARNERS_HEADER, max_learners.as_str()),
    ];
    ([(CONTENT_TYPE, JSON)], headers, body).into_response()
}

/// Handles a learner promotion that an etcd follower has forwarded to this leader. The client's
/// token is checked here, because an etcd follower does not check it.
pub(super) async fn promote(
    State(http): State<HttpServices>,
    Path(id): Path<u64>,
    headers: HeaderMap,
) -> Response {
    let token = headers.get(AUTHORIZATION).and_then(|token| token.to_str().ok());
    let token = token.map(|token| Secret::from(token.to_owned()));
    let promoting = async {
        // Only an admin may promote a learner.
        Call { token, ..Call::internal(&http.services) }.authorize(Rule::Admin).await?;
        http.services.actors.raft().promote_as_leader(MemberId::new(id)).await
    };
    match promoting.await {
        Ok(()) => members(State(http), Method::GET).await,
        Err(error) => peer_error(error).into_response(),
    }
}

/// Formats the members as a JSON array, followed by a newline.
fn json<'a>(members: impl Iterator<Item = &'a MemberInfo>) -> String {
    let members: Vec<Member<'_>> = members
        .map(|member| Member {
            id: member.id.get(),
            peer_urls: &member.peer_urls,
            name: &member.name,
            client_urls: &member.client_urls,
            is_learner: member.is_learner,
        })
        .collect();
    // Serializing numbers and strings cannot fail.
    let mut text = serde_json::to_string(&members).unwrap_or_default();
    text.push('\n');
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_formatted_as_in_etcd() {
        let member = MemberInfo {
            id: MemberId::new(1),
            name: "a".to_owned(),
            peer_urls: vec!["http://p:1".to_owned()],
            client_urls: vec!["http://c:2".to_owned()],
            is_learner: false,
        };
        let new = MemberInfo { name: String::new(), client_urls: Vec::new(), ..member.clone() };
        assert_eq!(
            json([&member, &new].into_iter()),
            concat!(
                r#"[{"id":1,"peerURLs":["http://p:1"],"name":"a","clientURLs":["http://c:2"]},"#,
                r#"{"id":1,"peerURLs":["http://p:1"]}]"#,
                "\n"
            )
        );
    }
}
