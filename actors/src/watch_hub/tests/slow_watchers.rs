//! What compactions, stops and a full budget mean for watchers that are slow or quiet.

use super::*;

/// `N` watchers of `k` that are five large events behind, on one stream that has no room.
fn lagging_watchers<const N: usize>() -> (World, [i64; N]) {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let ids = std::array::from_fn(|_| world.watch(1, &request("k", "", 0)).watch_id);
    for _ in 0..5 {
        world.put_value("k", 20_000);
    }
    (world, ids)
}

/// The revisions that a watcher was told without events.
fn notifications(world: &World, id: i64) -> Vec<i64> {
    let is_notification =
        |r: &&WatchResponse| r.watch_id == id && !r.created && r.events.is_empty();
    world.responses(1).filter(is_notification).map(|r| r.header.unwrap().revision).collect()
}

fn notified(key: &str, start_revision: i64) -> WatchCreateRequest {
    WatchCreateRequest { progress_notify: true, ..request(key, "", start_revision) }
}

#[test]
fn synced_watcher_outlasts_a_compaction_for_a_minute() {
    for (seconds, expected) in [(60, None), (61, Some(6))] {
        let (mut world, [id]) = lagging_watchers();
        world.compact(6);
        world.tick(seconds);
        world.drain(1);
        assert_eq!(world.canceled_at(1, id), expected);
        assert_eq!(world.events(1, id).len(), if expected.is_none() { 5 } else { 0 });
        world.tick(1);
        assert_eq!(world.hub.views.oldest_revision(), None);
    }
}

#[test]
fn oldest_view_goes_only_when_the_views_exceed_their_bytes() {
    for (pool_bytes, expected) in [(1, Some(25)), (10 << 20, None)] {
        let (mut world, [id]) = lagging_watchers();
        world.kept_views.pool.resize(pool_bytes);
        world.compact(6);
        world.tick(1);
        assert!(world.hub.views.find(2).is_some(), "one view always fits");
        for revision in 7..=25 {
            world.put("k");
            world.compact(revision);
            world.tick(1);
            assert!(world.kept_views.pool.used() <= 4 * pool_bytes);
        }
        world.drain(1);
        assert_eq!(world.canceled_at(1, id), expected);
        world.tick(1);
        assert_eq!(world.kept_views.pool.used(), 0);
    }
}

#[test]
fn view_of_deferred_events_is_kept_until_they_are_read_or_too_old() {
    let (mut world, [_]) = lagging_watchers();
    world.set_budget_full(true);
    world.publish();
    world.drain(1);
    let slot = world.channels.chunks.pop().unwrap().1.deferred.unwrap().view;
    world.put("other");
    world.compact(7);
    world.tick(60);
    assert!(slot.get().unwrap().intact_revision() <= 6);
    world.tick(1);
    assert!(slot.get().is_none());
}

#[test]
fn stream_ends_when_large_event_waits_over_a_minute_after_compaction() {
    for (seconds, expected) in [(60, [5, 5]), (61, [1, 0])] {
        let (mut world, ids) = lagging_watchers::<2>();
        world.set_budget_full(true);
        world.room(1, 1);
        world.compact(6);
        world.tick(seconds);
        world.drain(1);
        assert_eq!(ids.map(|id| world.events(1, id).len()), expected);
        assert_eq!(world.channels.ended_at.contains_key(&1), seconds > 60);
    }
}

#[test]
fn chunks_are_small_while_the_budget_is_full() {
    let mut world = World::with(default_settings());
    world.hub.open(0, 1, None);
    let synced = world.watch(1, &request("k", "", 0)).watch_id;
    for size in (0..300).map(|n| if n % 100 == 50 { 100_000 } else { 100 }) {
        world.put_value("k", size);
    }
    world.publish();
    world.set_budget_full(true);
    let resumed = world.watch(1, &request("k", "", 2)).watch_id;
    world.drain(1);
    assert_eq!([synced, resumed].map(|id| world.events(1, id).len()), [300, 300]);
    let largest = world.channels.chunks.iter().map(|(_, chunk)| chunk.message_bytes()).max();
    assert!(largest < Some(4 << 10), "{largest:?}");
}

#[test]
fn events_count_as_unsent_until_their_chunks_are_dropped() {
    let (mut world, [_]) = lagging_watchers();
    let _ballast = world.hub.unsent.count(UNSENT_BYTES - 90_000, []);
    world.publish();
    world.drain(1);
    world.tick(1);
    assert!(!world.hub.unsent.has_room());
    world.channels.chunks.clear();
    assert!(world.hub.unsent.has_room());
}

#[test]
fn compaction_informs_passed_watchers_at_most_every_ten_seconds() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let requests =
        [notified("quiet", 0), notified("k", 0), notified("quiet", 9), request("quiet", "", 0)];
    let ids = requests.map(|request| world.watch(1, &request).watch_id);
    let told = |world: &World| ids.map(|id| notifications(world, id));
    world.room(1, 100);
    for revision in [2, 3] {
        world.put("k");
        world.compact(revision);
    }
    world.tick(9);
    assert_eq!(told(&world), [vec![2], vec![], vec![], vec![]]);
    world.tick(1);
    world.tick(20);
    assert_eq!(told(&world), [vec![2, 3], vec![], vec![], vec![]]);
}

#[test]
fn watcher_that_was_behind_is_informed_after_its_events() {
    let mut world = World::with(HubSettings { informs_all: true, ..default_settings() });
    world.hub.open(0, 1, None);
    let id = world.watch(1, &request("k", "", 0)).watch_id;
    for key in ["k", "k", "k", "other"] {
        world.put_value(key, 10_000);
    }
    world.compact(5);
    world.drain(1);
    world.tick(10);
    world.drain(1);
    assert_eq!(world.events(1, id), [2, 3, 4]);
    assert_eq!(notifications(&world, id), [5]);
    assert!(world.responses(1).next_back().unwrap().events.is_empty());
    world.hub.notify_progress();
    world.hub.notify_progress();
    world.drain(1);
    assert_eq!(notifications(&world, id), [5], "periodic notifications need the option");
}

#[test]
fn stop_waits_for_room_to_inform_synced_watchers() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let ids = [notified("k", 0), notified("k", 9), request("k", "", 0)]
        .map(|it| world.watch(1, &it).watch_id);
    world.put("other");
    world.publish();
    world.hub.inform_before_stop();
    world.serve();
    assert!(world.hub.has_running_round());
    world.drain(1);
    assert!(!world.hub.has_running_round());
    assert_eq!(ids.map(|id| notifications(&world, id)), [vec![2], vec![], vec![]]);
}

#[test]
fn stop_repeats_no_revision_that_a_watcher_was_told() {
    let mut world = World::new();
    world.hub.open(0, 1, None);
    let ids = [notified("k", 0), notified("quiet", 0)].map(|it| world.watch(1, &it).watch_id);
    let stop = |world: &mut World| {
        world.drain(1);
        world.hub.inform_before_stop();
        world.drain(1);
        ids.map(|id| notifications(world, id))
    };
    assert!(stop(&mut world).concat().is_empty(), "`created` has told revision 1");
    world.put("k");
    world.publish();
    assert_eq!(stop(&mut world), [vec![], vec![2]], "an event has told revision 2");
    assert_eq!(stop(&mut world), [vec![], vec![2]], "a notification has told revision 2");
    world.put("other");
    world.publish();
    world.ask(1, StreamRequest::Progress);
    assert_eq!(stop(&mut world), [vec![], vec![2]], "a progress response has told revision 3");
}
