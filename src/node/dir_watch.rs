//! Notices that a running member's directories are replaced or lost. The member would otherwise
//! acknowledge writes that go to its open log, and that no later start finds.

use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use castd_actors::ActorSystem;
use castd_actors::data_dir::BlockFileFailure;
use castd_actors::pinned::{self, DirLost};
use tokio::task::spawn_blocking;

use super::RunError;
use crate::config::Config;

const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// A directory that comes back within this time does not end the member.
const LOST_TIME_MAX: Duration = Duration::from_secs(5);

/// How often an only voter logs how to save its data.
const ADVICE_INTERVAL: Duration = Duration::from_secs(10);

/// The first damage that was found while the directory was gone. It ends the member once the
/// directory is back.
pub(super) type PostponedDamage = Arc<OnceLock<String>>;

/// Returns when the member must exit. An only voter whose directory is lost has the last copy of the
/// data in its open files. So it stays, and refuses writes until the directory is back.
pub(super) async fn watch(
    actors: &ActorSystem,
    config: &Config,
    damage: &PostponedDamage,
) -> RunError {
    let mut lost_since: Option<Instant> = None;
    let mut next_advice = Instant::now();
    loop {
        tokio::time::sleep(CHECK_INTERVAL).await;
        // Read before the inspection, which may miss a loss that begins meanwhile.
        let damage = damage.get();
        // In this order, a directory that is deleted and created again never looks merely replaced.
        let dir = config.member_dir();
        let inspected =
            spawn_blocking(move || (pinned::find_replaced(&dir), pinned::find_lost(&dir)));
        let Ok((replaced, lost)) = inspected.await else { continue };
        let Some(lost) = lost else {
            if let Some(replaced) = replaced {
                return replaced.into();
            }
            if let Some(reason) = damage {
                return BlockFileFailure(reason.clone()).into();
            }
            if lost_since.take().is_some() {
                actors.raft().set_directory_lost(false).await;
                tracing::info!("the data directory is back");
                next_advice = Instant::now();
            }
            continue;
        };
        let since = *lost_since.get_or_insert_with(Instant::now);
        let raft = actors.raft_status();
        if raft.voters == 1 && !raft.is_learner {
            actors.raft().set_directory_lost(true).await;
            if Instant::now() >= next_advice {
                log_advice(&lost, config);
                next_advice = Instant::now() + ADVICE_INTERVAL;
            }
        } else if since.elapsed() >= LOST_TIME_MAX {
            return lost.into();
        }
    }
}

fn log_advice(lost: &DirLost, config: &Config) {
    let endpoint = config.advertise_client_urls.first().map_or("URL", |url| url.as_str());
    tracing::error!(
        error = %lost,
        "refusing writes. This process may have the last copy of the data: before you stop it, run \
         'castctl --endpoints={endpoint} snapshot save backup.db'"
    );
}
