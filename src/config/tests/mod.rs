//! Tests of loading the configuration from the command line, the environment and a file. The
//! expected error messages are etcd's.

mod bootstrap;
mod command_line;
mod environment;
mod fields;
mod file;
mod names;
mod random_input;
mod rules;
mod support;
mod tls;

use castd_common::logging::{Level, Notice};

use super::{Config, Exit, Outcome, System, load_with};
use std::io;
use std::net::{IpAddr, Ipv4Addr};
use std::path::Path;

/// The default address of the host in these tests.
const HOST: IpAddr = IpAddr::V4(Ipv4Addr::new(10, 9, 8, 7));

/// Loads a configuration from command-line arguments, environment variables and the text of a
/// configuration file.
fn load(args: &[&str], env: &[(&str, &str)], file: &str) -> Outcome {
    let read_file = |path: &Path| match path.to_str() {
        Some("/etc/castd.yml") => Ok(file.as_bytes().to_vec()),
        _ => Err(io::Error::from_raw_os_error(2)),
    };
    let system = System { read_file: &read_file, default_host: &|| Ok(HOST), has_wal: &|_| false };
    let args = std::iter::once("castd").chain(args.iter().copied()).map(Into::into);
    let env = env.iter().map(|(key, value)| ((*key).into(), (*value).into()));
    load_with(args, env, &system)
}

#[track_caller]
fn config_from(args: &[&str]) -> Config {
    expect_config(load(args, &[], ""))
}

#[track_caller]
fn expect_config(outcome: Outcome) -> Config {
    match outcome {
        Outcome::Run(config) => *config,
        Outcome::Exit(exit) => panic!("rejected: {exit:?}"),
    }
}

#[track_caller]
fn expect_exit(outcome: Outcome) -> Exit {
    match outcome {
        Outcome::Run(_) => panic!("accepted"),
        Outcome::Exit(exit) => exit,
    }
}

/// Asserts that the configuration was rejected with exit code 1, and returns the logged error.
#[track_caller]
fn expect_error(outcome: Outcome) -> String {
    let exit = expect_exit(outcome);
    assert_eq!((exit.code, exit.stdout.as_str(), exit.stderr.as_str()), (1, "", ""));
    let line = exit.notices.iter().find(|line| line.message == "failed to verify flags");
    field(line.unwrap_or_else(|| panic!("{:?}", exit.notices)), "error")
}

fn field(line: &Notice, name: &str) -> String {
    let found = line.fields.iter().find(|(key, _)| *key == name);
    found.unwrap_or_else(|| panic!("{line:?}")).1.as_str().unwrap_or("").to_owned()
}

/// Returns the notice whose message is `message`. Panics if there is none.
#[track_caller]
fn notice<'a>(notices: &'a [Notice], message: &str) -> &'a Notice {
    notices.iter().find(|line| line.message == message).unwrap_or_else(|| panic!("{notices:?}"))
}

/// Returns the messages of all notices with the log level `level`.
fn messages(notices: &[Notice], level: Level) -> Vec<&str> {
    notices.iter().filter(|n| n.level == level).map(|n| n.message.as_str()).collect()
}
