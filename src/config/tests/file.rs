//! Tests of reading the configuration file.

use castd_common::logging::{Level, Output};

use super::{Outcome, expect_config, expect_error, expect_exit, field, load, messages, notice};
use crate::config::table::{FileKey, all as all_flags};
use crate::config::{AutoCompaction, Discovery};
use castd_client::Credentials;
use std::time::Duration;

fn load_file(file: &str) -> Outcome {
    load(&["--config-file=/etc/castd.yml"], &[], file)
}

#[test]
fn file_values_are_parsed_in_etcd_format() {
    let config = expect_config(load_file(
        "name: 'x'\n\
         data-dir:\n\
         heartbeat-interval: 50\n\
         grpc-keepalive-timeout: 10000000000\n\
         watch-progress-notify-interval: 60000000000\n\
         listen-client-urls: http://127.0.0.1:1,unix:///run/x\n\
         log-outputs: [stdout]\n\
         log-level: debug\n\
         pre-vote: no\n\
         quota-backend-bytes: -1\n\
         auto-compaction-retention: \"1\"\n\
         socket-options: {reuse-port: true}\n\
         client-transport-security:\n\
         \x20 cert-file:\n\
         \x20 client-cert-auth: false\n\
         discovery-config: {token: '', client: {endpoints: []}}\n\
         initial-cluster-state: ''\n\
         Max-Txn-Ops: 7\n\
         max-request-bytes: 1e6\n",
    ));
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("x", Some("x.etcd")));
    assert_eq!((config.heartbeat_ms, config.max_txn_ops), (50, 7));
    assert_eq!(config.max_request_bytes, 1_000_000);
    assert_eq!(config.keepalive.timeout, Duration::from_secs(10));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(60));
    assert_eq!(config.listen.client_urls.len(), 2);
    assert_eq!(config.advertise_client_urls[0].as_str(), "http://localhost:2379");
    assert_eq!((config.log.level, config.log.outputs), (Level::Debug, vec![Output::Stdout]));
    assert!(!config.pre_vote && config.listen.reuse_port);
    assert_eq!(config.quota_backend_bytes, None);
    assert_eq!(config.auto_compaction, AutoCompaction::Periodic(Duration::from_secs(3600)));
    assert_eq!(config.initial_cluster.to_string(), "x=http://localhost:2380");
}

#[test]
fn file_may_be_json() {
    let config =
        expect_config(load_file(r#"{"name": "j", "snapshot-count": 5, "log-outputs": null}"#));
    assert_eq!((config.name.as_str(), config.snapshot_count), ("j", 5));
}

#[test]
fn lines_inside_brackets_may_be_indented_with_tabs() {
    let file =
        "discovery-config:\n  token: t\n  client:\n    endpoints: [\n\t'd:1',\n\t\t'e:2'\n\t]\n";
    let Discovery::V3(service) = expect_config(load_file(file)).discovery else { panic!() };
    assert_eq!(service.endpoints, ["d:1", "e:2"]);
}

#[test]
fn empty_file_keeps_all_defaults() {
    for file in ["", "\n# nothing\n", "---\n", "null"] {
        assert_eq!(expect_config(load_file(file)).name, "default", "{file:?}");
    }
}

#[test]
fn flags_and_variables_are_ignored_with_a_file() {
    let args = ["--config-file=/etc/castd.yml", "--name=flag", "--heartbeat-interval=0"];
    let env = [("ETCD_NAME", "variable"), ("ETCD_MAX_WALS", "x")];
    let config = expect_config(load(&args, &env, "name: file\n"));
    assert_eq!((config.name.as_str(), config.heartbeat_ms), ("file", 100));
    let line = notice(
        &config.notices,
        "loaded server configuration, other configuration command line flags and environment \
         variables will be ignored if provided",
    );
    assert_eq!(field(line, "path"), "/etc/castd.yml");
    let config =
        expect_config(load(&[], &[("ETCD_CONFIG_FILE", "/etc/castd.yml")], "name: file\n"));
    assert_eq!(config.name, "file");
}

#[test]
fn invalid_file_value_is_rejected_with_key_and_line() {
    let cases = [
        (
            "name: a\ngrpc-keepalive-timeout: 10s\n",
            "grpc-keepalive-timeout: invalid type: string \"10s\", expected a duration in integer \
             nanoseconds for grpc-keepalive-timeout (the unit is nanoseconds: write 10000000000) at line 2 column 25",
        ),
        (
            "heartbeat-interval: -1",
            "heartbeat-interval: invalid value: integer `-1`, expected a non-negative integer for \
             heartbeat-interval at line 1 column 21",
        ),
        (
            "name: 123",
            "name: invalid type: integer `123`, expected a string for name at line 1 column 7",
        ),
        (
            "pre-vote: 'true'",
            "pre-vote: invalid type: string \"true\", expected true or false for pre-vote at \
             line 1 column 11",
        ),
        (
            "max-concurrent-streams: 4294967296",
            "max-concurrent-streams: invalid value: integer `4294967296`, expected a non-negative \
             integer for max-concurrent-streams at line 1 column 25",
        ),
        (
            "log-outputs: stderr",
            "log-outputs: invalid type: string \"stderr\", expected a list of strings for \
             log-outputs at line 1 column 14",
        ),
        (
            "snapshot-count: 1.5",
            "snapshot-count: invalid type: floating point `1.5`, expected a non-negative integer \
             for snapshot-count at line 1 column 17",
        ),
        (
            "client-transport-security: 5",
            "client-transport-security: invalid type: integer `5`, expected an object for \
             client-transport-security at line 1 column 28",
        ),
        (
            "socket-options:\n  reuse-port: 1\n",
            "socket-options.reuse-port: invalid type: integer `1`, expected true or false for \
             socket-reuse-port at line 2 column 15",
        ),
        ("- a", "invalid type: sequence, expected an object with settings"),
        (
            "listen-client-urls: foo",
            "listen-client-urls: unexpected error setting up listen-client-urls: URL scheme must \
             be http, https, unix, or unixs: foo at line 1 column 21",
        ),
        (
            "initial-cluster-state: bar",
            "initial-cluster-state: unexpected clusterState \"bar\" at line 1 column 24",
        ),
        (
            "feature-gates: Foo=true",
            "feature-gates: unrecognized feature gate: Foo at line 1 column 16",
        ),
        ("a: b\n\u{feff}name: c", "a BOM must not appear inside a document at line 2, column 1"),
        ("a: b\r\nc: \x1a", "unexpected character: `\\u{1a}' at line 2, column 4"),
        ("name: a\nName: b", "Name: the key differs only in case from name at line 2 column 7"),
        ("a: *a", "alias references unknown anchor at line 1, column 4"),
        ("<<: a", "the merge key << needs an object or a list of objects"),
        ("[a]: b", "expected string scalar at line 1, column 1"),
        ("max-wals: !!int a", "invalid u128 at line 1, column 17"),
        ("a: b: c", "mapping values are not allowed in this context at line 1, column 5"),
    ];
    for (file, error) in cases {
        assert_eq!(expect_error(load_file(file)), format!("/etc/castd.yml: {error}"), "{file}");
    }
}

#[test]
fn unsupported_file_value_is_rejected_by_its_key() {
    let cases = [
        (
            "grpc-additional-server-options: [a]",
            "grpc-additional-server-options is not supported by castd: \
             castd uses another gRPC library",
        ),
        (
            "proxy: readonly",
            "proxy is not supported by castd: use 'castd gateway start', which also forwards the v2 API",
        ),
    ];
    for (file, error) in cases {
        assert_eq!(expect_error(load_file(file)), error, "{file}");
    }
}

#[test]
fn discovery_config_is_read_from_nested_object() {
    let config = expect_config(load_file(
        "name: a\ndiscovery-config:\n  token: t\n  client:\n    endpoints: ['d:1', 'http://e:2']\n\
         \x20   dial-timeout: 3000000000\n    auth: {username: u, password: p}\n",
    ));
    let Discovery::V3(service) = &config.discovery else { panic!("{:?}", config.discovery) };
    assert_eq!((service.token.as_str(), service.endpoints.len()), ("t", 2));
    assert_eq!(service.dial_timeout, Duration::from_secs(3));
    assert_eq!(service.credentials, Some(Credentials::new("u", "p")));
    assert_eq!(config.initial_cluster.to_string(), "a=http://localhost:2380");
}

#[test]
fn unknown_keys_are_logged_as_warning() {
    let config = expect_config(load_file("nme: a\ncert-file: b\nsocket-options: {foo: 1}\n"));
    let keys: Vec<String> = config
        .notices
        .iter()
        .filter(|line| line.message == "unknown key in the configuration file, ignored")
        .map(|line| field(line, "key"))
        .collect();
    assert_eq!(keys, ["nme", "cert-file", "socket-options.foo"]);
    assert_eq!(messages(&config.notices, Level::Error).len(), 0);
}

#[test]
fn unknown_key_gets_a_hint() {
    for (file, similar) in [
        ("data_dir: a", "data-dir"),
        ("peer-cert-file: a", "peer-transport-security.cert-file"),
        (
            "peer-transport-security: {client-auth: true}",
            "peer-transport-security.client-cert-auth",
        ),
    ] {
        let config = expect_config(load_file(file));
        let line = notice(&config.notices, "unknown key in the configuration file, ignored");
        assert_eq!(field(line, "hint"), format!("did you mean {similar}?"));
    }
}

#[test]
fn each_flag_that_the_file_ignores_gets_a_hint_how_to_set_it() {
    let hint = |file: &str| {
        let config = expect_config(load_file(file));
        field(notice(&config.notices, "unknown key in the configuration file, ignored"), "hint")
    };
    for flag in all_flags().filter(|flag| flag.is_on_command_line()) {
        let expected = match flag.file {
            FileKey::None => flag.env_variable(),
            FileKey::Inside(parent, key) if !parent.is_empty() => format!("{parent}.{key}?"),
            _ => continue,
        };
        let found = hint(&format!("{}: x", flag.name));
        assert!(found.ends_with(&expected), "{}: {found}", flag.name);
    }
    assert!(hint("peer-transport-security: {crl-file: x}").ends_with(" PeerTLSInfo.CRLFile?"));
    assert!(hint("client-transport-security: {key_file: x}").ends_with("security.key-file?"));
    assert!(hint("--client-crl-file: x").ends_with(" ClientTLSInfo.CRLFile?"));
    assert_eq!(hint("ETCD_QUOTA_BACKEND_BYTES: 1"), "did you mean quota-backend-bytes?");
    assert_eq!(hint("socket-options: {name: x}"), "did you mean name at the top level?");
}

#[test]
fn file_names_revocation_lists_by_the_fields_of_etcd() {
    let config = expect_config(load_file(
        "client-transport-security: &tls {cert-file: a, key-file: b, trusted-ca-file: c}\n\
         peer-transport-security: *tls\n\
         ClientTLSInfo: {CRLFile: clients}\n\
         peertlsinfo: {crlfile: peers}",
    ));
    assert_eq!(config.tls.client.revocation_list.as_deref(), Some("clients".as_ref()));
    assert_eq!(config.tls.peer.revocation_list.as_deref(), Some("peers".as_ref()));
}

#[test]
fn undocumented_restriction_is_refused_with_its_documented_key() {
    for (file, documented) in [
        ("PeerTLSInfo: {AllowedCN: a}", "use peer-transport-security.allowed-cn"),
        ("clienttlsinfo: {allowedHostname: a}", "use client-transport-security.allowed-hostname"),
        ("ClientTLSInfo: {CipherSuites: [49195]}", "use cipher-suites"),
    ] {
        let error = expect_error(load_file(file));
        assert!(error.contains(documented), "{error}");
    }
    // etcd overwrites the plural key.
    expect_config(load_file("PeerTLSInfo: {AllowedCN: , AllowedCNs: [a]}"));
}

#[test]
fn deprecated_keys_are_accepted_with_default_values() {
    let config = expect_config(load_file(
        "discovery:\ndiscovery-proxy:\ndiscovery-fallback: 'proxy'\nproxy: 'off'\n\
         proxy-failure-wait: 5000\nenable-v2: false\nexperimental-memory-mlock: true\n",
    ));
    assert!(config.notices.iter().any(|it| format!("{it:?}").contains("MemorySwapMax=0")));
}

#[test]
fn sample_files_of_etcd_are_accepted() {
    // This file has every value that `etcd.conf.yml.sample` sets in any etcd release from 3.4 to
    // 3.7.
    let config = expect_config(load_file(
        "name: 'default'\ndata-dir:\nwal-dir:\nsnapshot-count: 10000\nheartbeat-interval: 100\n\
         election-timeout: 1000\nquota-backend-bytes: 0\nmax-snapshots: 5\nmax-wals: 5\ncors:\n\
         listen-peer-urls: http://localhost:2380\nlisten-client-urls: http://localhost:2379\n\
         initial-advertise-peer-urls: http://localhost:2380\n\
         advertise-client-urls: http://localhost:2379\n\
         discovery:\ndiscovery-fallback: 'proxy'\ndiscovery-proxy:\ndiscovery-srv:\n\
         initial-cluster:\ninitial-cluster-token: 'etcd-cluster'\ninitial-cluster-state: 'new'\n\
         strict-reconfig-check: false\nenable-v2: true\nenable-pprof: true\nproxy: 'off'\n\
         proxy-failure-wait: 5000\nproxy-refresh-interval: 30000\nproxy-dial-timeout: 1000\n\
         proxy-write-timeout: 5000\nproxy-read-timeout: 0\n\
         client-transport-security:\n  cert-file:\n  key-file:\n  client-cert-auth: false\n\
         \x20 trusted-ca-file:\n  auto-tls: false\n\
         peer-transport-security:\n  cert-file:\n  key-file:\n  client-cert-auth: false\n\
         \x20 trusted-ca-file:\n  auto-tls: false\n  allowed-cn:\n  allowed-hostname:\n\
         self-signed-cert-validity: 1\ndebug: false\nlog-level: debug\nlogger: zap\n\
         log-outputs: [stderr]\nforce-new-cluster: false\nauto-compaction-mode: periodic\n\
         auto-compaction-retention: \"1\"\n\
         cipher-suites: [\n  TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,\n\
         \x20 TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384\n]\n\
         tls-min-version: 'TLS1.2'\ntls-max-version: 'TLS1.3'\n",
    ));
    assert!(config.enable_pprof);
    assert_eq!(config.initial_cluster.to_string(), "default=http://localhost:2380");
}

#[test]
fn further_document_is_logged_as_warning() {
    let warning = "further document in the configuration file, ignored";
    let config = expect_config(load_file("name: a\n---\nname: b\n"));
    assert_eq!(config.name, "a");
    assert_eq!(field(notice(&config.notices, warning), "position"), "line 3 column 1");
    let config = expect_config(load_file("name: a\n---\n"));
    assert!(!messages(&config.notices, Level::Warn).contains(&warning));
}

#[test]
fn key_without_value_does_not_conflict_with_discovery() {
    expect_config(load_file("initial-cluster:\ndiscovery-srv: example.com\n"));
}

#[test]
fn text_that_is_a_boolean_or_number_only_in_yaml_1_1_needs_no_quotes() {
    for name in ["n", "off", "007", "1_2", "inf", "4e81724"] {
        assert_eq!(expect_config(load_file(&format!("name: {name}"))).name, name);
    }
}

#[test]
fn deep_nesting_is_rejected() {
    let by_aliases = format!("a: &a x\n{}", "b: &b [*a, *a]\na: &a [*b, *b]\n".repeat(1000));
    assert!(expect_error(load_file(&"[".repeat(1000))).contains("recursion limit exceeded"));
    assert!(expect_error(load_file(&by_aliases)).contains("budget breached"));
    assert!(expect_error(load_file("a: &a [*a]")).contains("recursive references"));
}

#[test]
fn missing_file_is_rejected() {
    let outcome = load(&["--config-file=/nonexistent"], &[], "");
    assert_eq!(expect_error(outcome), "open /nonexistent: no such file or directory");
    let exit = expect_exit(load(&["--config-file=/nonexistent"], &[], ""));
    assert_eq!(exit.notices[0].message, "Running: ");
}
