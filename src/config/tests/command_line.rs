//! Tests of parsing the command line.

use super::{config_from, expect_error, expect_exit, load, notice};
use crate::config::{CASTD_VERSION, Url};
use std::time::Duration;

#[test]
fn flag_forms_of_go_are_parsed() {
    for args in [
        &["--name=x", "--pre-vote=false"][..],
        &["-name=x", "-pre-vote=F"],
        &["--name", "x", "--pre-vote=0"],
        &["-name", "y", "--name", "x", "--pre-vote", "--pre-vote=False", "--"],
    ] {
        let config = config_from(args);
        assert_eq!((config.name.as_str(), config.pre_vote), ("x", false), "{args:?}");
    }
    assert_eq!(config_from(&["--wal-dir", "-odd"]).wal_dir().to_str(), Some("-odd"));
    assert_eq!(config_from(&["--wal-dir=a=b"]).wal_dir().to_str(), Some("a=b"));
}

#[test]
fn numbers_accept_go_base_prefixes() {
    let config = config_from(&["--heartbeat-interval=0x10", "--election-timeout=1_000"]);
    assert_eq!((config.heartbeat_ms, config.election_ms), (16, 1000));
    assert_eq!(config.election_ticks(), 62);
    assert_eq!(config.election_timeout(), Duration::from_millis(992));
}

#[test]
fn invalid_flags_fail_with_texts_of_go() {
    let cases: &[(&[&str], &str)] = &[
        (&["-foo"], "flag provided but not defined: -foo"),
        (&["--foo=3"], "flag provided but not defined: -foo"),
        (&["--client-cert-allowed-cn=a"], "flag provided but not defined: -client-cert-allowed-cn"),
        (&["--name"], "flag needs an argument: -name"),
        (&["---x"], "bad flag syntax: ---x"),
        (&["-=x"], "bad flag syntax: -=x"),
        (&["--=x"], "bad flag syntax: --=x"),
        (
            &["--heartbeat-interval=abc"],
            "invalid value \"abc\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--heartbeat-interval", "-1"],
            "invalid value \"-1\" for flag -heartbeat-interval: parse error",
        ),
        (
            &["--heartbeat-interval=99999999999999999999"],
            "invalid value \"99999999999999999999\" for flag -heartbeat-interval: value out of range",
        ),
        (
            &["--quota-backend-bytes=1x"],
            "invalid value \"1x\" for flag -quota-backend-bytes: parse error",
        ),
        (&["--pre-vote=maybe"], "invalid boolean value \"maybe\" for -pre-vote: parse error"),
        (
            &["--grpc-keepalive-timeout=5"],
            "invalid value \"5\" for flag -grpc-keepalive-timeout: parse error",
        ),
        (
            &["--max-concurrent-streams=-1"],
            "invalid value \"-1\" for flag -max-concurrent-streams: \
             strconv.ParseUint: parsing \"-1\": invalid syntax",
        ),
        (
            &["--max-concurrent-streams=4294967296"],
            "invalid value \"4294967296\" for flag -max-concurrent-streams: \
             strconv.ParseUint: parsing \"4294967296\": value out of range",
        ),
        (
            &["--initial-cluster-state=bar"],
            "invalid value \"bar\" for flag -initial-cluster-state: invalid value",
        ),
        (
            &["--v2-deprecation=x"],
            "invalid value \"x\" for flag -v2-deprecation: invalid value \"x\"",
        ),
        (
            &["--feature-gates=Foo=true"],
            "invalid value \"Foo=true\" for flag -feature-gates: unrecognized feature gate: Foo",
        ),
        (
            &["--feature-gates=AllAlpha"],
            "invalid value \"AllAlpha\" for flag -feature-gates: missing bool value for AllAlpha",
        ),
        (
            &["--feature-gates=AllAlpha=x"],
            "invalid value \"AllAlpha=x\" for flag -feature-gates: invalid value of AllAlpha=x, \
             err: strconv.ParseBool: parsing \"x\": invalid syntax",
        ),
    ];
    for (args, first_line) in cases {
        let exit = expect_exit(load(args, &[], ""));
        assert_eq!(exit.code, 2, "{args:?}");
        assert_eq!(exit.stderr.lines().next(), Some(*first_line));
        assert!(
            exit.stderr.lines().count() <= 3 && exit.stderr.contains("--help"),
            "{}",
            exit.stderr
        );
        assert!(exit.stdout.is_empty() && exit.notices.is_empty());
    }
}

#[test]
fn value_with_a_unit_is_refused_with_the_right_number() {
    for (name, value, hint) in [
        ("quota-backend-bytes", "8GB", "bytes: write 8000000000)"),
        ("quota-backend-bytes", "8Gi", "bytes: write 8589934592)"),
        ("auto-defrag-threshold-megabytes", "1GiB", "MiB: write 1024)"),
        ("election-timeout", "1s", "milliseconds: write 1000)"),
        ("auth-token-ttl", "5m", "seconds: write 300)"),
    ] {
        let variable = format!("ETCD_{}", name.to_uppercase().replace('-', "_"));
        for error in [
            expect_exit(load(&[&format!("--{name}"), value], &[], "")).stderr,
            expect_error(load(&[], &[(&variable, value)], "")),
            expect_error(load(&["--config-file=/etc/castd.yml"], &[], &format!("{name}: {value}"))),
        ] {
            assert!(error.contains(hint), "{error}");
        }
    }
}

#[test]
fn help_of_a_command_begins_with_its_own_text() {
    for (args, start) in
        [("castd join --help", "Usage: castd join"), ("check -h", "Usage: castd check")]
    {
        let help = expect_exit(crate::config::load(args.split(' ').map(Into::into), [])).stdout;
        assert!(help.starts_with(start) && help.contains("--election-timeout"), "{help}");
    }
}

#[test]
fn invalid_urls_fail_with_texts_of_etcd() {
    let cases = [
        ("foo", "URL scheme must be http, https, unix, or unixs: foo"),
        (
            "127.0.0.1:2379",
            "parse \"127.0.0.1:2379\": first path segment in URL cannot contain colon",
        ),
        ("localhost:2379", "URL scheme must be http, https, unix, or unixs: localhost:2379"),
        ("http://localhost", "URL address does not have the form \"host:port\": http://localhost"),
        ("http://localhost:1/a", "URL must not contain a path: http://localhost:1/a"),
        ("http://a:b", "parse \"http://a:b\": invalid port \":b\" after host"),
        ("http://a b:1", "parse \"http://a b:1\": invalid character \" \" in host name"),
        (":2379", "parse \":2379\": missing protocol scheme"),
        ("http://[::1:2379", "parse \"http://[::1:2379\": missing ']' in host"),
        ("unix://localhost:m0", "parse \"unix://localhost:m0\": invalid port \":m0\" after host"),
        ("http://a:1,", "URL scheme must be http, https, unix, or unixs: "),
    ];
    for (url, reason) in cases {
        let exit = expect_exit(load(&["--listen-client-urls", url], &[], ""));
        let message = format!("invalid value \"{url}\" for flag -listen-client-urls: {reason}");
        assert_eq!((exit.code, exit.stderr.lines().next()), (2, Some(message.as_str())));
    }
}

#[test]
fn urls_are_sorted_deduplicated_and_split() {
    let config = config_from(&[
        "--listen-client-urls",
        "unix:///run/b.sock,HTTP://[::1]:2379, http://127.0.0.1:1,http://127.0.0.1:1",
        "--advertise-client-urls=http://example.com:2379",
    ]);
    let texts: Vec<&str> = config.listen.client_urls.iter().map(Url::as_str).collect();
    assert_eq!(texts, ["http://127.0.0.1:1", "http://[::1]:2379", "unix:///run/b.sock"]);
    let [v4, v6, unix] = &config.listen.client_urls[..] else { panic!("{texts:?}") };
    assert_eq!((v4.host(), v4.port(), v4.socket_path()), ("127.0.0.1", Some(1), None));
    assert_eq!((v6.host(), v6.port()), ("::1", Some(2379)));
    let path = unix.socket_path().unwrap();
    assert_eq!((unix.port(), path.to_str()), (None, Some("/run/b.sock")));
    let relative = Url::parse("unix://a.sock").unwrap();
    assert_eq!(relative.socket_path().unwrap().to_str(), Some("a.sock"));
    assert_eq!(Url::parse("http://localhost:").unwrap().port(), Some(0));
}

#[test]
fn empty_url_list_keeps_default() {
    let config = config_from(&["--listen-peer-urls=", "--listen-metrics-urls="]);
    assert_eq!(config.listen.peer_urls[0].as_str(), "http://localhost:2380");
    assert!(config.listen.metrics_urls.is_empty());
}

#[test]
fn positional_argument_is_rejected() {
    for args in [&["foo"][..], &["--name=a", "--", "foo"], &["--pre-vote", "foo"]] {
        assert_eq!(expect_error(load(args, &[], "")), "\"foo\" is not a valid flag");
    }
    assert_eq!(expect_error(load(&["-"], &[], "")), "\"-\" is not a valid flag");
}

#[test]
fn help_and_version_are_printed() {
    for args in [&["-h"][..], &["--help"], &["--name=x", "-h=3"]] {
        let exit = expect_exit(load(args, &[], ""));
        assert_eq!(exit.code, 0);
        for section in ["\nMember:\n", "\nClustering:\n", "\nUnsafe feature:\n"] {
            assert!(exit.stdout.contains(section));
        }
        assert!(exit.stdout.contains("\n  --data-dir '${name}.etcd'\n"));
    }
    let exit = expect_exit(load(&["--version", "--name=x"], &[], ""));
    let lines: Vec<&str> = exit.stdout.lines().collect();
    assert_eq!((exit.code, lines[0]), (0, "etcd Version: 3.7.1"));
    assert_eq!(lines[1], format!("castd Version: {CASTD_VERSION}"));
    assert!(lines[2].starts_with("Git SHA: "));
}

#[test]
fn arguments_are_logged_at_start() {
    let config = config_from(&["--name=x"]);
    let line = notice(&config.notices, "Running: ");
    assert_eq!(line.fields, [("args", serde_json::json!(["castd", "--name=x"]))]);
    let exit = expect_exit(load(&["foo"], &[], ""));
    assert_eq!(exit.notices[0].message, "Running: ");
}

#[test]
#[cfg(unix)]
fn argument_without_utf8_is_rejected() {
    use std::os::unix::ffi::OsStringExt;
    let bad = std::ffi::OsString::from_vec(vec![b'-', 0xff]);
    let outcome = crate::config::load(["castd".into(), bad], []);
    let exit = expect_exit(outcome);
    assert_eq!(exit.code, 2);
    assert!(exit.stderr.starts_with("argument \"-\\xFF\" is not valid UTF-8\n"));
}
