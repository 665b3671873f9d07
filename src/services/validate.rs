//! Validates requests, as far as that is possible without the member's state.
//!
//! The checks and their order match etcd's. The order matters, because a client sees only the first
//! error.

use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use castd_storage::mvcc::LEASE_TTL_MAX_S;
use castd_storage::{Code, Error};

use super::{ServiceError, duplicate_keys};

/// Checks a range request.
///
/// # Errors
/// `EmptyKey` if the key is empty. Otherwise `InvalidSortOption` if the sort order or sort target
/// is unknown.
pub(super) fn range(request: &RangeRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    let order = SortOrder::try_from(request.sort_order);
    let target = SortTarget::try_from(request.sort_target);
    if order.is_err() || target.is_err() {
        return Err(Error::InvalidSortOption);
    }
    Ok(())
}

/// Checks a `RangeStream` request.
///
/// # Errors
/// The errors of [`range`]. Otherwise `Unimplemented` for a custom sort order or a revision filter,
/// because both need the whole range at once.
pub(super) fn range_stream(request: &RangeRequest) -> Result<(), ServiceError> {
    range(request)?;
    let has_custom_order = match request.sort_order() {
        SortOrder::None => false,
        SortOrder::Ascend => request.sort_target() != SortTarget::Key,
        SortOrder::Descend => true,
    };
    if has_custom_order {
        let text = "RangeStream does not support custom sort orders";
        return Err(ServiceError::new(Code::Unimplemented, text));
    }
    if has_revision_filter(request) {
        let text = "RangeStream does not support revision filters";
        return Err(ServiceError::new(Code::Unimplemented, text));
    }
    Ok(())
}

/// Whether `request` sets a bound on the mod revision or the create revision. A bound of 0 is not
/// set.
pub(super) fn has_revision_filter(request: &RangeRequest) -> bool {
    let bounds = [
        request.min_mod_revision,
        request.max_mod_revision,
        request.min_create_revision,
        request.max_create_revision,
    ];
    bounds.iter().any(|bound| *bound != 0)
}

/// Checks a put request.
///
/// # Errors
/// The first that applies: `EmptyKey` if the key is empty, `ValueProvided` if `ignore_value` comes
/// with a value, and `LeaseProvided` if `ignore_lease` comes with a lease.
pub(super) fn put(request: &PutRequest) -> Result<(), Error> {
    if request.key.is_empty() {
        return Err(Error::EmptyKey);
    }
    if request.ignore_value && !request.value.is_empty() {
        return Err(Error::ValueProvided);
    }
    if request.ignore_lease && request.lease != 0 {
        return Err(Error::LeaseProvided);
    }
    Ok(())
}

/// Checks a delete request.
///
/// # Errors
/// `EmptyKey` if the key is empty.
pub(super) fn delete_range(request: &DeleteRangeRequest) -> Result<(), Error> {
    if request.key.is_empty() { Err(Error::EmptyKey) } else { Ok(()) }
}

/// Checks a transaction. Each of its lists (`compare`, `success` and `failure`) may have at most
/// `ops_max` items. For a nested transaction, the limit is reduced by the length of the longest
/// list of each enclosing transaction.
///
/// # Errors
/// `TooManyOps`, the errors of its operations, `KeyNotFound` for an empty operation, and
/// `DuplicateKey`.
pub(super) fn txn(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    txn_ops(request, ops_max)?;
    // Duplicate keys are checked last, because the limit on the number of operations bounds the
    // cost of this check.
    duplicate_keys::check(&request.success)?;
    duplicate_keys::check(&request.failure)
}

/// Checks the TTL of a new lease.
///
/// # Errors
/// `LeaseTtlTooLarge` if the TTL exceeds [`LEASE_TTL_MAX_S`].
pub(super) fn lease_ttl(ttl_s: i64) -> Result<(), Error> {
    if ttl_s > LEASE_TTL_MAX_S { Err(Error::LeaseTtlTooLarge) } else { Ok(()) }
}

/// Checks the name of a new user or role.
///
/// # Errors
/// `InvalidArgument` when the name is too long for a backup, which stores the name as a bbolt key.
pub(super) fn name(name: &str) -> Result<(), ServiceError> {
    const NAME_BYTES_MAX: usize = 32 << 10;
    if name.len() > NAME_BYTES_MAX {
        let text = format!("castd: a name may have {NAME_BYTES_MAX} bytes at most");
        return Err(ServiceError::new(Code::InvalidArgument, text));
    }
    Ok(())
}

/// Checks the number of operations in a transaction, and then each comparison and operation.
fn txn_ops(request: &TxnRequest, ops_max: usize) -> Result<(), Error> {
    let longest_branch = request.success.len().max(request.failure.len());
    let longest_list = request.compare.len().max(longest_branch);
    // The longest list counts against the limit. The remainder is the limit for nested
    // transactions.
    let Some(nested_ops_max) = ops_max.checked_sub(longest_list) else {
        return Err(Error::TooManyOps);
    };
    if request.compare.iter().any(|compare| compare.key.is_empty()) {
        return Err(Error::EmptyKey);
    }
    for op in request.success.iter().chain(&request.failure) {
        operation(op, nested_ops_max)?;
    }
    Ok(())
}

/// Checks one operation of a transaction. `ops_max` is the limit for a nested transaction.
fn operation(op: &RequestOp, ops_max: usize) -> Result<(), Error> {
    match &op.request {
        Some(Request::RequestRange(request)) => range(request),
        Some(Request::RequestPut(request)) => put(request),
        Some(Request::RequestDeleteRange(request)) => delete_range(request),
        Some(Request::RequestTxn(request)) => txn_ops(request, ops_max),
        // etcd returns this error for an empty operation.
        None => Err(Error::KeyNotFound),
    }
}

#[cfg(test)]
#[path = "validate_tests.rs"]
mod tests;
