//! The Cluster service: lists and changes the members.

use std::time::{SystemTime, UNIX_EPOCH};

use castd_proto::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse,
    MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse,
    MemberUpdateRequest, MemberUpdateResponse, ResponseHeader,
};
use castd_storage::cluster::{MemberInfo, member_id};
use castd_storage::{Error, MemberId};

use super::{Call, ServiceResult};
use crate::config::Url;

pub(crate) async fn member_list(
    call: Call,
    request: MemberListRequest,
) -> ServiceResult<MemberListResponse> {
    if request.linearizable {
        call.read_index().await?;
    }
    Ok(MemberListResponse { header: header(&call), members: members(&call) }.into())
}

pub(crate) async fn member_add(
    call: Call,
    request: MemberAddRequest,
) -> ServiceResult<MemberAddResponse> {
    let mut peer_urls = parse_peer_urls(&request.peer_urls)?;
    // etcd sorts the URLs when it adds a member (but not when it updates one).
    peer_urls.sort();
    let is_learner = request.is_learner;
    let id = new_member_id(&peer_urls);
    let actors = &call.services.actors;
    call.with_timeout(actors.raft().add_member(id, peer_urls.clone(), is_learner)).await?;
    let member = Member { id: id.get(), peer_urls, is_learner, ..Member::default() };
    let header = header(&call);
    let members = members(&call);
    Ok(MemberAddResponse { header, member: Some(member), members }.into())
}

pub(crate) async fn member_remove(
    call: Call,
    request: MemberRemoveRequest,
) -> ServiceResult<MemberRemoveResponse> {
    let id = MemberId::new(request.id);
    call.with_timeout(call.services.actors.raft().remove_member(id)).await?;
    Ok(MemberRemoveResponse { header: header(&call), members: members(&call) }.into())
}

pub(crate) async fn member_update(
    call: Call,
    request: MemberUpdateRequest,
) -> ServiceResult<MemberUpdateResponse> {
    // Unlike etcd, castd validates the URLs here. etcd relies on its clients to do so, and can
    // therefore replicate an invalid URL.
    let peer_urls = parse_peer_urls(&request.peer_urls)?;
    let id = MemberId::new(request.id);
    call.with_timeout(call.services.actors.raft().update_member(id, peer_urls)).await?;
    Ok(MemberUpdateResponse { header: header(&call), members: members(&call) }.into())
}

pub(crate) async fn member_promote(
    call: Call,
    request: MemberPromoteRequest,
) -> ServiceResult<MemberPromoteResponse> {
    let actors = &call.services.actors;
    let id = MemberId::new(request.id);
    match call.with_timeout(actors.raft().promote_member(id, call.token.as_ref())).await {
        // `promote_member` keeps retrying while there is no leader, so it ends with a timeout.
        Err(Error::Timeout) if actors.raft_status().leader == MemberId::NONE => {
            return Err(Error::NoLeader.into());
        }
        result => result?,
    }
    Ok(MemberPromoteResponse { header: header(&call), members: members(&call) }.into())
}

/// Derives the id of a new member from its peer URLs and the current time.
pub(crate) fn new_member_id(peer_urls: &[String]) -> MemberId {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_secs());
    member_id(peer_urls.iter().map(String::as_str), &now.to_string())
}

/// Parses peer URLs as etcd does.
///
/// # Errors
/// `MemberBadUrls` when the list is empty, or a URL is invalid.
fn parse_peer_urls(texts: &[String]) -> Result<Vec<String>, Error> {
    if texts.is_empty() {
        return Err(Error::MemberBadUrls);
    }
    let urls = texts.iter().map(|text| Url::parse(text).map(|url| url.to_string()));
    urls.collect::<Result<_, _>>().map_err(|_| Error::MemberBadUrls)
}

/// Builds the response header. Responses of the Cluster service always have revision 0.
fn header(call: &Call) -> Option<ResponseHeader> {
    call.header(0, call.services.actors.view().applied_term())
}

/// Lists the members of the cluster. If this member has been removed, it is left out.
fn members(call: &Call) -> Vec<Member> {
    let actors = &call.services.actors;
    let view = actors.view();
    let own_id = actors.identity().member_id;
    let excluded_id = actors.raft().is_removed().then_some(own_id);
    let all_members = view.cluster().members.values();
    all_members.filter(|info| Some(info.id) != excluded_id).map(member).collect()
}

/// Converts a member's description to its protobuf message.
fn member(info: &MemberInfo) -> Member {
    Member {
        id: info.id.get(),
        name: info.name.clone(),
        peer_urls: info.peer_urls.clone(),
        client_urls: info.client_urls.clone(),
        is_learner: info.is_learner,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_urls_need_scheme_host_and_port() {
        let parse = |texts: &[&str]| {
            let texts: Vec<String> = texts.iter().map(ToString::to_string).collect();
            parse_peer_urls(&texts)
        };
        assert_eq!(parse(&["http://b:1", " http://a:1"]).unwrap(), ["http://b:1", "http://a:1"]);
        for bad in [&[][..], &["a:1"], &["http://a"], &["http://a:1/path"], &["ftp://a:1"]] {
            assert_eq!(parse(bad), Err(Error::MemberBadUrls), "{bad:?}");
        }
    }
}
