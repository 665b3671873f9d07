use super::*;

fn request(method: &str, path: &str, value: &str) -> V2Request {
    V2Request {
        method: method.to_owned(),
        path: path.to_owned().into(),
        value: value.to_owned().into(),
        ..V2Request::default()
    }
}

fn store() -> V2Store {
    V2Store::new(1, 1, true)
}

#[test]
fn initial_index_counts_the_cluster_changes() {
    assert_eq!((store().index(), V2Store::new(3, 3, true).index()), (3, 7));
}

#[test]
fn write_after_a_copy_shares_the_other_keys_and_expirations() {
    let mut store = store();
    let put = |n: i64| V2Request {
        expiration: EXPIRATION_MIN + n,
        ..request("PUT", &format!("/1/d/{n}"), "")
    };
    for n in 0..1000 {
        store.apply(&put(n)).unwrap();
    }
    let _copy = store.clone();
    store.apply(&put(1000)).unwrap();
    assert!(store.expirations.keys().take(1000).all(|(_, path)| Arc::strong_count(path) == 1));
    let Content::Directory(children) = &store.get(b"/1/d").unwrap().content else { panic!() };
    assert!(children.values().all(|child| Arc::strong_count(child) == 1));
}

#[test]
fn copy_does_not_change_with_the_store() {
    let mut store = store();
    store.apply(&request("PUT", "/1/a/b", "1")).unwrap();
    let copy = store.clone();
    store.apply(&request("PUT", "/1/a/b", "2")).unwrap();
    assert_eq!(copy.get(b"/1/a/b").unwrap().value(), Some(&b"1"[..]));
    assert_eq!(store.get(b"/1/a/b").unwrap().value(), Some(&b"2"[..]));
}

#[test]
fn slash_at_the_end_of_a_path_is_ignored() {
    let create = |path| {
        let mut store = store();
        store.apply(&V2Request { dir: true, ..request("PUT", path, "") }).unwrap();
        store
    };
    assert_eq!(create("/2/users/"), create("/2/users"));
}

#[test]
fn relative_path_begins_at_the_root() {
    let mut store = store();
    store.apply(&request("PUT", "1/a", "v")).unwrap();
    assert!(store.get(b"/1/a").is_ok());
    assert_eq!(store.get(b"1/b").unwrap_err().code, ErrorCode::KeyNotFound);
    let error = store.apply(&request("DELETE", "1/b", "")).unwrap_err();
    assert_eq!((error.code, &error.cause[..]), (ErrorCode::KeyNotFound, &b"/1/b"[..]));
}

#[test]
fn keys_expire_in_order_with_their_directories() {
    let mut store = store();
    let at = |path, expiration| V2Request { expiration, ..request("PUT", path, "") };
    let first = EXPIRATION_MIN + 1;
    let second = EXPIRATION_MIN + 2;
    store.apply(&at("/1/later", second)).unwrap();
    store.apply(&V2Request { dir: true, ..at("/1/d", first) }).unwrap();
    store.apply(&at("/1/d/inner", second)).unwrap();
    assert!(!store.has_expired(first - 1) && store.has_expired(first));
    store.apply(&V2Request { time: second, ..request("SYNC", "", "") }).unwrap();
    let paths: Vec<_> = store.events(7).map(|event| event.node.path.to_vec()).collect();
    assert_eq!(paths, [&b"/1/d"[..], b"/1/later"]);
    assert!(!store.has_expired(i64::MAX));
}

#[test]
fn history_has_the_newest_events() {
    let mut store = store();
    for _ in 0..HISTORY_EVENTS {
        store.apply(&request("PUT", "/1/a", "")).unwrap();
    }
    assert_eq!(store.event_since(4, b"/1/a", false).unwrap().unwrap().index(), 4);
    assert_eq!(store.event_since(3, b"/1/a", false).unwrap_err().code, ErrorCode::EventCleared);
    assert_eq!(store.event_since(store.index() + 1, b"/1/a", false), Ok(None));
}

#[test]
fn large_events_leave_the_history_earlier() {
    let mut store = store();
    let value = "x".repeat(HISTORY_BYTES / 4);
    for _ in 0..4 {
        store.apply(&request("PUT", "/1/a", &value)).unwrap();
    }
    // Each event except the first also holds the key's previous value, which doubles its size.
    assert_eq!((store.index(), store.forgotten()), (7, 5));
    assert!(store.bytes() < value.len() + 100);
    store.apply(&request("DELETE", "/1/a", "")).unwrap();
    assert_eq!(store.bytes(), KEYS.len());
}

#[test]
fn watches_below_a_deleted_directory_are_notified_if_their_key_existed() {
    let mut store = store();
    store.apply(&request("PUT", "/1/d/a", "")).unwrap();
    let delete = V2Request { recursive: true, ..request("DELETE", "/1/d", "") };
    let event = store.apply(&delete).unwrap().unwrap();
    let notifications = |path: &str| event.notifications(path.as_bytes(), false);
    assert_eq!(["/1/d", "/1/d/a", "/1/d/b", "/1"].map(notifications), [2, 1, 0, 0]);
    assert_eq!(event.notifications(b"/1", true), 1);
}

#[test]
fn size_estimate_counts_only_the_listed_levels() {
    let mut store = store();
    store.apply(&request("PUT", "/1/a/b/large", &"v".repeat(10_000))).unwrap();
    let fits = |path: &str, levels| {
        store.get(path.as_bytes()).unwrap().room_after(path.len(), levels, 10_000).is_some()
    };
    assert!(fits("/1/a", 1));
    assert!(!fits("/1/a", 2) && !fits("/1/a/b", 1) && !fits("/1/a/b/large", 0));
}
