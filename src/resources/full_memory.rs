//! Logs when the keys begin to fill the memory, and when they no longer do. A small voter may get no
//! put that it could refuse, so its log is the only warning before the kernel kills it.

use std::time::Duration;

use castd_actors::actor_system::ActorSystem;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn log_changes(actors: &ActorSystem) -> ! {
    let mut logged = None;
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        let full_member = actors.member_full_of_keys();
        if full_member == logged {
            continue;
        }
        logged = full_member;
        let view = actors.view();
        let used_bytes = view.key_memory().used_bytes;
        let limit_bytes = actors.key_room(&view).bytes;
        match full_member {
            Some(id) => tracing::warn!(
                { "full-member-id" = %id, "used-bytes" = used_bytes, "limit-bytes" = limit_bytes },
                "refusing puts: the keys fill the memory"
            ),
            None => tracing::info!("accepting puts again: the keys fit into the memory"),
        }
    }
}
