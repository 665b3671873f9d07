//! The types of the fields of [`Config`], which has every server flag of etcd 3.4 to 3.7.

// Owns: the table of settings and etcd's validation rules; rejects settings that castd does
// not support yet. Receives: arguments, environment variables, the file's bytes. Sends: a
// typed `Config`, or the output to print before exiting. Never: exits, prints, or reads
// the process environment.

mod assemble;
mod auth;
mod bootstrap;
mod checks;
mod environment;
pub(crate) mod error;
mod fields;
mod file;
pub(crate) mod gates;
pub(crate) mod help;
mod initial_cluster;
mod join;
pub(crate) mod model;
mod redact;
mod settings;
mod start_log;
mod support;
mod syntax;
pub(crate) mod table;
#[cfg(test)]
mod tests;
mod tls;
mod units;
mod url;
mod value;
mod yaml;

pub(crate) use assemble::has_wal;
pub(crate) use bootstrap::{check_same_urls, needs_lookup};
pub(crate) use error::ConfigError;
pub(crate) use help::CASTD_VERSION;
pub use initial_cluster::InitialCluster;
pub use join::JoinOptions;
pub(crate) use model::Config;
pub use model::{
    AuthConfig, AutoCompaction, ClusterState, Discovery, DiscoveryService, Feature, KeepAlive,
    Listen, MetricsDetail, TlsConfig, TokenKind, TraceOptions,
};
pub(crate) use redact::redact_arguments;
pub use url::{Scheme, Url};

pub use crate::auth::JwtOptions;

use castd_common::cli::nearest;
use castd_common::logging::{Level, LogConfig, Notice, plain_io_error};
use environment::{EnvironmentError, Variables};
use settings::Settings;
use std::ffi::{OsStr, OsString};
use std::io;
use std::net::{IpAddr, UdpSocket};
use std::path::Path;
use syntax::Parsed;
use value::Value;

/// The result of reading the configuration.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// Run a member with this configuration.
    Run(Box<Config>),
    /// Print the given output, and exit without starting a member.
    Exit(Exit),
}

/// Output and exit code of a process that does not start a member.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Exit {
    /// The process exit code.
    pub code: u8,
    /// Text for standard output.
    pub stdout: String,
    /// Text for standard error.
    pub stderr: String,
    /// Log lines, written after `stdout` and `stderr`.
    pub notices: Vec<Notice>,
    /// The logger configuration with which to write `notices`. It is the default configuration if
    /// loading ended before the log flags were read.
    pub log: LogConfig,
}

/// The operating system calls that loading a configuration needs. Tests replace them with fakes.
pub(crate) struct System<'a> {
    /// Reads the configuration file.
    pub read_file: &'a dyn Fn(&Path) -> io::Result<Vec<u8>>,
    /// Returns the host's default address. The member advertises this address if it listens on
    /// `0.0.0.0` and no advertised URL is configured.
    pub default_host: &'a dyn Fn() -> io::Result<IpAddr>,
    /// Tells whether a directory contains a WAL file.
    pub has_wal: &'a dyn Fn(&Path) -> bool,
}

const REAL_SYSTEM: System<'static> = System {
    read_file: &|path| std::fs::read(path),
    default_host: &default_host,
    has_wal: &has_wal,
};

impl Config {
    /// Reads etcd's flags, without the program's name. `ETCD_` variables are ignored.
    ///
    /// # Errors
    /// When the program `castd` would refuse the flags, or an argument is no setting.
    pub fn from_args(
        args: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<Self, ConfigError> {
        let flags = args.into_iter().map(|arg| arg.as_ref().to_owned());
        let command_line = std::iter::once("castd".into()).chain(flags);
        match Loader::new(&REAL_SYSTEM).load(command_line, []) {
            Ok(config) if config.join.is_none() => Ok(config),
            Ok(_) | Err(EarlyExit::Output(_)) => Err(ConfigError::Command),
            Err(EarlyExit::Usage(error)) => Err(ConfigError::Syntax(error)),
            Err(EarlyExit::Invalid(error)) => Err(ConfigError::Invalid(error)),
            Err(EarlyExit::Conflict) => unreachable!("there are no variables"),
        }
    }
}

/// Reads the configuration. `args` begins with the program name.
pub(crate) fn load(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Outcome {
    load_with(args, env, &REAL_SYSTEM)
}

/// Reads the configuration, and uses `system` for all that it needs to know about the host.
/// [`load`] calls this function with the real operating system.
pub(crate) fn load_with(
    args: impl IntoIterator<Item = OsString>,
    env: impl IntoIterator<Item = (OsString, OsString)>,
    system: &System<'_>,
) -> Outcome {
    let mut loader = Loader::new(system);
    let early_exit = match loader.load(args, env) {
        Ok(config) => return Outcome::Run(Box::new(config)),
        Err(early_exit) => early_exit,
    };
    let Loader { notices, log, .. } = loader;
    let mut exit = Exit { code: 0, stdout: String::new(), stderr: String::new(), notices, log };
    match early_exit {
        EarlyExit::Output(text) => exit.stdout = text,
        EarlyExit::Usage(error) => {
            exit.code = 2;
            exit.stderr =
                format!("{error}\nUsage: run 'castd --help' for all commands and flags.\n");
        }
        EarlyExit::Invalid(_) | EarlyExit::Conflict => {
            exit.code = 1;
            // As in etcd, the reason is logged as a warning. `--log-level` must not hide it.
            exit.log.level = exit.log.level.min(Level::Warn);
        }
    }
    Outcome::Exit(exit)
}

/// The reason why the process exits without starting a member.
enum EarlyExit {
    /// The text of the help or of the version.
    Output(String),
    /// The command line cannot be parsed.
    Usage(String),
    /// The configuration is invalid. `Loader::notices` has this error too.
    Invalid(String),
    /// A variable conflicts with a flag. `Loader::notices` has the error.
    Conflict,
}

/// Loads a configuration. The logger is not open yet, so log lines are buffered in `notices` and
/// written later.
struct Loader<'a> {
    notices: Vec<Notice>,
    log: LogConfig,
    system: &'a System<'a>,
}

impl<'a> Loader<'a> {
    fn new(system: &'a System<'a>) -> Self {
        Self { notices: Vec::new(), log: LogConfig::early(), system }
    }

    /// Parses the command line, handles `--help` and `--version`, and builds the configuration.
    fn load(
        &mut self,
        args: impl IntoIterator<Item = OsString>,
        env: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Config, EarlyExit> {
        let args = to_strings(args)
            .map_err(|arg| EarlyExit::Usage(format!("argument {arg:?} is not valid UTF-8")))?;
        let mut flags = args.clone();
        let mut settings = Settings::defaults();
        let join = join::take(&mut flags).map_err(|error| EarlyExit::Usage(error.to_string()))?;
        let after_program_name = flags.get(1..).unwrap_or(&[]);
        let parsed = syntax::parse(after_program_name, &mut settings).map_err(EarlyExit::Usage)?;
        let positional = match parsed {
            Parsed::Help => {
                let usage = match args[0].as_str() {
                    _ if join.is_some() => help::JOIN_USAGE,
                    "check" => help::CHECK_USAGE,
                    _ => help::USAGE,
                };
                return Err(EarlyExit::Output(format!("{usage}\n{}", help::help())));
            }
            Parsed::Flags { positional } => positional,
        };
        // The success cases return from inside this `match`. Its value is an error message, which
        // is logged below.
        let error = match positional {
            Some(arg) => {
                let command = nearest(
                    &arg,
                    ["check", "join", "health", "gateway", "grpc-proxy", "--version", "--help"],
                );
                let hint = command
                    .map(|name| format!("; did you mean 'castd {name}'?"))
                    .unwrap_or_default();
                format!("{} is not a valid flag{hint}", castd_common::go::quote(&arg))
            }
            None if settings.bool("version") => return Err(EarlyExit::Output(help::version())),
            None => match self.build_config(settings, env, join) {
                Ok(Some(mut config)) => {
                    self.log_arguments(&args);
                    config.notices.splice(..0, self.notices.drain(..));
                    return Ok(config);
                }
                Ok(None) => return Err(EarlyExit::Conflict),
                Err(error) => error,
            },
        };
        self.log_arguments(&args);
        self.notices.push(Notice::warn("failed to verify flags").with("error", error.as_str()));
        if error == checks::ADVERTISE_UNSET {
            let notice = Notice::warn("advertise client URLs are not set");
            self.notices.push(notice.with("error", error.as_str()));
        }
        Err(EarlyExit::Invalid(error))
    }

    fn log_arguments(&mut self, args: &[String]) {
        self.notices.push(Notice::info("Running: ").with("args", redact_arguments(args.to_vec())));
    }

    /// Builds and validates the configuration. `settings` holds the values from the command line.
    /// If there is a configuration file, these values are discarded and only the file counts.
    /// Otherwise the `ETCD_` environment variables are added to them.
    ///
    /// Returns `Ok(None)` if a variable conflicts with a flag. That error has already been added to
    /// `self.notices`.
    fn build_config(
        &mut self,
        mut settings: Settings,
        env: impl IntoIterator<Item = (OsString, OsString)>,
        join: Option<JoinOptions>,
    ) -> Result<Option<Config>, String> {
        let variables = etcd_variables(env)?;
        let file = match settings.text("config-file") {
            "" => environment::get(&variables, "ETCD_CONFIG_FILE").map(str::to_owned),
            path => Some(path.to_owned()),
        };
        match file {
            Some(path) => settings = self.read_file(&path)?,
            None => match environment::apply(&variables, &mut settings, &mut self.notices) {
                Ok(()) => {}
                Err(EnvironmentError::InvalidValue(text)) => return Err(text),
                Err(EnvironmentError::Conflict(line)) => {
                    self.notices.push(line);
                    return Ok(None);
                }
            },
        }
        self.notices.extend(settings.resolve_aliases()?);
        let has_data = (self.system.has_wal)(&assemble::wal_dir(&settings));
        clear_unwanted_defaults(&mut settings);
        self.log = checks::logging(&settings)?;
        checks::check(&settings, has_data, &mut self.notices)?;
        self.notices.extend(support::check(&settings, has_data)?);
        let log = self.log.clone();
        let mut config =
            assemble::assemble(&mut settings, has_data, log, self.system, &mut self.notices)?;
        config.validate(has_data)?;
        if join.is_some() {
            config.join = join;
            config.initial_cluster_state = ClusterState::Existing;
        }
        config.notices.push(start_log::notice(&config, &settings, has_data));
        Ok(Some(config))
    }

    /// Returns the default settings, overridden by the configuration file at `path`.
    fn read_file(&mut self, path: &str) -> Result<Settings, String> {
        let bytes = (self.system.read_file)(Path::new(path))
            .map_err(|e| format!("open {path}: {}", plain_io_error(&e)))?;
        let mut settings = Settings::defaults();
        file::apply(&bytes, &mut settings, &mut self.notices)
            .map_err(|e| format!("{path}: {e}"))?;
        let text = "loaded server configuration, other configuration command line flags and \
                    environment variables will be ignored if provided";
        self.notices.push(Notice::info(text).with("path", path));
        Ok(settings)
    }
}

/// Clears two default values that do not fit the other settings:
/// - The advertised client URLs, if a flag or a variable sets `--listen-client-urls`. Validation
///   then requires `--advertise-client-urls`.
/// - The initial cluster, if discovery is used.
fn clear_unwanted_defaults(settings: &mut Settings) {
    let is_listen_set_by_flag_or_variable = matches!(
        settings.get("listen-client-urls").source,
        settings::Source::CommandLine | settings::Source::Environment
    );
    if is_listen_set_by_flag_or_variable && !settings.is_set("advertise-client-urls") {
        settings.replace("advertise-client-urls", Value::Urls(Vec::new()));
    }
    let uses_discovery = !settings.text("discovery-srv").is_empty()
        || !settings.text("discovery").is_empty()
        || !settings.text("discovery-srv-name").is_empty()
        || !settings.list("discovery-endpoints").is_empty();
    if uses_discovery && !settings.is_set("initial-cluster") {
        settings.replace("initial-cluster", Value::Text(String::new()));
    }
}

fn to_strings(args: impl IntoIterator<Item = OsString>) -> Result<Vec<String>, OsString> {
    args.into_iter().map(OsString::into_string).collect()
}

/// Collects the `ETCD_` variables from `env`. Fails if one of their values is not UTF-8. Other
/// variables may contain any bytes.
fn etcd_variables(
    env: impl IntoIterator<Item = (OsString, OsString)>,
) -> Result<Variables, String> {
    let mut variables = Variables::new();
    for (key, value) in env {
        let Ok(key) = key.into_string() else { continue };
        if !key.starts_with("ETCD_") {
            continue;
        }
        let value =
            value.into_string().map_err(|v| format!("invalid value {v:?} for {key}: not UTF-8"))?;
        variables.push((key, value));
    }
    Ok(variables)
}

/// Returns the local address of the default route. To find it, connects a UDP socket to an address
/// that is reserved for documentation (RFC 5737). This sends no packet.
fn default_host() -> io::Result<IpAddr> {
    let socket = UdpSocket::bind(("0.0.0.0", 0))?;
    socket.connect(("192.0.2.1", 9))?;
    Ok(socket.local_addr()?.ip())
}
