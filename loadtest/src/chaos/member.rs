//! One member: a thread with the server's process and disk, in its own namespaces.
//!
//! Owns: the process, the file system it writes to, the network and mount namespaces of both.
//! Receives: jobs, one after the other.
//! Never: decides anything; all faults come from outside.
//!
//! When the thread ends, the kernel kills the process and removes the namespaces with their
//! mounts. Nothing of a member stays behind, however this program ends.

use std::fs::File;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::oneshot;

use super::disk::Disk;
use super::network;
use crate::error::LoadError;
use crate::process::cpu_time;
use crate::server::ServerProcess;

/// For castd: so little that most values are read from disk. etcd ignores it.
const MEMORY_BUDGET: &str = "1000000";

/// After SIGTERM; then the process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(30);

type Job = Box<dyn FnOnce(&mut MemberHost) + Send>;

#[derive(Debug, Clone)]
pub(crate) struct MemberConfig {
    pub(crate) name: String,
    /// The directory of the round, which contains that of the member.
    pub(crate) dir: PathBuf,
    /// Address in the network of namespaces; `None` to use the machine's network.
    pub(crate) address: Option<Ipv4Addr>,
    /// Whether the member gets its own file system.
    pub(crate) has_disk: bool,
}

/// The handle of a member's thread. Dropping it kills the member.
#[derive(Debug)]
pub(crate) struct MemberThread {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl MemberThread {
    /// Starts the thread and creates its namespaces. Returns also the TUN device of the network
    /// namespace.
    pub(crate) fn start(config: MemberConfig) -> Result<(Self, Option<File>), LoadError> {
        // The caller waits for each job, so one place would be enough.
        let (jobs, inbox) = sync_channel(4);
        let (ready_sender, ready) = sync_channel(1);
        let thread = std::thread::Builder::new()
            .name(config.name.clone())
            .spawn(move || run_thread(config, &ready_sender, &inbox))
            .map_err(LoadError::Runtime)?;
        let member = Self { jobs: Some(jobs), thread: Some(thread) };
        let device = ready.recv().map_err(|_| LoadError::Thread)??;
        Ok((member, device))
    }

    /// Runs a job on the member's thread and waits for its result.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        job: impl FnOnce(&mut MemberHost) -> T + Send + 'static,
    ) -> Result<T, LoadError> {
        let (reply, result) = oneshot::channel();
        let job: Job = Box::new(move |host| {
            // The caller is gone when the round was interrupted.
            let _ = reply.send(job(host));
        });
        let jobs = self.jobs.as_ref().ok_or(LoadError::Thread)?;
        jobs.try_send(job).map_err(|_| LoadError::Thread)?;
        result.await.map_err(|_| LoadError::Thread)
    }
}

impl Drop for MemberThread {
    fn drop(&mut self) {
        self.jobs = None;
        if let Some(thread) = self.thread.take() {
            // A panic has already been printed.
            let _ = thread.join();
        }
    }
}

fn run_thread(
    config: MemberConfig,
    ready: &SyncSender<Result<Option<File>, LoadError>>,
    jobs: &Receiver<Job>,
) {
    let device = config.address.map(network::enter_namespace).transpose();
    let device = device.map_err(|error| no_permission("a network namespace", error));
    let created = device.and_then(|device| Ok((device, MemberHost::create(config)?)));
    match created {
        Err(error) => {
            // The receiver waits for this message.
            let _ = ready.send(Err(error));
        }
        Ok((device, mut host)) => {
            let _ = ready.send(Ok(device));
            while let Ok(job) = jobs.recv() {
                job(&mut host);
            }
        }
    }
}

pub(super) fn no_permission(resource: &'static str, source: io::Error) -> LoadError {
    LoadError::Permission { resource, source }
}

/// What a member's thread owns.
#[derive(Debug)]
pub(crate) struct MemberHost {
    config: MemberConfig,
    /// Declared before the disk: it must be dropped first, because it uses the mount.
    process: Option<ServerProcess>,
    disk: Option<Disk>,
}

impl MemberHost {
    fn create(config: MemberConfig) -> Result<Self, LoadError> {
        let dir = config.dir.join(&config.name);
        std::fs::create_dir_all(&dir)
            .map_err(|error| LoadError::file("cannot create", &dir, error))?;
        let image = config.dir.join(format!("{}.ext4", config.name));
        let disk = config.has_disk.then(|| Disk::create(&image, &dir)).transpose();
        let disk = disk.map_err(|error| no_permission("a file system for a member", error))?;
        Ok(Self { config, process: None, disk })
    }

    pub(crate) fn data_dir(&self) -> PathBuf {
        self.config.dir.join(&self.config.name).join("data")
    }

    fn copy_dir(&self) -> PathBuf {
        self.config.dir.join(&self.config.name).join("copy")
    }

    /// Starts the server. Its output is appended to `<name>.log` in the directory of the round.
    pub(crate) fn start(&mut self, binary: &Path, args: &[String]) -> io::Result<()> {
        let mut command = Command::new(binary);
        command.arg("--name").arg(&self.config.name).arg("--data-dir").arg(self.data_dir());
        command.args(args);
        let log = self.config.dir.join(format!("{}.log", self.config.name));
        command.env("ETCD_MEMORY_BUDGET", MEMORY_BUDGET);
        self.process = Some(ServerProcess::start(command, &log)?);
        Ok(())
    }

    fn process(&mut self) -> io::Result<&mut ServerProcess> {
        self.process.as_mut().ok_or_else(|| io::Error::other("the member is not running"))
    }

    /// CPU time of the process; zero if none is running.
    pub(crate) fn cpu_time(&self) -> Duration {
        self.process.as_ref().and_then(|process| cpu_time(process.pid()).ok()).unwrap_or_default()
    }

    pub(crate) fn signal(&mut self, signal: Signal) -> io::Result<()> {
        self.process()?.signal(signal)
    }

    /// Kills the process and waits for its end.
    pub(crate) fn kill(&mut self) -> io::Result<()> {
        self.process()?;
        self.process = None;
        Ok(())
    }

    /// Sends SIGTERM and waits for the end of the process. Returns how long that took, or
    /// `None` if the process had to be killed.
    pub(crate) fn terminate(&mut self) -> io::Result<Option<Duration>> {
        let process = self.process()?;
        process.signal(Signal::TERM)?;
        let time = process.wait(STOP_TIMEOUT)?;
        self.process = None;
        Ok(time)
    }

    /// The exit status if the process has exited since the last check.
    pub(crate) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let status = process.exit_status()?;
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    pub(crate) fn is_running(&mut self) -> io::Result<bool> {
        self.exit_status()?;
        Ok(self.process.is_some())
    }

    /// Removes all data.
    pub(crate) fn wipe(&self) -> io::Result<()> {
        std::fs::remove_dir_all(self.data_dir())
    }

    /// Copies all data.
    pub(crate) fn save_data(&self) -> io::Result<()> {
        let status = Command::new("cp").arg("-a").args([self.data_dir(), self.copy_dir()]).status();
        if status?.success() { Ok(()) } else { Err(io::Error::other("cannot copy the data")) }
    }

    /// Replaces the data by its copy.
    pub(crate) fn restore_data(&self) -> io::Result<()> {
        self.wipe()?;
        std::fs::rename(self.copy_dir(), self.data_dir())
    }

    pub(super) fn disk(&mut self) -> io::Result<&mut Disk> {
        self.disk.as_mut().ok_or_else(|| io::Error::other("the member has no disk of its own"))
    }
}
