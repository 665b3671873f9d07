//! The Lock service.

use castd_proto::etcdserverpb::DeleteRangeRequest;
use castd_proto::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};

use super::contest::Entrant;
use super::{Call, ServiceResult, kv};

/// Waits until the client holds the lock, and returns the key that represents its ownership.
pub(crate) async fn lock(call: Call, request: LockRequest) -> ServiceResult<LockResponse> {
    let LockRequest { name, lease } = request;
    // "mutex" is the prefix of error messages. A lock's key needs no value.
    let (holder, header) = Entrant::enter(&call, "mutex", &name, lease, None).await?;
    Ok(LockResponse { header, key: holder.key }.into())
}

pub(crate) async fn unlock(call: Call, request: UnlockRequest) -> ServiceResult<UnlockResponse> {
    let delete = DeleteRangeRequest { key: request.key, ..DeleteRangeRequest::default() };
    let deleted = kv::delete_range(call, delete).await?.into_message().await?;
    Ok(UnlockResponse { header: deleted.header }.into())
}
