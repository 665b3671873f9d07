//! Defines the settings in the "Member" section of `--help`.

use super::{BBOLT, CASTD, FileKey, Flag, SINCE_3_4, SINCE_3_5, SINCE_3_6, Section, Support};
use crate::config::value::Kind;

const fn flag(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Member, name, kind, default, SINCE_3_4, help)
}

/// Defines a flag that was added in etcd 3.5.
const fn flag35(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Member, name, kind, default, SINCE_3_5, help)
}

/// Defines a flag that was added in etcd 3.6.
const fn flag36(name: &'static str, kind: Kind, default: &'static str, help: &'static str) -> Flag {
    Flag::new(Section::Member, name, kind, default, SINCE_3_6, help)
}

pub(super) const FLAGS: &[Flag] = &[
    flag("name", Kind::Text, "default", "The name of the member."),
    flag("data-dir", Kind::Text, "", "The data directory. If it is not set, ${name}.etcd is used."),
    flag("wal-dir", Kind::Text, "", "A separate directory for the write-ahead log."),
    flag(
        "snapshot-count",
        Kind::Uint,
        "10000",
        "Applied entries between two truncations of the raft log in memory. As in etcd since 3.6, the log is truncated at least every 100 entries, so only a value below 100 has an effect.",
    ),
    flag36(
        "snapshot-catchup-entries",
        Kind::Uint,
        "5000",
        "The number of entries that stay in memory when the raft log is truncated, so that\n    \
         slow followers can catch up without a snapshot.",
    ),
    flag(
        "heartbeat-interval",
        Kind::Uint,
        "100",
        "The interval between the leader's heartbeats, in milliseconds.",
    ),
    flag(
        "election-timeout",
        Kind::Uint,
        "1000",
        "The election timeout, in milliseconds. It must be at least 5 times\n    \
         --heartbeat-interval, and at most 50000.",
    ),
    flag(
        "initial-election-tick-advance",
        Kind::Bool,
        "true",
        "Start the first election after startup without waiting for a full election timeout.",
    ),
    flag(
        "listen-peer-urls",
        Kind::Urls,
        "http://localhost:2380",
        "The URLs to listen on for peers. The scheme is http, https, unix or unixs.",
    ),
    flag(
        "listen-client-urls",
        Kind::Urls,
        "http://localhost:2379",
        "The URLs to listen on for gRPC and HTTP requests from clients. The scheme is http,\n    \
         https, unix or unixs.",
    ),
    flag(
        "listen-client-http-urls",
        Kind::Urls,
        "",
        "The URLs to listen on for HTTP requests from clients. If this flag is set, the URLs\n    \
         in --listen-client-urls serve only gRPC.",
    ),
    flag("max-snapshots", Kind::Uint, "5", "The maximum number of snapshot files (0: unlimited).")
        .no_effect("castd keeps at most two checkpoints of its store"),
    flag(
        "max-wals",
        Kind::Uint,
        "5",
        "The maximum number of obsolete WAL files to keep for reuse. castd never keeps more\n    \
         than 4, even if this flag is 0 or a larger number.",
    ),
    flag36(
        "memory-mlock",
        Kind::Bool,
        "false",
        "Lock the pages of etcd's database file in memory.",
    )
    .no_effect("locked memory could not be given back; to turn swap off, set MemorySwapMax=0 in the systemd unit, or memory.swap.max=0 in the cgroup"),
    flag(
        "quota-backend-bytes",
        Kind::Int,
        "0",
        "The space quota of the store, in bytes. 0 means 2 GiB, and a negative value disables\n    \
         the quota.",
    ),
    Flag::new(
        Section::Member,
        "auto-defrag-threshold-megabytes",
        Kind::Uint,
        "0",
        CASTD,
        "Defragment automatically when this many MiB of the store are unused, or when the\n    \
         store is close to its quota and has any unused space. 0 disables this.",
    ),
    Flag::new(
        Section::Member,
        "memory-budget",
        Kind::Uint,
        "0",
        CASTD,
        "The size of the value cache, in bytes. Values that are not in a checkpoint yet use\n    \
         additional memory. With 0, castd derives the size from the memory limit.",
    ),
    Flag::new(
        Section::Member,
        "serve-as-learner",
        Kind::Bool,
        "false",
        CASTD,
        "Serve all requests of clients while this member is a learner: it is then a read replica.",
    ),
    Flag::new(
        Section::Member,
        "watch-progress-for-all",
        Kind::Bool,
        "false",
        CASTD,
        "Tell all watchers their progress after a compaction and before a stop, not only those that\n    \
         have asked for progress notifications. Their programs must accept a response without events.",
    ),
    Flag::new(
        Section::Member,
        "cores",
        Kind::Uint,
        "0",
        CASTD,
        "The number of CPU cores to assume when starting network and watch threads. 0 means\n    \
         the number of cores that the process may use.",
    ),
    flag35("backend-bbolt-freelist-type", Kind::Text, "map", "The type of bbolt's free list.")
        .no_effect(BBOLT),
    flag(
        "backend-batch-interval",
        Kind::Duration,
        "0s",
        "The maximum time between two bbolt commits.",
    )
    .no_effect(BBOLT),
    flag(
        "backend-batch-limit",
        Kind::Int,
        "0",
        "The maximum number of operations in a bbolt commit.",
    )
    .no_effect(BBOLT),
    flag("max-txn-ops", Kind::Uint, "128", "The maximum number of operations in a transaction."),
    flag(
        "max-request-bytes",
        Kind::Uint,
        "1572864",
        "The maximum size of a client request, in bytes.",
    ),
    flag(
        "max-concurrent-streams",
        Kind::Uint32,
        "4294967295",
        "The maximum number of open HTTP/2 streams on a client connection.",
    ),
    flag(
        "grpc-keepalive-min-time",
        Kind::Duration,
        "5s",
        "The minimum time that a client must wait between two keepalive pings.",
    ),
    flag(
        "grpc-keepalive-interval",
        Kind::Duration,
        "2h",
        "The interval at which the member sends keepalive pings to a client, at least 1s. 0 disables pings.",
    ),
    flag(
        "grpc-keepalive-timeout",
        Kind::Duration,
        "20s",
        "How long the member waits for the reply to a keepalive ping before it closes the\n    \
         connection. 0 disables the timeout.",
    ),
    flag35("socket-reuse-port", Kind::Bool, "false", "Set SO_REUSEPORT on listeners.")
        .file(FileKey::Inside("socket-options", "reuse-port")),
    flag35("socket-reuse-address", Kind::Bool, "false", "Set SO_REUSEADDR on listeners.")
        .support(Support::AlwaysMet)
        .file(FileKey::Inside("socket-options", "reuse-address")),
    flag35(
        "raft-read-timeout",
        Kind::Duration,
        "5s",
        "The read timeout of peer connections, at least 5s.",
    )
    .file(FileKey::None),
    flag35(
        "raft-write-timeout",
        Kind::Duration,
        "5s",
        "The write timeout of peer connections, at least 5s.",
    )
    .file(FileKey::None),
    flag("enable-grpc-gateway", Kind::Bool, "true", "Serve the JSON gateway under /v3/."),
    flag36(
        "feature-gates",
        Kind::Gates,
        "",
        "A comma-separated list of feature gates, each written as Name=true or Name=false.",
    ),
    flag(
        "version",
        Kind::Bool,
        "false",
        "Print castd's version and the etcd version that it is compatible with, and exit.",
    )
    .file(FileKey::None),
    flag(
        "config-file",
        Kind::Text,
        "",
        "A YAML or JSON configuration file. If this flag is set, all other flags and\n    \
         environment variables are ignored.",
    )
    .file(FileKey::None),
];
