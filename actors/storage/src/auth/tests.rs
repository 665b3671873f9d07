use castd_proto::authpb::UserAddOptions;

use super::*;

fn user(name: &str) -> AuthUserAddRequest {
    let hashed_password = BASE64_STANDARD.encode("hash");
    AuthUserAddRequest { name: name.to_owned(), hashed_password, ..Default::default() }
}

fn grant(role: &str, kind: Type, key: &str, range_end: &str) -> AuthRoleGrantPermissionRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    let perm = Some(authpb::Permission { perm_type: kind.into(), key, range_end });
    AuthRoleGrantPermissionRequest { name: role.to_owned(), perm }
}

fn revoke(role: &str, key: &str, range_end: &str) -> AuthRoleRevokePermissionRequest {
    let key = key.to_owned().into();
    let range_end = range_end.to_owned().into();
    AuthRoleRevokePermissionRequest { role: role.to_owned(), key, range_end }
}

/// A state with auth enabled, and the users root and alice. Alice has the role `writer`.
fn state() -> AuthState {
    let mut state = AuthState::default();
    assert_eq!(state.enable(), Err(Error::RootUserNotExist));
    state.add_user(&user("root")).unwrap();
    assert_eq!(state.enable(), Err(Error::RootRoleNotExist));
    state.grant_role("root", "root").unwrap();
    state.add_user(&user("alice")).unwrap();
    state.add_role("writer").unwrap();
    state.grant_permission(Rules::Castd, &grant("writer", Type::Readwrite, "a", "c")).unwrap();
    state.grant_permission(Rules::Castd, &grant("writer", Type::Read, "c", "d")).unwrap();
    state.grant_role("alice", "writer").unwrap();
    state.enable().unwrap();
    state
}

fn access(state: &AuthState, username: &str, revision: u64) -> Access {
    state.access(&Caller { username: username.into(), revision })
}

#[test]
fn access_follows_from_roles() {
    let state = state();
    let now = state.revision();
    let alice = access(&state, "alice", now);
    assert_eq!(alice.check_read(b"a", b"d"), Ok(()), "the ranges are adjacent");
    assert_eq!(alice.check_write(b"a", b"c"), Ok(()));
    assert_eq!(alice.check_write(b"a", b"d"), Err(Error::PermissionDenied));
    assert_eq!(alice.check_admin(), Err(Error::PermissionDenied));
    let root = access(&state, "root", now);
    assert_eq!((root.check_write(b"\0", b"\0"), root.check_admin()), (Ok(()), Ok(())));
}

#[test]
fn unknown_and_outdated_callers_have_no_access() {
    let mut state = state();
    let before = state.revision();
    let nobody = access(&state, "", 0);
    assert_eq!((nobody.check_read(b"a", b""), nobody.check_admin()), denied(Error::UserEmpty));
    let deleted = access(&state, "bob", before);
    assert_eq!(deleted.check_read(b"a", b""), Err(Error::PermissionDenied));
    assert_eq!(deleted.check_admin(), Err(Error::UserNotFound));
    state.add_role("other").unwrap();
    let internal = state.access(&Caller::internal());
    assert_eq!(internal.check_write(b"a", b""), Ok(()));
    let root = access(&state, "root", before);
    assert_eq!(root.check_read(b"a", b""), Err(Error::AuthOldRevision));
    assert_eq!(root.check_admin(), Ok(()), "as in etcd");
    state.disable();
    assert_eq!(access(&state, "", 0).check_write(b"a", b"\0"), Ok(()));
}

fn denied(error: Error) -> (Result<(), Error>, Result<(), Error>) {
    (Err(error), Err(error))
}

#[test]
fn every_change_increments_the_revision_once() {
    let mut state = state();
    let options = Some(UserAddOptions { no_password: true });
    let mut last = state.revision();
    let mut check = |state: &AuthState, grows: bool| {
        assert_eq!(state.revision(), last + u64::from(grows));
        last = state.revision();
    };
    state.add_user(&AuthUserAddRequest { options, ..user("bob") }).unwrap();
    check(&state, true);
    state.grant_role("bob", "writer").unwrap();
    check(&state, true);
    state.grant_role("bob", "writer").unwrap();
    check(&state, false);
    state.revoke_permission(&revoke("writer", "a", "c")).unwrap();
    check(&state, true);
    state.delete_role("writer").unwrap();
    check(&state, true);
    assert!(state.user("alice").unwrap().roles.is_empty());
    state.delete_user("bob").unwrap();
    check(&state, true);
    state.enable().unwrap();
    check(&state, false);
    state.disable();
    check(&state, true);
    state.disable();
    check(&state, false);
}

#[test]
fn refused_change_has_no_effect() {
    let mut state = state();
    let before = state.clone();
    let no_perm = AuthRoleGrantPermissionRequest { name: "writer".into(), perm: None };
    let bad_hash = AuthUserAddRequest { hashed_password: "%".into(), ..user("x") };
    let no_user = AuthUserChangePasswordRequest { name: "x".into(), ..Default::default() };
    let refused = [
        (state.add_user(&user("")), Error::UserEmpty),
        (state.add_user(&user("alice")), Error::UserExists),
        (state.add_user(&bad_hash), Error::NoPasswordUser),
        (state.delete_user("root"), Error::InvalidAuthManagement),
        (state.delete_user("x"), Error::UserNotFound),
        (state.change_password(&no_user), Error::UserNotFound),
        (state.grant_role("x", "writer"), Error::UserNotFound),
        (state.grant_role("alice", "x"), Error::RoleNotFound),
        (state.revoke_role("root", "root"), Error::InvalidAuthManagement),
        (state.revoke_role("alice", "x"), Error::RoleNotGranted),
        (state.add_role(""), Error::RoleEmpty),
        (state.add_role("writer"), Error::RoleExists),
        (state.delete_role("root"), Error::InvalidAuthManagement),
        (state.delete_role("x"), Error::RoleNotFound),
        (state.grant_permission(Rules::Castd, &no_perm), Error::PermissionNotGiven),
        (
            state.grant_permission(Rules::Castd, &grant("writer", Type::Read, "b", "a")),
            Error::InvalidAuthManagement,
        ),
        (
            state.grant_permission(Rules::Castd, &grant("writer", Type::Read, "", "")),
            Error::InvalidAuthManagement,
        ),
        (
            state.grant_permission(Rules::Castd, &grant("x", Type::Read, "a", "")),
            Error::RoleNotFound,
        ),
        (state.revoke_permission(&revoke("writer", "a", "")), Error::PermissionNotGranted),
    ];
    for (number, (outcome, error)) in refused.into_iter().enumerate() {
        assert_eq!(outcome, Err(error), "case {number}");
    }
    assert_eq!(state, before);
}

#[test]
fn state_is_equal_after_decoding() {
    let state = state();
    let mut bytes = Vec::new();
    crate::codec::append(&state, &mut bytes);
    assert_eq!(crate::codec::read::<AuthState>(&bytes).unwrap(), state);
}

#[test]
fn debug_output_has_no_password_hash() {
    let mut state = state();
    let hashed_password = BASE64_STANDARD.encode([201, 202, 203]);
    state.add_user(&AuthUserAddRequest { hashed_password, ..user("carol") }).unwrap();
    let text = format!("{state:?}");
    assert!(text.contains("carol") && !text.contains("201"), "{text}");
}

#[test]
fn change_of_a_role_merges_only_the_permissions_that_are_used() {
    let mut state = AuthState::default();
    for name in ["a", "b", "c"] {
        state.add_user(&AuthUserAddRequest { name: name.into(), ..Default::default() }).unwrap();
        state.add_role(name).unwrap();
        state.grant_role(name, name).unwrap();
    }
    let merged = |state: &AuthState| state.permissions.values().filter_map(|it| it.get()).count();
    assert_eq!(merged(&state), 0);
    assert!(state.permissions_of("b").is_some());
    assert_eq!(merged(&state), 1);
}
