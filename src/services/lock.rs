//! The Lock service.

use castd_proto::etcdserverpb::DeleteRangeRequest;
use castd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::contest::Entrant;
use super::{Call, ServiceResult, kv};

/// Responds when the client holds the lock.
pub(crate) async fn lock(call: Call, request: LockRequest) -> ServiceResult<LockResponse> {
    let LockRequest { name, lease } = request;
    let (entrant, header) = Entrant::enter(&call, "mutex", &name, lease, None).await?;
    Ok(LockResponse { header, key: entrant.key }.into())
}

pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> ServiceResult<UnlockResponse> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let deleted = kv::delete_range(call, delete).await?.into_message().await?;
    Ok(UnlockResponse { header: deleted.header }.into())
}
