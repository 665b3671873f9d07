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
use std::path::PathBuf;
use std::process::{Command, ExitStatus};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;
use std::time::Duration;

use rustix::process::Signal;
use tokio::sync::oneshot;

use super::disk::Disk;
use super::network;
use super::process::ServerProcess;
use crate::error::LoadError;

/// After SIGTERM; then the process is killed.
const STOP_TIMEOUT: Duration = Duration::from_secs(60);

type Job = Box<dyn FnOnce(&mut MemberHost) + Send>;

#[derive(Debug, Clone)]
pub(super) struct HostConfig {
    pub(super) name: String,
    /// The directory of the cluster, which contains that of the member.
    pub(super) dir: PathBuf,
    /// Address in the network of namespaces; `None` to use the machine's network.
    pub(super) address: Option<Ipv4Addr>,
    /// Whether the member gets its own file system.
    pub(super) has_disk: bool,
}

/// The handle of a member's thread. Dropping it kills the member.
#[derive(Debug)]
pub(super) struct MemberThread {
    jobs: Option<SyncSender<Job>>,
    thread: Option<JoinHandle<()>>,
}

impl MemberThread {
    /// Starts the thread and creates its namespaces. Returns also the TUN device of the network
    /// namespace.
    pub(super) fn start(config: HostConfig) -> Result<(Self, Option<File>), LoadError> {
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
    pub(super) async fn run<T: Send + 'static>(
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
    config: HostConfig,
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
pub(super) struct MemberHost {
    config: HostConfig,
    /// Declared before the disk: it must be dropped first, because it uses the mount.
    process: Option<ServerProcess>,
    disk: Option<Disk>,
}

impl MemberHost {
    fn create(config: HostConfig) -> Result<Self, LoadError> {
        let dir = config.dir.join(&config.name);
        std::fs::create_dir_all(&dir)
            .map_err(|error| LoadError::file("cannot create", &dir, error))?;
        let image = config.dir.join(format!("{}.ext4", config.name));
        let disk = config.has_disk.then(|| Disk::create(&image, &dir)).transpose();
        let disk = disk.map_err(|error| no_permission("a file system for a member", error))?;
        Ok(Self { config, process: None, disk })
    }

    pub(super) fn data_dir(&self) -> PathBuf {
        self.config.dir.join(&self.config.name).join("data")
    }

    fn copy_dir(&self) -> PathBuf {
        self.config.dir.join(&self.config.name).join("copy")
    }

    /// Starts the server on its data directory, and returns its process id. Its output is appended to
    /// `<name>.log`.
    pub(super) fn start(&mut self, mut command: Command) -> io::Result<u32> {
        command.arg("--data-dir").arg(self.data_dir());
        let log = self.config.dir.join(format!("{}.log", self.config.name));
        Ok(self.process.insert(ServerProcess::start(command, &log)?).pid())
    }

    pub(super) fn signal(&mut self, signal: Signal) -> io::Result<()> {
        let process = self.process.as_ref();
        process.ok_or_else(|| io::Error::other("the member is not running"))?.signal(signal)
    }

    /// Waits for the end of the process. Returns false if it had to be killed.
    pub(super) fn wait_exit(&mut self) -> io::Result<bool> {
        self.process.take().map_or(Ok(true), |mut process| process.wait(STOP_TIMEOUT))
    }

    /// The exit status if the process has exited since the last check.
    pub(super) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        let Some(process) = &mut self.process else { return Ok(None) };
        let status = process.exit_status()?;
        if status.is_some() {
            self.process = None;
        }
        Ok(status)
    }

    pub(super) fn is_running(&mut self) -> io::Result<bool> {
        self.exit_status()?;
        Ok(self.process.is_some())
    }

    /// Removes all data.
    pub(super) fn wipe(&self) -> io::Result<()> {
        std::fs::remove_dir_all(self.data_dir())
    }

    /// Copies all data.
    pub(super) fn save_data(&self) -> io::Result<()> {
        let status = Command::new("cp").arg("-a").args([self.data_dir(), self.copy_dir()]).status();
        if status?.success() { Ok(()) } else { Err(io::Error::other("cannot copy the data")) }
    }

    /// Replaces the data by its copy.
    pub(super) fn restore_data(&self) -> io::Result<()> {
        self.wipe()?;
        std::fs::rename(self.copy_dir(), self.data_dir())
    }

    pub(super) fn disk(&mut self) -> io::Result<&mut Disk> {
        self.disk.as_mut().ok_or_else(|| io::Error::other("the member has no disk of its own"))
    }
}
