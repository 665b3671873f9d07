//! `Maintenance/Downgrade`: lowers the cluster version, as in etcd. castd adds an upgrade action,
//! which raises the cluster version.

use castd_proto::UPGRADE_ACTION;
use castd_proto::etcdserverpb::downgrade_request::DowngradeAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    ClusterVersionSetRequest, DowngradeInfoSetRequest, DowngradeRequest, DowngradeResponse,
};
use castd_storage::auth::Caller;
use castd_storage::{Code, Error, EtcdVersion};

use super::{Call, ServiceError, ServiceResult};

pub(crate) async fn downgrade(
    call: Call,
    request: DowngradeRequest,
) -> ServiceResult<DowngradeResponse> {
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => {
            validate(&call, &request.version).await?;
        }
        Ok(DowngradeAction::Enable) => {
            let ver = validate(&call, &request.version).await?.to_string();
            let enable = DowngradeInfoSetRequest { enabled: true, ver };
            propose(&call, Op::DowngradeInfoSet(enable)).await?;
        }
        Ok(DowngradeAction::Cancel) => {
            call.read_index().await?;
            let is_downgrade_in_progress = check_no_downgrade(&call).is_err();
            if is_downgrade_in_progress {
                let disable = DowngradeInfoSetRequest { enabled: false, ver: String::new() };
                propose(&call, Op::DowngradeInfoSet(disable)).await?;
            }
        }
        // castd's upgrade action is not part of etcd's `DowngradeAction` enum.
        Err(_) if request.action == UPGRADE_ACTION => upgrade(&call, &request.version).await?,
        Err(_) => return Err(Error::UnknownMethod.into()),
    }
    let version = format!("3.{}", current_version(&call)?.minor());
    Ok(DowngradeResponse { header: call.current_header(), version }.into())
}

/// Validates and returns the target of a downgrade: one minor version below the cluster version.
async fn validate(call: &Call, text: &str) -> Result<EtcdVersion, Error> {
    // `None` stands for a well-formed version that castd does not know.
    let target = parse(text)?;
    call.read_index().await?;
    let current = current_version(call)?;
    let allowed = EtcdVersion::from_minor(current.minor() - 1);
    let Some(target) = target else { return Err(Error::InvalidDowngradeTarget) };
    if Some(target) != allowed {
        return Err(Error::InvalidDowngradeTarget);
    }
    check_no_downgrade(call)?;
    Ok(target)
}

/// Raises the cluster version to the version in `text`. Fails unless every peer answers and
/// supports that version.
async fn upgrade(call: &Call, text: &str) -> Result<(), ServiceError> {
    let refusal = |code, reason: String| ServiceError::new(code, format!("castd: {reason}"));
    let unknown =
        || refusal(Code::InvalidArgument, format!("{text:?} is not a version from 3.4 to 3.7"));
    let target = parse(text).ok().flatten().ok_or_else(unknown)?;
    call.read_index().await?;
    check_no_downgrade(call)?;
    let current = current_version(call)?;
    if target < current {
        let reason = format!("the cluster version is {current}: only a downgrade lowers it");
        return Err(refusal(Code::FailedPrecondition, reason));
    }
    for (id, info) in call.services.actors.peer_versions().await? {
        let newest_supported =
            info.and_then(|info| info.cluster_version.parse::<EtcdVersion>().ok());
        let reason = match newest_supported {
            Some(newest) if newest >= target => continue,
            Some(newest) => format!("member {id} supports versions up to {newest}"),
            None => format!("member {id} does not answer"),
        };
        return Err(refusal(Code::FailedPrecondition, reason));
    }
    let request = ClusterVersionSetRequest { ver: target.to_string() };
    propose(call, Op::ClusterVersionSet(request)).await?;
    Ok(())
}

/// Parses a version such as `3.6`, `3.6.2` or `3.6.0-rc.1`. Returns `None` if the format is valid
/// but castd does not know the version.
fn parse(text: &str) -> Result<Option<EtcdVersion>, Error> {
    // Cut off a suffix such as `-rc.1` or `+build`.
    let release = text.split(['-', '+']).next().unwrap_or_default();
    let numbers: Result<Vec<u32>, _> = release.split('.').map(str::parse).collect();
    let (major, minor) = match numbers.as_deref() {
        // A suffix such as `-rc.1` is allowed only after a patch number.
        Ok(&[major, minor]) if release == text => (major, minor),
        Ok(&[major, minor, _]) => (major, minor),
        _ => return Err(Error::WrongDowngradeVersionFormat),
    };
    if major != 3 {
        return Ok(None);
    }
    Ok(EtcdVersion::from_minor(minor))
}

fn current_version(call: &Call) -> Result<EtcdVersion, Error> {
    call.services.actors.view().cluster().minor_version().ok_or(Error::ClusterVersionUnavailable)
}

fn check_no_downgrade(call: &Call) -> Result<(), Error> {
    let target = call.services.actors.view().cluster().downgrade.0;
    if target.is_some() { Err(Error::DowngradeInProgress) } else { Ok(()) }
}

async fn propose(call: &Call, op: Op) -> Result<(), Error> {
    call.with_timeout(call.services.actors.propose(&Caller::internal(), op)).await.map(drop)
}
