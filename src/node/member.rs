//! A member that runs on threads of its own, inside any program.

use std::ffi::OsStr;
use std::thread::{self, JoinHandle};

use castd_actors::actor_system::StartError;
use castd_actors::framework::fail_stop;
use castd_client::Client;
use castd_common::logging::{Level, Notice};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{oneshot, watch};
use tokio_util::sync::CancellationToken;

use super::RunError;
use super::fatal::Fatal;
use super::run::{Control, Ending, Launch, Status, run};
use super::shutdown::Held;
use super::temporary::Temporary;
use crate::config::{Config, ConfigError, has_wal};

/// As large as the usual stack of a main thread.
const STACK_BYTES: usize = 8 << 20;

/// A cluster member inside this process.
///
/// **A failed file operation, a write that needs a damaged value, or a broken invariant ends the
/// whole process**, as in etcd. The cause then goes to the log and to stderr. A lack of threads can
/// end the process too. Other errors are returned.
///
/// The member leaves the signals, the umask and the limits of the process alone, and logs to the
/// global subscriber of `tracing`. Dropping it stops it, and blocks until its threads have ended.
///
/// ```no_run
/// # async fn example() -> Result<(), castd::RunError> {
/// let member = castd::Member::temporary().await?;
/// let client = member.client().await?;
/// client.put("greeting", "hello").await?;
/// member.stop().await
/// # }
/// ```
#[derive(Debug)]
#[must_use = "dropping a member stops it"]
pub struct Member {
    /// Closes once `ending` has its value.
    status: watch::Receiver<Status>,
    ending: Mutex<oneshot::Receiver<Result<Ending, RunError>>>,
    stop: CancellationToken,
    disconnect: CancellationToken,
    /// Cancelled when the ports and the directory are free.
    released: CancellationToken,
    thread: Option<JoinHandle<()>>,
}

impl Member {
    /// Starts a member, and returns once it has opened its ports and its data. It does not wait for
    /// a quorum; see [`Self::ready`]. Dropping this future drops the member, and so waits for a running
    /// conversion of etcd's data.
    ///
    /// # Errors
    /// When, for example, a port or the directory is in use, or the data is damaged. A field that its
    /// flag would refuse gives [`ConfigError::Invalid`].
    pub async fn start(config: Config) -> Result<Self, RunError> {
        Self::start_with(config, Launch::default(), None).await
    }

    /// Starts a cluster of one member for a test, and waits until it is ready. It listens on free
    /// loopback ports and does not sync its writes. Its directory is removed when it stops.
    ///
    /// # Errors
    /// When the system refuses a port or a file.
    pub async fn temporary() -> Result<Self, RunError> {
        Self::temporary_with(std::iter::empty::<&str>()).await
    }

    /// As [`Self::temporary`], with further flags of etcd. They override the member's own flags.
    ///
    /// ```no_run
    /// # async fn example() -> Result<(), castd::RunError> {
    /// let member = castd::Member::temporary_with(["--max-request-bytes=4096"]).await?;
    /// # member.stop().await
    /// # }
    /// ```
    ///
    /// # Errors
    /// Also when a flag is refused. `--data-dir`, `--wal-dir` and `--config-file` need [`Self::start`].
    pub async fn temporary_with(
        flags: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<Self, RunError> {
        let Temporary { config, dir, reserved_ports } = Temporary::new(flags)?;
        let launch = Launch { reserved_ports, is_temporary: true, ..Launch::default() };
        let member = Self::start_with(config, launch, Some(dir)).await?;
        member.ready().await?;
        Ok(member)
    }

    /// Waits until the member has caught up with its cluster, and serves clients. Without a quorum,
    /// this waits for ever. A later loss of the quorum does not show here.
    ///
    /// # Errors
    /// When the member has [stopped](Self::stopped).
    pub async fn ready(&self) -> Result<(), RunError> {
        self.wait_for(|status| status.is_ready).await;
        let has_ended = self.status.has_changed().is_err();
        if has_ended { Err(self.stopped().await) } else { Ok(()) }
    }

    /// The URLs at which clients on this host reach the member. Port 0 is replaced by the real port.
    pub fn endpoints(&self) -> Vec<String> {
        self.status.borrow().endpoints.clone()
    }

    /// Waits until the member is [ready](Self::ready), and connects to it. For TLS or a login, pass
    /// [`Self::endpoints`] to [`Client::builder`] instead.
    ///
    /// # Errors
    /// When the member has stopped, or the client cannot connect.
    pub async fn client(&self) -> Result<Client, RunError> {
        self.ready().await?;
        Ok(Client::builder(self.endpoints()).connect().await?)
    }

    /// Waits until the member stops by itself, and returns the cause, such as
    /// [`RunError::Removed`]. One call gets the cause, and later calls get [`RunError::Stopped`].
    pub async fn stopped(&self) -> RunError {
        self.wait_until_released().await.err().unwrap_or(RunError::Stopped)
    }

    /// Stops the member as SIGTERM stops `castd`: it hands over its leadership, and finishes the
    /// requests in progress. Afterwards, its ports and its directory are free.
    ///
    /// # Errors
    /// When the member had already [stopped](Self::stopped), and no call has returned the cause.
    pub async fn stop(self) -> Result<(), RunError> {
        self.request_stop();
        match self.wait_until_released().await {
            Err(RunError::Stopped) => Ok(()),
            result => result,
        }
    }

    async fn start_with(
        mut config: Config,
        launch: Launch,
        temporary: Option<TempDir>,
    ) -> Result<Self, RunError> {
        config.validate(has_wal(&config.wal_dir())).map_err(ConfigError::Invalid)?;
        // The program may change its working directory later.
        for dir in std::iter::once(&mut config.data_dir).chain(&mut config.dedicated_wal_dir) {
            *dir = std::path::absolute(&dir).map_err(RunError::system("resolve a directory"))?;
        }
        for notice in &config.notices {
            log(notice);
        }
        let member = Self::spawn(config, launch, temporary)?;
        let status = member.wait_for(|status| status.is_started).await;
        if status.is_started { Ok(member) } else { Err(member.stopped().await) }
    }

    /// Starts the member's main thread, which removes `temporary` at its end.
    pub(super) fn spawn(
        config: Config,
        launch: Launch,
        temporary: Option<TempDir>,
    ) -> Result<Self, RunError> {
        let (ending_sender, ending) = oneshot::channel();
        let (status_sender, status) = watch::channel(Status::default());
        let disconnect = CancellationToken::new();
        let stop = disconnect.child_token();
        let control =
            Control { status: status_sender, stop: stop.clone(), disconnect: disconnect.clone() };
        let released = CancellationToken::new();
        let release_guard = released.clone().drop_guard();
        let main = move || {
            let system = match actix_rt::Runtime::new() {
                Ok(runtime) => actix::System::with_tokio_rt(|| runtime),
                Err(error) => {
                    let _ = ending_sender.send(Err(StartError::Thread(error).into()));
                    return;
                }
            };
            let mut held = Held::default();
            // A panic must be reported before the channels close, or the program would exit first.
            let fatal = Fatal::new(&config, launch.owns_process).panic_report();
            let running = run(&config, launch, &control, &mut held);
            let _ = ending_sender.send(fail_stop("member", &fatal, || system.block_on(running)));
            drop(control);
            held.release(system);
            drop(temporary);
            drop(release_guard);
        };
        let thread = thread::Builder::new()
            .name("member".to_owned())
            .stack_size(STACK_BYTES)
            .spawn(main)
            .map_err(StartError::Thread)?;
        Ok(Self {
            status,
            ending: Mutex::new(ending),
            stop,
            disconnect,
            released,
            thread: Some(thread),
        })
    }

    /// Makes a later drop return without waiting for the threads.
    pub(super) fn detach(&mut self) {
        self.thread = None;
    }

    pub(super) fn request_stop(&self) {
        self.stop.cancel();
    }

    /// Returns the status once it meets `condition`, or the member has ended.
    pub(super) async fn wait_for(&self, condition: fn(&Status) -> bool) -> Status {
        let _ = self.status.clone().wait_for(condition).await;
        self.status.borrow().clone()
    }

    /// Waits until the member has ended. Some of its threads may still run.
    pub(super) async fn ending(&self) -> Result<Ending, RunError> {
        self.wait_for(|_| false).await;
        self.ending.lock().try_recv().unwrap_or(Err(RunError::Stopped))
    }

    async fn wait_until_released(&self) -> Result<(), RunError> {
        self.released.cancelled().await;
        match self.ending().await? {
            Ending::Requested => Ok(()),
            Ending::Removed => Err(RunError::Removed),
        }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        // Do not wait for clients: they may run on this thread, which the join blocks.
        self.disconnect.cancel();
        if let Some(thread) = self.thread.take() {
            let _ = thread.join();
        }
    }
}

fn log(notice: &Notice) {
    let fields: serde_json::Value = notice.fields.iter().cloned().collect();
    if notice.level >= Level::Warn {
        tracing::warn!(%fields, "{}", notice.message);
    } else {
        tracing::info!(%fields, "{}", notice.message);
    }
}
