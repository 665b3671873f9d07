//! `castd check` tests whether castd can replace the etcd member that runs with the same flags. The
//! command changes nothing.

mod advice;
mod hashes;
mod memory;

use std::fmt;
use std::io::{self, ErrorKind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use castd_actors::actor_system::data_dir::{MemberFiles, OpenError};
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_actors::peer_transport::Dialer;
use castd_client::ClientOptions;
use castd_common::cli::human_bytes;
use castd_common::expiry::{expiry_notice, unix_now};
use castd_common::logging::{Level, Output};
use castd_storage::auth::AuthState;
use castd_storage::cluster::MemberInfo;
use castd_storage::etcd::{
    EtcdError, StoredHistory, estimate_key_memory, read_cluster, read_identity,
};
use castd_storage::mixed::{Difference, EtcdRelease, Program};
use castd_storage::space::Space;
use castd_storage::wal::{self, WalError};
use castd_storage::{EtcdVersion, MemberId};
use castd_tls::Connector;
use futures_util::future::join_all;
use rustix::fs::{Access, access};

use crate::bootstrap::peers::{self, PeerError};
use crate::bootstrap::remote::{self, RemoteCluster, Requests};
use crate::config::{ClusterState, Config, Url};
use crate::memory::MemoryMonitor;
use crate::migration::both_data::describe_both;
use crate::migration::{MigrationError, check_no_kept_files, has_etcd_data};
use crate::node::options::server_options;
use crate::resources::plan::{OVERDRAWN, Plan, Resources};
use crate::tls;
use advice::{CALLS_THAT_NEED_A_LOGIN, commands_to_split, operations_to_avoid};
use hashes::{Compared, HashCheck};
use memory::check_memory;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Number of attempts to read etcd's database. A read can fail while etcd is writing to the file.
const READ_ATTEMPTS: usize = 10;
/// Free disk space that castd needs for its WAL and its next checkpoints.
const RESERVE_BYTES: u64 = 256 << 20;

const NO_MEMBER_RUNS: &str =
    "no member runs, so neither the peers' versions nor this member's data were checked";
const COMPACTED_MEANWHILE: &str = "after the cluster's last compaction, the data of this stopped member \
    could not be compared: start its etcd, and check again";

/// A problem that must be solved before castd replaces etcd.
#[derive(Debug, thiserror::Error)]
enum Problem {
    #[error("{0}")]
    Both(String),
    #[error(transparent)]
    Migration(#[from] MigrationError),
    #[error(transparent)]
    Etcd(#[from] EtcdError),
    #[error(transparent)]
    Wal(#[from] WalError),
    #[error(transparent)]
    Open(#[from] OpenError),
    #[error(transparent)]
    Peer(#[from] PeerError),
    #[error("{0}: {1}")]
    File(PathBuf, io::Error),
    #[error("{0} has no data of a member: castd would found a new cluster")]
    NoData(PathBuf),
    #[error("{dir} has {} free, and needs {}", human_bytes(*.free), human_bytes(*.needed))]
    Space { dir: PathBuf, free: u64, needed: u64 },
    #[error(
        "no member of the cluster answers; does one run, and accept this member's peer certificate? {}",
        .0.join("; ")
    )]
    NoCluster(Vec<String>),
    #[error(
        "the cluster has no member with this id or peer URL: it was removed, or is not added yet"
    )]
    NotAMember,
    #[error(
        "{name:?} runs etcd {release}, which applies some requests differently: update it to {update} or newer"
    )]
    Outdated { name: String, release: EtcdRelease, update: EtcdRelease },
    #[error(
        "authentication is enabled, and {name:?} runs etcd {release}, which checks fewer permissions in transactions: update it to {update} or newer"
    )]
    OutdatedForAuth { name: String, release: EtcdRelease, update: EtcdRelease },
    #[error(transparent)]
    Quarantine(castd_storage::Error),
    #[error("--force-new-cluster would remove all other members")]
    ForceNew,
    #[error("{0}")]
    Setting(String),
    #[error("an alarm is active: remove its cause, and disarm it first")]
    Alarm,
    #[error(
        "{0:?} has this member's peer URL and has run before, but the data directory is not that of {0:?}"
    )]
    OtherDirectory(String),
}

/// The results of all checks, as lines of text.
#[derive(Debug, Default)]
pub struct CheckReport {
    lines: Vec<String>,
    has_failed: bool,
}

impl CheckReport {
    /// Whether all checks have passed.
    pub fn is_ok(&self) -> bool {
        !self.has_failed
    }

    /// Adds the result of one check, as an `ok` line or a `FAIL` line.
    fn add(&mut self, subject: &str, result: Result<impl fmt::Display, impl fmt::Display>) {
        match result {
            Ok(text) => self.add_line("ok", subject, text),
            Err(problem) => self.add_failure(subject, problem),
        }
    }

    fn add_failure(&mut self, subject: &str, problem: impl fmt::Display) {
        self.has_failed = true;
        self.add_line("FAIL", subject, problem);
    }

    fn add_line(&mut self, verdict: &str, subject: &str, text: impl fmt::Display) {
        self.lines.push(format!("{verdict:<5}{subject:<14}{text}"));
    }
}

impl fmt::Display for CheckReport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let advice =
            if self.has_failed { "Do not start castd yet." } else { "castd can start here." };
        write!(f, "{}\n\n{advice}", self.lines.join("\n"))
    }
}

/// Checks settings, certificates, the data directory and the running cluster.
pub async fn check(config: &Config) -> CheckReport {
    let mut report = CheckReport::default();
    castd_common::os::raise_open_files_limit();
    let memory = MemoryMonitor::default();
    let plan = Plan::new(Resources::of_process(config, &memory));
    report.add("settings", check_settings(config, &plan, &memory));
    for notice in config.notices.iter().filter(|notice| notice.level == Level::Warn) {
        let fields: String =
            notice.fields.iter().map(|(name, value)| format!(" {name}={value}")).collect();
        report.add_line("note", "settings", notice.message.clone() + &fields);
    }
    let dialer = tls::check(config).await;
    report.add("certificates", dialer.as_ref().map(|_| "all that are configured can be used"));
    check_expiries(config, &mut report);
    report.add("directory", check_directory(config));
    report.add("free space", check_space(config));
    check_plan(config, &plan, &memory, &mut report);
    if let Ok(dialer) = dialer {
        note_logins(config, &dialer, &mut report).await;
        check_cluster(config, &dialer, &mut report).await;
    }
    report
}

/// Reports how castd would divide its resources, and checks that etcd's keys and history fit into
/// the memory planned for them.
fn check_plan(config: &Config, plan: &Plan, memory: &MemoryMonitor, report: &mut CheckReport) {
    report.add_line("ok", "plan", plan);
    if !plan.fits() {
        report.add_line("note", "plan", OVERDRAWN);
    }
    if let Ok(mut options) = server_options(config, plan, memory)
        && let Ok(limits) = plan.connections(config.initial_cluster.members().len())
    {
        options.max_connections = limits;
        report.add_line("ok", "connections", memory.limit_clients(options.client_budget()));
    }
    if has_etcd_data(&config.snap_dir()).unwrap_or(false) {
        match with_retries(|| estimate_key_memory(&config.snap_dir().join("db"))) {
            Ok(memory) => report.add("memory", check_memory(memory, plan)),
            Err(error) => {
                let text =
                    format!("not estimated; try again when etcd is idle or stopped: {error}");
                report.add_line("note", "memory", text);
            }
        }
    }
}

/// Reports certificates that have expired or expire soon.
fn check_expiries(config: &Config, report: &mut CheckReport) {
    let now = unix_now();
    let options = [config.tls.client.clone(), config.tls.peer.clone()];
    for (file, expires_at) in tls::expiries(&options) {
        let Some(notice) = expiry_notice(&file.to_string_lossy(), expires_at, now) else {
            continue;
        };
        // An expired CA is only a note, because it may no longer be in use.
        let is_ca =
            options.iter().any(|tls_options| tls_options.trusted_ca.as_ref() == Some(&file));
        let fails = expires_at <= now && !is_ca;
        report.has_failed |= fails;
        report.add_line(if fails { "FAIL" } else { "note" }, "certificates", notice);
    }
}

/// Checks that the server options are valid, that the log files are writable, and that
/// `--force-new-cluster` is not set.
fn check_settings(
    config: &Config,
    plan: &Plan,
    memory: &MemoryMonitor,
) -> Result<&'static str, Problem> {
    server_options(config, plan, memory).map_err(Problem::Setting)?;
    for output in &config.log.outputs {
        let Output::File(path) = output else { continue };
        // If the log file does not exist yet, its directory must be writable.
        let target = if path.metadata().is_ok() { path.clone() } else { path.with_file_name(".") };
        access(target, Access::WRITE_OK)
            .map_err(|error| Problem::File(path.clone(), error.into()))?;
    }
    if config.force_new_cluster { Err(Problem::ForceNew) } else { Ok("castd accepts them") }
}

/// Checks that castd can access the data directory and start on its content. Returns a description
/// of that content.
fn check_directory(config: &Config) -> Result<String, Problem> {
    let snap_dir = config.snap_dir();
    let wal_dir = config.wal_dir();
    let dir = config.data_dir.display();
    for path in [&config.member_dir(), &snap_dir, &wal_dir] {
        let rights = Access::READ_OK | Access::WRITE_OK | Access::EXEC_OK;
        access(nearest_existing(path), rights)
            .map_err(|error| Problem::File(path.clone(), error.into()))?;
    }
    let has_etcd_data = match has_etcd_data(&snap_dir) {
        Err(MigrationError::Both(_)) => {
            return Err(Problem::Both(describe_both(&snap_dir, &wal_dir)));
        }
        found => found?,
    };
    if has_etcd_data {
        // The migration will move etcd's files aside and keep them, so their new paths must be
        // free.
        check_no_kept_files(&snap_dir, &wal_dir)?;
        if stored_cluster(config).is_some_and(|cluster| !cluster.alarms.is_empty()) {
            return Err(Problem::Alarm);
        }
        let member_id = read_identity(&wal_dir)?.member_id;
        Ok(format!("{dir} has etcd's data of member {member_id}"))
    } else if wal::exists(&wal_dir)? {
        MemberFiles { snap_dir: &snap_dir, wal_dir: &wal_dir, scratch_dir: &config.data_dir }
            .check()?;
        // A quarantine marks castd's data as possibly corrupt.
        let quarantine =
            Quarantine::read(&snap_dir).map_err(|error| Problem::File(snap_dir, error))?;
        match quarantine.error() {
            Some(error) => Err(Problem::Quarantine(error)),
            None => Ok(format!("{dir} has data of castd; its keys and values were not read")),
        }
    } else if config.initial_cluster_state == ClusterState::Existing {
        Ok(format!("{dir} has no data: castd will join as a new member"))
    } else {
        Err(Problem::NoData(config.data_dir.clone()))
    }
}

/// The directory if it exists, or else its nearest existing ancestor.
fn nearest_existing(dir: &Path) -> &Path {
    dir.ancestors().find(|dir| dir.metadata().is_ok()).unwrap_or(Path::new("."))
}

/// Checks the free disk space. The migration copies etcd's data and keeps etcd's files, so it needs
/// free space equal to the size of etcd's database, plus a reserve.
fn check_space(config: &Config) -> Result<String, Problem> {
    let check = |dir: PathBuf, needed: u64| {
        let space =
            Space::of(nearest_existing(&dir)).map_err(|error| Problem::File(dir.clone(), error))?;
        let free = space.map_or(0, |space| space.free_bytes);
        if free < needed { Err(Problem::Space { dir, free, needed }) } else { Ok(free) }
    };
    let db_bytes = config.snap_dir().join("db").metadata().map_or(0, |db| db.len());
    let needed = RESERVE_BYTES + db_bytes;
    check(config.wal_dir(), RESERVE_BYTES)?;
    let free = check(config.snap_dir(), needed)?;
    Ok(format!("{} free, {} needed", human_bytes(free), human_bytes(needed)))
}

/// If authentication is enabled, adds a note about the calls that need a login in castd but not in
/// older etcd releases. The note is left out if this member's etcd is known to require these logins
/// too.
async fn note_logins(config: &Config, dialer: &Dialer, report: &mut CheckReport) {
    if !stored_cluster(config).is_some_and(|stored| stored.auth.is_enabled()) {
        return;
    }
    let urls: Vec<String> = config.advertise_peer_urls.iter().map(Url::to_string).collect();
    let versions = remote::versions(&urls, Requests::new(dialer, REQUEST_TIMEOUT)).await;
    let release = versions.and_then(|versions| EtcdRelease::parse(&versions.server));
    // `TxnPermissions` is etcd's most recent permission fix. A release that has this fix also has
    // the earlier fixes that require a login.
    let may_lack_fixes =
        release.is_none_or(|release| release.fix_for(Difference::TxnPermissions).is_some());
    if may_lack_fixes {
        report.add_line("note", "clients", CALLS_THAT_NEED_A_LOGIN);
    }
}

/// Checks the running cluster: that this member belongs to it, that each peer runs a compatible
/// release of etcd or castd, and that all members have the same data.
async fn check_cluster(config: &Config, dialer: &Dialer, report: &mut CheckReport) {
    let options = Requests::new(dialer, REQUEST_TIMEOUT);
    let cluster = match find_cluster(config, options).await {
        Ok(Some(cluster)) => cluster,
        Ok(None) => {
            report.add_line("note", "members", NO_MEMBER_RUNS);
            return;
        }
        Err(problem) => {
            report.add_failure("members", problem);
            return;
        }
    };
    let own_id = read_identity(&config.wal_dir()).ok().map(|identity| identity.member_id);
    let identify_requests =
        cluster.members.iter().map(|member| peers::identify(cluster.id, member, options));
    let mut answering = Vec::new();
    let mut is_member = false;
    // The distinct etcd releases that the other members run.
    let mut releases = Vec::new();
    let stored = stored_cluster(config);
    let has_auth = stored.as_ref().is_some_and(|stored| stored.auth.is_enabled());
    for (member, identified) in cluster.members.iter().zip(join_all(identify_requests).await) {
        let is_advertised = |url: &Url| member.peer_urls.contains(&url.to_string());
        let is_own =
            own_id == Some(member.id) || config.advertise_peer_urls.iter().any(is_advertised);
        if is_own {
            is_member = true;
            note_missing_listeners(member, config, report);
        }
        if let Ok((_, url)) | Err(PeerError::Unsupported { url, .. }) = &identified {
            answering.push((member, url.clone()));
        }
        let name = member.name.clone();
        let result = match identified {
            _ if is_own && !may_have_data_of(member, own_id, config) => {
                Err(Problem::OtherDirectory(name))
            }
            // This member's etcd may have stopped already, and its version does not matter.
            Err(_) if is_own => Ok(format!("member {} is this one", member.id)),
            Err(error) => Err(error.into()),
            Ok((program, _)) => {
                if let Program::Etcd(release) = program
                    && !is_own
                    && !releases.contains(&release)
                {
                    releases.push(release);
                }
                check_program(name, program, is_own, has_auth)
            }
        };
        report.add("members", result);
    }
    if !is_member {
        report.add_failure("members", Problem::NotAMember);
    }
    if !releases.is_empty() {
        check_etcd_peers(stored.as_ref(), &releases, report);
    }
    if cluster.members.len() > 1 {
        note_peer_settings(config, report);
    }
    let is_own_and_stopped = |member: &&MemberInfo| {
        Some(member.id) == own_id && answering.iter().all(|(other, _)| other.id != member.id)
    };
    let stopped = cluster.members.iter().find(is_own_and_stopped);
    let voting_members = cluster.members.iter().filter(|member| !member.is_learner);
    let voters = voting_members.map(|member| member.id).collect();
    let hashes =
        HashCheck { members: answering, voters, requests: options, client: client_options(config) };
    if hashes.members.len() > 1 {
        report.add("hashes", hashes.run().await);
    }
    if let Some(stopped) = stopped {
        check_stopped_member(config, stopped, &hashes, report).await;
    }
}

/// Reports the precautions that are needed while peers run the etcd `releases`. `stored` is the
/// cluster state in etcd's database, if the data directory has such a database.
fn check_etcd_peers(
    stored: Option<&castd_storage::cluster::ClusterState>,
    releases: &[EtcdRelease],
    report: &mut CheckReport,
) {
    for advice in releases.iter().copied().flat_map(operations_to_avoid) {
        report.add_line("note", "members", advice);
    }
    if let Some(stored) = stored {
        check_roles(&stored.auth, report);
        note_upgrade_order(stored, releases, report);
    } else {
        report.add_line(
            "note",
            "roles",
            "not checked without etcd's database: run this check also at a member that runs etcd",
        );
    }
}

/// Adds a note about the settings that must be equal on all members, but cannot be queried.
fn note_peer_settings(config: &Config, report: &mut CheckReport) {
    let learners = config.max_learners;
    let checkpoints = config.lease_checkpoint;
    let text = format!(
        "peers do not tell their settings: make sure that all have --max-learners={learners} and \
         the gate LeaseCheckpoint={checkpoints}"
    );
    report.add_line("note", "members", text);
}

/// Compares this member's database file with the data of its peers. This is used when this member's
/// etcd does not answer, and so cannot be asked for a hash.
async fn check_stopped_member(
    config: &Config,
    stopped: &MemberInfo,
    hashes: &HashCheck<'_>,
    report: &mut CheckReport,
) {
    if hashes.members.is_empty() {
        report.add_line("note", "hashes", NO_MEMBER_RUNS);
        return;
    }
    let compared = match with_retries(|| StoredHistory::read(&config.snap_dir().join("db"))) {
        Ok(history) => hashes.run_for_stopped(stopped, &history).await,
        Err(error) => Err(error.into()),
    };
    match compared {
        Ok(Compared::Equal(text)) => report.add_line("ok", "hashes", text),
        Ok(Compared::Compacted) => report.add_line("note", "hashes", COMPACTED_MEANWHILE),
        Err(problem) => report.add_failure("hashes", problem),
    }
}

/// The members, alarms and users in etcd's database, if the data directory has one.
fn stored_cluster(config: &Config) -> Option<castd_storage::cluster::ClusterState> {
    let stored = with_retries(|| read_cluster(&config.snap_dir(), &config.wal_dir()));
    stored.ok().map(|(_, cluster)| cluster)
}

/// Calls `read` until it succeeds, at most [`READ_ATTEMPTS`] times.
fn with_retries<T>(read: impl Fn() -> Result<T, EtcdError>) -> Result<T, EtcdError> {
    for _ in 1..READ_ATTEMPTS {
        if let Ok(value) = read() {
            return Ok(value);
        }
    }
    read()
}

/// Reports each role whose permissions etcd and castd may order differently. Such a role fails the
/// check if authentication is enabled. Otherwise it only gets a note.
fn check_roles(auth: &AuthState, report: &mut CheckReport) {
    for role in auth.ambiguous_roles() {
        let commands = commands_to_split(auth, role).join("\n    ");
        let text = format!(
            "role {role:?} has over twelve permissions, and several for one key, so castd may apply a \
             repeated grant differently from etcd. These commands make it safe:\n    {commands}"
        );
        if auth.is_enabled() {
            report.add_failure("roles", text);
        } else {
            report.add_line("note", "roles", text);
        }
    }
}

/// If the cluster version is below 3.7, advises in which order to upgrade to etcd 3.7 and to
/// replace etcd with castd.
///
/// The order matters because etcd versions apply entries by different rules, and etcd's files do
/// not record which rules the peers use. Right after replacing etcd, castd therefore uses the rules
/// of the cluster version.
fn note_upgrade_order(
    stored: &castd_storage::cluster::ClusterState,
    releases: &[EtcdRelease],
    report: &mut CheckReport,
) {
    if stored.is_at_least(EtcdVersion::V3_7) {
        return;
    }
    let text = if releases.iter().any(|release| release.version == EtcdVersion::V3_7) {
        "etcd 3.7 runs at a lower cluster version: finish that upgrade or downgrade before the swap \
             (beside a castd, with 'castctl upgrade 3.7'). Otherwise, during the swap, send no transaction \
             that writes and also reads a compacted, future or forbidden range"
    } else {
        "upgrade an etcd to 3.7 only while every castd runs, and then run 'castctl upgrade 3.7'"
    };
    report.add_line("note", "members", text);
}

/// Adds a note for each peer URL of `member` that has no listener with the same scheme and port in
/// `--listen-peer-urls`. This is not a failure, because a proxy or NAT may be in front of the
/// listener.
fn note_missing_listeners(member: &MemberInfo, config: &Config, report: &mut CheckReport) {
    for url in member.peer_urls.iter().flat_map(|url| Url::parse(url)) {
        let has_same_scheme_and_port =
            |listener: &Url| (listener.scheme(), listener.port()) == (url.scheme(), url.port());
        if !config.listen.peer_urls.iter().any(has_same_scheme_and_port) {
            let text = format!(
                "peers connect to {url}, but --listen-peer-urls has another scheme or port"
            );
            report.add_line("note", "settings", text);
        }
    }
}

/// Whether the data directory can belong to `member`. `own_id` is the member id in etcd's files, if
/// the directory has such files.
fn may_have_data_of(member: &MemberInfo, own_id: Option<MemberId>, config: &Config) -> bool {
    match own_id {
        Some(id) => id == member.id,
        // Without etcd's files, there are two acceptable cases. The member has never started, and
        // so has published no client URLs. Or the directory may hold data in castd's format.
        None => member.client_urls.is_empty() || config.snap_dir().metadata().is_ok(),
    }
}

/// Checks that the member `name` runs a release of etcd or castd that is compatible with this
/// castd. The check always passes for this member itself (`is_own`), because castd replaces its
/// etcd.
fn check_program(
    name: String,
    program: Program,
    is_own: bool,
    has_auth: bool,
) -> Result<String, Problem> {
    if let Program::Etcd(release) = program
        && !is_own
    {
        if has_auth && let Some(update) = release.fix_for(Difference::TxnPermissions) {
            return Err(Problem::OutdatedForAuth { name, release, update });
        }
        if let Some(update) = release.required_update() {
            return Err(Problem::Outdated { name, release, update });
        }
    }
    Ok(format!("{name:?} runs {program}"))
}

/// Fetches the member list from the first peer URL that answers. Tries the members stored in etcd's
/// database, then this member's own URLs, then `--initial-cluster`.
///
/// Returns `None` if the whole cluster is stopped: this member has data, but every connection
/// is refused.
async fn find_cluster(
    config: &Config,
    options: Requests<'_>,
) -> Result<Option<RemoteCluster>, Problem> {
    let cluster_id = read_identity(&config.wal_dir()).ok().map(|identity| identity.cluster_id);
    let stored_members =
        stored_cluster(config).into_iter().flat_map(|cluster| cluster.members.into_values());
    let stored_urls = stored_members.flat_map(|member| member.peer_urls);
    let mut urls: Vec<Url> = stored_urls.flat_map(|url| Url::parse(&url)).collect();
    let has_castd_data = !has_etcd_data(&config.snap_dir())? && wal::exists(&config.wal_dir())?;
    let mut have_all_stopped = has_castd_data || !urls.is_empty();
    let configured = config.initial_cluster.members().values().flatten();
    for url in config.advertise_peer_urls.iter().chain(configured) {
        if !urls.contains(url) {
            urls.push(url.clone());
        }
    }
    let mut failures = Vec::new();
    for url in urls {
        let answer = remote::cluster_at(&url, options).await;
        let is_refused =
            answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::ConnectionRefused);
        have_all_stopped &= is_refused;
        let failure = match answer {
            Ok(cluster) if cluster_id.is_none_or(|id| id == cluster.id) => {
                return Ok(Some(cluster));
            }
            Ok(_) => format!("{url} belongs to another cluster than the data directory"),
            Err(error) => format!("{url}: {error}"),
        };
        failures.push(failure);
    }
    if have_all_stopped { Ok(None) } else { Err(Problem::NoCluster(failures)) }
}

/// Client options that use the certificate and the CAs of this member's client listeners.
fn client_options(config: &Config) -> ClientOptions {
    let tls = Connector::load(&config.tls.client).ok().map(Arc::new);
    ClientOptions { tls, ..ClientOptions::default() }
}
