//! The command line: commands and flags of etcdctl 3.7, the offline commands of 3.5, and `top`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::time::Duration;

use castd_common::cli::{Backup, Restore};
use castd_common::cli::{ignored_arguments, parse_go_duration};
use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use super::limit::Limit;
use super::undo::Undo;

/// A command line client for castd and etcd.
#[derive(Debug, Parser)]
#[command(
    after_help = "castctl options prints the options of all commands.",
    name = "castctl",
    help_template = super::help::template(&Command::augment_subcommands(clap::Command::new("castctl"))),
    infer_subcommands = true,
    subcommand_value_name = "command"
)]
pub(super) struct Cli {
    #[command(flatten)]
    pub(super) global: Global,
    /// Print the version.
    #[arg(long)]
    pub(super) version: bool,
    #[command(subcommand)]
    pub(super) command: Option<Command>,
}

/// Each flag can also be set by a variable: `--endpoints` by `ETCDCTL_ENDPOINTS`.
#[derive(Args, Clone, Debug)]
pub(super) struct Global {
    /// Addresses of the servers: host:port, http://, https://, unix:// or unixs://.
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_ENDPOINTS",
        hide = true,
        value_delimiter = ',',
        default_value = "127.0.0.1:2379"
    )]
    pub(super) endpoints: Vec<String>,
    /// Output format: simple, json, fields, table or protobuf.
    #[arg(
        short,
        long,
        global = true,
        env = "ETCDCTL_WRITE_OUT",
        hide = true,
        default_value = "simple"
    )]
    pub(super) write_out: String,
    /// Print keys, values and ids in hexadecimal.
    #[arg(long, global = true, env = "ETCDCTL_HEX", hide = true)]
    pub(super) hex: bool,
    /// Log connections and requests to standard error.
    #[arg(long, global = true, env = "ETCDCTL_DEBUG", hide = true)]
    pub(super) debug: bool,
    /// The largest request in bytes; 0 means 2 MiB.
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_MAX_REQUEST_BYTES",
        hide = true,
        default_value_t = 0
    )]
    pub(super) max_request_bytes: i64,
    /// The largest response in bytes; 0 means 2 GiB.
    #[arg(long, global = true, env = "ETCDCTL_MAX_RECV_BYTES", hide = true, default_value_t = 0)]
    pub(super) max_recv_bytes: i64,
    /// Timeout for connecting.
    #[arg(long, global = true, env = "ETCDCTL_DIAL_TIMEOUT", hide = true, default_value = "2s",
          value_parser = parse_go_duration)]
    pub(super) dial_timeout: Duration,
    /// Timeout for short commands.
    #[arg(long, global = true, env = "ETCDCTL_COMMAND_TIMEOUT", hide = true,
          value_parser = parse_go_duration)]
    pub(super) command_timeout: Option<Duration>,
    /// Interval of pings.
    #[arg(long, global = true, env = "ETCDCTL_KEEPALIVE_TIME", hide = true, default_value = "2s",
          value_parser = parse_go_duration)]
    pub(super) keepalive_time: Duration,
    /// Timeout for the response to a ping.
    #[arg(long, global = true, env = "ETCDCTL_KEEPALIVE_TIMEOUT", hide = true,
          default_value = "6s", value_parser = parse_go_duration)]
    pub(super) keepalive_timeout: Duration,
    /// The certificate of this client.
    #[arg(long, global = true, env = "ETCDCTL_CERT", hide = true)]
    pub(super) cert: Option<PathBuf>,
    /// The key of the certificate.
    #[arg(long, global = true, env = "ETCDCTL_KEY", hide = true)]
    pub(super) key: Option<PathBuf>,
    /// The CA certificates that servers' certificates are verified with.
    #[arg(long, global = true, env = "ETCDCTL_CACERT", hide = true)]
    pub(super) cacert: Option<PathBuf>,
    /// Do not verify the certificates of servers: for tests only.
    #[arg(long, global = true, env = "ETCDCTL_INSECURE_SKIP_TLS_VERIFY", hide = true)]
    pub(super) insecure_skip_tls_verify: bool,
    /// Connect without TLS to endpoints without a scheme, unless a certificate is given.
    #[arg(long, global = true, env = "ETCDCTL_INSECURE_TRANSPORT", hide = true,
          default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(super) insecure_transport: bool,
    /// The user, as name:password; asks for a password that is missing.
    #[arg(long, global = true, env = "ETCDCTL_USER", hide = true)]
    pub(super) user: Option<String>,
    /// The user's password.
    #[arg(long, global = true, env = "ETCDCTL_PASSWORD", hide = true)]
    pub(super) password: Option<String>,
    /// A JSON web token, instead of a user.
    #[arg(
        long,
        global = true,
        env = "ETCDCTL_AUTH_JWT_TOKEN",
        hide = true,
        hide_env_values = true
    )]
    pub(super) auth_jwt_token: Option<String>,
    /// The domain whose SRV records list the endpoints.
    #[arg(short = 'd', long, global = true, env = "ETCDCTL_DISCOVERY_SRV", hide = true)]
    pub(super) discovery_srv: Option<String>,
    /// The suffix of the service in the SRV records.
    #[arg(long, global = true, env = "ETCDCTL_DISCOVERY_SRV_NAME", hide = true)]
    pub(super) discovery_srv_name: Option<String>,
    /// Also use SRV records of endpoints without TLS.
    #[arg(long, global = true, env = "ETCDCTL_INSECURE_DISCOVERY", hide = true,
          default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(super) insecure_discovery: bool,
    /// Whether the command dials members directly, even if `HTTPS_PROXY` is set.
    #[arg(skip)]
    pub(super) ignores_https_proxy: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Print a key or a range of keys.
    Get(Get),
    /// Write a key.
    Put(Put),
    /// Delete a key or a range of keys.
    Del(Del),
    /// Carry out a transaction that is read from standard input.
    ///
    /// Three groups of lines, each ended by an empty line: conditions, requests if all are true,
    /// requests if one is not. For example:
    ///
    ///   mod("key1") > "0"
    ///
    ///   put key1 "new value"
    ///
    ///   put key1 "first value"
    #[command(alias = "t", verbatim_doc_comment)]
    Txn {
        /// Print what is asked for.
        #[arg(short, long)]
        interactive: bool,
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Print the changes of keys as they happen.
    Watch(Watch),
    /// Remove the history before a revision.
    Compaction {
        /// Wait until it is removed from the disk.
        #[arg(long)]
        physical: bool,
        #[arg(value_name = "<revision>")]
        args: Vec<String>,
    },
    /// Create, renew and revoke leases.
    Lease {
        #[command(subcommand)]
        command: Lease,
    },
    /// List and change the members of the cluster.
    Member {
        #[command(subcommand)]
        command: Member,
    },
    /// Health, status and hashes of the endpoints.
    Endpoint {
        /// Use the endpoints of all members.
        #[arg(long, global = true, env = "ETCDCTL_CLUSTER", hide_env = true)]
        cluster: bool,
        #[command(subcommand)]
        command: Endpoint,
    },
    /// List and disarm alarms.
    Alarm {
        #[command(subcommand)]
        command: Alarm,
    },
    /// Free the disk space of compacted revisions.
    #[command(arg = ignored_arguments())]
    Defrag {
        /// Use the endpoints of all members.
        #[arg(long)]
        cluster: bool,
        /// Use the data directory of a member that does not run, instead of endpoints.
        #[arg(long)]
        data_dir: Option<PathBuf>,
        /// That member's dedicated WAL directory, if it has one.
        #[arg(long, requires = "data_dir")]
        wal_dir: Option<PathBuf>,
    },
    /// Copy the data directory of a member, which may run.
    Backup(Backup),
    /// Transfer leadership to another member.
    MoveLeader {
        #[arg(value_name = "<member id>")]
        args: Vec<String>,
    },
    /// Save, check and restore backups.
    Snapshot {
        #[command(subcommand)]
        command: Snapshot,
    },
    /// Prepare the cluster for an older version.
    Downgrade {
        #[command(subcommand)]
        command: Downgrade,
    },
    /// Raise the cluster version. An older etcd cannot be a member afterwards. Only for castd.
    Upgrade {
        /// The new cluster version, such as 3.7.
        target_version: String,
    },
    /// Copy keys and their changes to another cluster.
    MakeMirror(MakeMirror),
    /// Hold a lock, until stopped or while a command runs.
    Lock {
        /// Seconds after which the lock is free if this process disappears.
        #[arg(long, default_value_t = 10)]
        ttl: i64,
        #[arg(value_name = "<name> [command]")]
        args: Vec<String>,
    },
    /// Take part in an election, or observe it.
    Elect {
        /// Print the leaders.
        #[arg(short, long)]
        listen: bool,
        #[arg(value_name = "<name> [proposal]")]
        args: Vec<String>,
    },
    /// Enable and disable authentication.
    Auth {
        #[command(subcommand)]
        command: Auth,
    },
    /// Manage users.
    #[command(alias = "u")]
    User {
        #[command(subcommand)]
        command: User,
    },
    /// Manage roles.
    #[command(aliases = ["r", "ro", "rol"])]
    Role {
        #[command(subcommand)]
        command: Role,
    },
    /// Measure whether the cluster is fast enough.
    Check {
        #[command(subcommand)]
        command: Check,
    },
    /// Show the members, who causes their load, and what needs attention.
    Top(Top),
    /// Limit the writes, reads and watchers of a user or a host. Only for castd.
    Limit {
        #[command(subcommand)]
        command: Limit,
    },
    #[command(flatten)]
    Undo(Undo),
    /// Print the version.
    #[command(arg = ignored_arguments())]
    Version,
    /// Generate a completion script.
    Completion {
        /// The shell.
        shell: Shell,
    },
    /// Print the flags of all commands.
    Options,
}

#[derive(Debug, Args)]
pub(super) struct Top {
    /// Print this many times and end, without clearing the screen.
    #[arg(long)]
    pub(super) count: Option<u64>,
    /// Time between two updates.
    #[arg(long, default_value = "1s", value_parser = parse_go_duration)]
    pub(super) interval: Duration,
    /// The views to print, or the first one on the screen [default: members].
    #[arg(long, value_delimiter = ',')]
    pub(super) view: Vec<TopView>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub(super) enum TopView {
    Members,
    Clients,
    Prefixes,
    Watchers,
    Slow,
    Mailboxes,
}

#[derive(Args, Debug)]
pub(super) struct Get {
    /// l (linearizable) or s (serializable).
    #[arg(long, default_value = "l")]
    pub(super) consistency: String,
    /// ASCEND or DESCEND.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) order: String,
    /// CREATE, KEY, MODIFY, VALUE or VERSION.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) sort_by: String,
    /// The most keys to print.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) limit: i64,
    /// Get all keys with this prefix.
    #[arg(long)]
    pub(super) prefix: bool,
    /// Get this key and all after it.
    #[arg(long)]
    pub(super) from_key: bool,
    /// The revision to read at.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) rev: i64,
    /// Print no values.
    #[arg(long)]
    pub(super) keys_only: bool,
    /// Print the number of keys; needs -w fields.
    #[arg(long)]
    pub(super) count_only: bool,
    /// Print values only; needs -w simple.
    #[arg(long)]
    pub(super) print_value_only: bool,
    /// Only keys that were created at this revision or later.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) min_create_rev: i64,
    /// Only keys that were created at this revision or earlier.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) max_create_rev: i64,
    /// Only keys that were changed at this revision or later.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) min_mod_rev: i64,
    /// Only keys that were changed at this revision or earlier.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) max_mod_rev: i64,
    /// Receive the keys in several parts.
    #[arg(long)]
    pub(super) stream: bool,
    #[arg(value_name = "<key> [range end]")]
    pub(super) args: Vec<OsString>,
}

#[derive(Args, Debug)]
pub(super) struct Put {
    /// The lease to attach the key to, in hexadecimal.
    #[arg(long, default_value = "0", hide_default_value = true)]
    pub(super) lease: String,
    /// Print the previous value.
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Keep the current value.
    #[arg(long)]
    pub(super) ignore_value: bool,
    /// Keep the current lease.
    #[arg(long)]
    pub(super) ignore_lease: bool,
    /// Without a value, it is read from standard input.
    #[arg(value_name = "<key> [value]")]
    pub(super) args: Vec<OsString>,
}

#[derive(Args, Debug)]
pub(super) struct Del {
    /// Delete all keys with this prefix.
    #[arg(long)]
    pub(super) prefix: bool,
    /// Print the deleted keys.
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Delete this key and all after it.
    #[arg(long)]
    pub(super) from_key: bool,
    /// Delete a range at once, without two seconds to change one's mind.
    #[arg(long)]
    pub(super) range: bool,
    #[arg(value_name = "<key> [range end]")]
    pub(super) args: Vec<OsString>,
}

#[derive(Args, Debug)]
pub(super) struct Watch {
    /// Read `watch` and `progress` commands from standard input.
    #[arg(short, long)]
    pub(super) interactive: bool,
    /// Watch all keys with this prefix.
    #[arg(long)]
    pub(super) prefix: bool,
    /// The revision to start at.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) rev: i64,
    /// Print previous values, too.
    #[arg(long)]
    pub(super) prev_kv: bool,
    /// Print the revision from time to time, even if nothing has changed.
    #[arg(long)]
    pub(super) progress_notify: bool,
    /// The keys; by default those of ETCDCTL_WATCH_KEY and ETCDCTL_WATCH_RANGE_END.
    #[arg(value_name = "<key> [range end]")]
    pub(super) args: Vec<String>,
    /// A command to run for each event.
    #[arg(last = true, value_name = "command")]
    pub(super) exec: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Lease {
    /// Create a lease.
    Grant {
        #[arg(value_name = "<ttl>")]
        args: Vec<String>,
    },
    /// End a lease and delete its keys.
    Revoke {
        #[arg(value_name = "<id>")]
        args: Vec<String>,
    },
    /// Print the remaining time of a lease.
    Timetolive {
        /// Print its keys, too.
        #[arg(long)]
        keys: bool,
        #[arg(value_name = "<id>")]
        args: Vec<String>,
    },
    /// List all leases.
    #[command(arg = ignored_arguments())]
    List,
    /// Renew a lease until stopped.
    KeepAlive {
        /// Renew it once.
        #[arg(long)]
        once: bool,
        #[arg(value_name = "<id>")]
        args: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Member {
    /// Add a member.
    Add {
        /// The peer URLs of the new member.
        #[arg(long, default_value = "", hide_default_value = true)]
        peer_urls: String,
        /// Add it without a vote.
        #[arg(long)]
        learner: bool,
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// Remove a member.
    Remove {
        #[arg(value_name = "<id>")]
        args: Vec<String>,
    },
    /// Change the peer URLs of a member.
    Update {
        /// The new peer URLs.
        #[arg(long, default_value = "", hide_default_value = true)]
        peer_urls: String,
        #[arg(value_name = "<id>")]
        args: Vec<String>,
    },
    /// Give a learner a vote.
    Promote {
        #[arg(value_name = "<id>")]
        args: Vec<String>,
    },
    /// List all members.
    #[command(arg = ignored_arguments())]
    List {
        /// l (linearizable) or s (serializable).
        #[arg(long, default_value = "l")]
        consistency: String,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Endpoint {
    /// Check whether each endpoint can read with a quorum.
    #[command(alias = "he", arg = ignored_arguments())]
    Health,
    /// Print the status of each endpoint.
    #[command(arg = ignored_arguments())]
    Status,
    /// Print the hash of each endpoint's history.
    #[command(arg = ignored_arguments())]
    Hashkv {
        /// The last revision to hash; 0 for the latest.
        #[arg(long, default_value_t = 0)]
        rev: i64,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Alarm {
    /// List all alarms.
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Disarm all alarms.
    Disarm {
        #[arg(hide = true)]
        args: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Snapshot {
    /// Save a backup of the whole store to a file.
    #[command(alias = "s")]
    Save {
        #[arg(value_name = "<filename>")]
        args: Vec<PathBuf>,
    },
    /// Restore a backup to a new data directory.
    Restore(Restore),
    /// Print hash, revision, entries and size of a backup.
    Status {
        #[arg(value_name = "<filename>")]
        args: Vec<PathBuf>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Downgrade {
    /// Check whether the cluster can be downgraded to a version.
    Validate {
        #[arg(value_name = "<version>")]
        args: Vec<String>,
    },
    /// Start a downgrade.
    Enable {
        #[arg(value_name = "<version>")]
        args: Vec<String>,
    },
    /// Cancel a downgrade.
    #[command(arg = ignored_arguments())]
    Cancel,
}

#[derive(Args, Debug)]
pub(super) struct MakeMirror {
    /// Copy the keys with this prefix only.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) prefix: String,
    /// Copy only the changes from this revision on.
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    pub(super) rev: i64,
    /// The most operations in a transaction; 0 for no limit.
    #[arg(long, default_value_t = 128)]
    pub(super) max_txn_ops: usize,
    /// Replace the prefix by this one.
    #[arg(long, default_value = "", hide_default_value = true)]
    pub(super) dest_prefix: String,
    /// Remove the prefix.
    #[arg(long)]
    pub(super) no_dest_prefix: bool,
    /// The certificate for the destination.
    #[arg(long)]
    pub(super) dest_cert: Option<PathBuf>,
    /// The key of this certificate.
    #[arg(long)]
    pub(super) dest_key: Option<PathBuf>,
    /// The CA certificates of the destination.
    #[arg(long)]
    pub(super) dest_cacert: Option<PathBuf>,
    /// Connect without TLS to a destination without a scheme, unless a certificate is given.
    #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true,
          default_missing_value = "true", action = clap::ArgAction::Set)]
    pub(super) dest_insecure_transport: bool,
    /// The user at the destination, as name:password.
    #[arg(long)]
    pub(super) dest_user: Option<String>,
    /// This user's password.
    #[arg(long)]
    pub(super) dest_password: Option<String>,
    #[arg(value_name = "<destination>")]
    pub(super) args: Vec<String>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Auth {
    /// Require users to log in. Gives the user root the role root.
    Enable,
    /// Let everybody do everything.
    Disable,
    /// Print whether authentication is enabled.
    Status,
}

#[derive(Debug, Subcommand)]
pub(super) enum User {
    /// Add a user.
    Add {
        /// Ask for the password; with =false, read it from standard input.
        #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true,
              default_missing_value = "true", action = clap::ArgAction::Set)]
        interactive: bool,
        /// The password.
        #[arg(long, default_value = "", hide_default_value = true)]
        new_user_password: String,
        /// The user logs in with a certificate only.
        #[arg(long)]
        no_password: bool,
        #[arg(value_name = "<name or name:password>")]
        args: Vec<String>,
    },
    /// Delete a user.
    Delete {
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// Print a user's roles.
    Get {
        /// Print the permissions of the roles, too.
        #[arg(long)]
        detail: bool,
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// List all users.
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Change a user's password.
    Passwd {
        /// Ask for the password; with =false, read it from standard input.
        #[arg(long, default_value = "true", num_args = 0..=1, require_equals = true,
              default_missing_value = "true", action = clap::ArgAction::Set)]
        interactive: bool,
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// Give a role to a user.
    GrantRole {
        #[arg(value_name = "<user> <role>")]
        args: Vec<String>,
    },
    /// Take a role from a user.
    RevokeRole {
        #[arg(value_name = "<user> <role>")]
        args: Vec<String>,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum Role {
    /// Add a role.
    Add {
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// Delete a role.
    Delete {
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// Print a role's permissions.
    Get {
        #[arg(value_name = "<name>")]
        args: Vec<String>,
    },
    /// List all roles.
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Allow a role to read or write keys.
    GrantPermission {
        #[command(flatten)]
        range: PermissionRange,
        #[arg(value_name = "<role> <read|write|readwrite> <key> [range end]")]
        args: Vec<String>,
    },
    /// Take a permission from a role.
    RevokePermission {
        #[command(flatten)]
        range: PermissionRange,
        #[arg(value_name = "<role> <key> [range end]")]
        args: Vec<String>,
    },
}

#[derive(Args, Debug)]
pub(super) struct PermissionRange {
    /// All keys with this prefix.
    #[arg(long)]
    pub(super) prefix: bool,
    /// This key and all after it.
    #[arg(long)]
    pub(super) from_key: bool,
}

#[derive(Debug, Subcommand)]
pub(super) enum Check {
    /// Write for a minute, and check throughput and latency.
    #[command(arg = ignored_arguments())]
    Perf(CheckOptions),
    /// Write many keys, and print the memory that they need.
    #[command(arg = ignored_arguments())]
    Datascale(CheckOptions),
}

#[derive(Args, Debug)]
pub(super) struct CheckOptions {
    /// s(mall), m(edium), l(arge) or xl(arge).
    #[arg(long, default_value = "s")]
    pub(super) load: String,
    /// The prefix of the keys that are written.
    #[arg(long)]
    pub(super) prefix: Option<String>,
    /// Compact the history afterwards.
    #[arg(long)]
    pub(super) auto_compact: bool,
    /// Defragment the store afterwards.
    #[arg(long)]
    pub(super) auto_defrag: bool,
}

#[cfg(test)]
#[test]
fn definition_is_valid() {
    <Cli as clap::CommandFactory>::command().debug_assert();
}
