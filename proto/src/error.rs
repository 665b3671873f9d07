//! etcd's errors: all texts and codes that clients match on, in one table.

/// gRPC status codes by name, as numbers on the wire.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(i32)]
#[allow(missing_docs, reason = "the names are gRPC's own")]
pub enum Code {
    Canceled = 1,
    Unknown = 2,
    InvalidArgument = 3,
    DeadlineExceeded = 4,
    NotFound = 5,
    PermissionDenied = 7,
    ResourceExhausted = 8,
    FailedPrecondition = 9,
    OutOfRange = 11,
    Unimplemented = 12,
    Internal = 13,
    Unavailable = 14,
    DataLoss = 15,
    Unauthenticated = 16,
}

macro_rules! errors {
    ($($name:ident, $code:ident, $text:literal;)*) => {
        /// An error that a client receives, with the texts and codes of etcd 3.7's `rpctypes`.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
        pub enum Error {
            $(#[doc = concat!("`", $text, "`")] #[error($text)] $name,)*
        }

        impl Error {
            /// The gRPC status code.
            pub fn code(self) -> Code {
                match self {
                    $(Error::$name => Code::$code,)*
                }
            }

            /// All errors.
            pub const ALL: &'static [Error] = &[$(Error::$name,)*];

            /// The error with exactly this text, as received from another member.
            pub fn from_text(text: &str) -> Option<Error> {
                match text {
                    $($text => Some(Error::$name),)*
                    _ => None,
                }
            }
        }
    };
}

/// Calls a macro with the name, the code and the text of each error. The errors of `castd-client` are
/// made from the same table.
#[doc(hidden)]
#[macro_export]
macro_rules! with_error_table {
    ($callback:ident) => {
        $callback! {
            EmptyKey, InvalidArgument, "etcdserver: key is not provided";
            KeyNotFound, InvalidArgument, "etcdserver: key not found";
            ValueProvided, InvalidArgument, "etcdserver: value is provided";
            LeaseProvided, InvalidArgument, "etcdserver: lease is provided";
            TooManyOps, InvalidArgument, "etcdserver: too many operations in txn request";
            // Only castd 0.6.0 sends this error.
            TxnTooDeep, InvalidArgument, "castd: transactions are nested too deeply";
            DuplicateKey, InvalidArgument, "etcdserver: duplicate key given in txn request";
            InvalidClientApiVersion, InvalidArgument, "etcdserver: invalid client api version";
            InvalidSortOption, InvalidArgument, "etcdserver: invalid sort option";
            Compacted, OutOfRange, "etcdserver: mvcc: required revision has been compacted";
            FutureRevision, OutOfRange, "etcdserver: mvcc: required revision is a future revision";
            NoSpace, ResourceExhausted, "etcdserver: mvcc: database space exceeded";
            // Not in etcd.
            KeysExceedMemory, ResourceExhausted, "castd: the keys and their history fill this member's memory: delete keys and compact, or raise its memory limit";
            LeaseNotFound, NotFound, "etcdserver: requested lease not found";
            LeaseExists, FailedPrecondition, "etcdserver: lease already exists";
            LeaseTtlTooLarge, OutOfRange, "etcdserver: too large lease TTL";
            WatchCanceled, Canceled, "etcdserver: watch canceled";
            MemberExists, FailedPrecondition, "etcdserver: member ID already exist";
            PeerUrlExists, FailedPrecondition, "etcdserver: Peer URLs already exists";
            // For the code, see TooManyRequests.
            MemberNotEnoughStarted, Unknown, "etcdserver: re-configuration failed due to not enough started members";
            MemberBadUrls, InvalidArgument, "etcdserver: given member URLs are invalid";
            MemberNotFound, NotFound, "etcdserver: member not found";
            MemberNotLearner, FailedPrecondition, "etcdserver: can only promote a learner member";
            LearnerNotReady, FailedPrecondition, "etcdserver: can only promote a learner member which is in sync with leader";
            TooManyLearners, FailedPrecondition, "etcdserver: too many learner members in cluster";
            ClusterIdMismatch, FailedPrecondition, "etcdserver: cluster ID mismatch";
            RequestTooLarge, InvalidArgument, "etcdserver: request is too large";
            // etcd returns this one as its client's error type, which has no gRPC status. So the
            // code on the wire is Unknown.
            TooManyRequests, Unknown, "etcdserver: too many requests";
            NoLeader, Unavailable, "etcdserver: no leader";
            NotLeader, FailedPrecondition, "etcdserver: not leader";
            LeaderChanged, Unavailable, "etcdserver: leader changed";
            NotCapable, FailedPrecondition, "etcdserver: not capable";
            Stopped, Unavailable, "etcdserver: server stopped";
            Timeout, Unavailable, "etcdserver: request timed out";
            TimeoutLeaderFailed, Unavailable, "etcdserver: request timed out, possibly due to previous leader failure";
            TimeoutConnectionLost, Unavailable, "etcdserver: request timed out, possibly due to connection lost";
            TimeoutWaitAppliedIndex, Unavailable, "etcdserver: request timed out, waiting for the applied index took too long";
            // Not in etcd's `rpctypes`: such errors are sent with code Unknown.
            TimeoutLeaderTransfer, Unknown, "etcdserver: request timed out, leader transfer took too long";
            Unhealthy, Unavailable, "etcdserver: unhealthy cluster";
            Corrupt, DataLoss, "etcdserver: corrupt cluster";
            // Not in etcd.
            Quarantined, Unavailable, "castd: this member is quarantined: its data differs from that of a majority";
            // Not in etcd.
            AwaitsMajority, Unavailable, "castd: this member is quarantined until a majority agrees with its data";
            // etcd passes on the error of the file, with this code.
            NoRoomToDefragment, Unknown, "castd: the defragmentation is incomplete: no space left on device";
            // Not in etcd.
            LearnerUpdateUnsafe, FailedPrecondition, "castd: a member runs an etcd before 3.5.31 or 3.6.12, which would clear the learner's flag: promote the learner first, or remove it and add it again";
            RootUserNotExist, FailedPrecondition, "etcdserver: root user does not exist";
            RootRoleNotExist, FailedPrecondition, "etcdserver: root user does not have root role";
            UserExists, FailedPrecondition, "etcdserver: user name already exists";
            UserEmpty, InvalidArgument, "etcdserver: user name is empty";
            UserNotFound, FailedPrecondition, "etcdserver: user name not found";
            RoleExists, FailedPrecondition, "etcdserver: role name already exists";
            RoleNotFound, FailedPrecondition, "etcdserver: role name not found";
            RoleEmpty, InvalidArgument, "etcdserver: role name is empty";
            AuthFailed, InvalidArgument, "etcdserver: authentication failed, invalid user ID or password";
            // Not in etcd's `rpctypes`.
            NoPasswordUser, Unknown, "auth: authentication failed, password was given for no password user";
            PermissionNotGiven, InvalidArgument, "etcdserver: permission not given";
            PermissionDenied, PermissionDenied, "etcdserver: permission denied";
            RoleNotGranted, FailedPrecondition, "etcdserver: role is not granted to the user";
            PermissionNotGranted, FailedPrecondition, "etcdserver: permission is not granted to the role";
            AuthNotEnabled, FailedPrecondition, "etcdserver: authentication is not enabled";
            InvalidAuthToken, Unauthenticated, "etcdserver: invalid auth token";
            InvalidAuthManagement, InvalidArgument, "etcdserver: invalid auth management";
            AuthOldRevision, InvalidArgument, "etcdserver: revision of auth store is old";
            // Not in etcd's `rpctypes`.
            TokenVerifyOnly, Unknown, "auth: token signing attempted with verify-only key";
            NotSupportedForLearner, FailedPrecondition, "etcdserver: rpc not supported for learner";
            BadLeaderTransferee, FailedPrecondition, "etcdserver: bad leader transferee";
            WrongDowngradeVersionFormat, InvalidArgument, "etcdserver: wrong downgrade target version format";
            InvalidDowngradeTarget, InvalidArgument, "etcdserver: invalid downgrade target version";
            ClusterVersionUnavailable, FailedPrecondition, "etcdserver: cluster version not found during downgrade";
            DowngradeInProgress, FailedPrecondition, "etcdserver: cluster has a downgrade job in progress";
            // Not in etcd's `rpctypes`.
            UnknownMethod, Unknown, "etcdserver: unknown method";
            Canceled, Canceled, "etcdserver: request canceled";
            // Go's text for an exceeded deadline: the answer to a proposal that found no leader. It
            // is certainly not applied, so etcd's client retries it.
            NeverProposed, DeadlineExceeded, "context deadline exceeded";
            DeadlineExceeded, DeadlineExceeded, "etcdserver: context deadline exceeded";
            // Not in etcd.
            DirectoryLost, Unavailable, "castd: this member refuses writes: its data directory is gone";
        }
    };
}

with_error_table!(errors);

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn error_texts_are_distinct() {
        let mut texts: Vec<String> = Error::ALL.iter().map(ToString::to_string).collect();
        texts.sort();
        texts.dedup();
        assert_eq!(texts.len(), Error::ALL.len());
    }

    #[test]
    fn error_is_found_by_its_text() {
        for error in Error::ALL {
            assert_eq!(Error::from_text(&error.to_string()), Some(*error));
        }
        assert_eq!(Error::from_text("etcdserver: no"), None);
    }

    #[test]
    fn errors_without_grpc_status_have_code_unknown() {
        assert_eq!(Error::MemberNotEnoughStarted.code(), Code::Unknown);
        assert_eq!(Error::TooManyRequests.code(), Code::Unknown);
    }
}
