//! The directory, the ports and the settings of a member for a test.

use std::ffi::{OsStr, OsString};
use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;

use tempfile::TempDir;

use super::RunError;
use crate::config::{Config, ConfigError, InitialCluster};
use crate::server::Port;

pub(super) struct Temporary {
    pub(super) config: Config,
    pub(super) dir: TempDir,
    pub(super) reserved_ports: Vec<Port>,
}

impl Temporary {
    pub(super) fn new(
        flags: impl IntoIterator<Item = impl AsRef<OsStr>>,
    ) -> Result<Self, RunError> {
        let dir = tempfile::Builder::new()
            .prefix("castd-")
            .permissions(Permissions::from_mode(0o700))
            .tempdir()
            .map_err(RunError::system("create a temporary directory"))?;
        let failed = RunError::system("listen on a free port");
        let (client_port, client_address) = Port::on_loopback().map_err(&failed)?;
        let (peer_port, peer_address) = Port::on_loopback().map_err(&failed)?;
        let mut args: Vec<OsString> = vec![
            "--name=temporary".into(),
            format!("--data-dir={}", dir.path().display()).into(),
            format!("--listen-client-urls=http://{client_address}").into(),
            format!("--advertise-client-urls=http://{client_address}").into(),
            format!("--listen-peer-urls=http://{peer_address}").into(),
            format!("--initial-advertise-peer-urls=http://{peer_address}").into(),
            "--unsafe-no-fsync".into(),
            "--cores=1".into(),
        ];
        let usual = Config::from_args(&args)?;
        args.extend(flags.into_iter().map(|flag| flag.as_ref().to_owned()));
        let mut config = Config::from_args(&args)?;
        check_changes(&config, &usual).map_err(|error| ConfigError::Invalid(error.to_owned()))?;
        // The default of `--initial-cluster` has another URL if the name is `default`.
        if config.name == "default" && config.initial_cluster.members().len() == 1 {
            config.initial_cluster =
                InitialCluster::single(&config.name, &config.advertise_peer_urls);
        }
        // A flag cannot hold a path that is not UTF-8.
        config.data_dir = dir.path().to_owned();
        // The caller cannot act on warnings about the usual settings.
        config.notices.retain(|notice| usual.notices.iter().all(|it| it.message != notice.message));
        Ok(Self { config, dir, reserved_ports: vec![client_port, peer_port] })
    }
}

fn check_changes(config: &Config, usual: &Config) -> Result<(), &'static str> {
    if config.data_dir != usual.data_dir || config.dedicated_wal_dir.is_some() {
        return Err(
            "a temporary member takes no --data-dir, --wal-dir or --config-file: use Member::start",
        );
    }
    if config.listen.client_urls != usual.listen.client_urls
        && config.advertise_client_urls == usual.advertise_client_urls
    {
        return Err("--listen-client-urls needs --advertise-client-urls");
    }
    if config.listen.peer_urls != usual.listen.peer_urls
        && config.advertise_peer_urls == usual.advertise_peer_urls
    {
        return Err("--listen-peer-urls needs --initial-advertise-peer-urls");
    }
    Ok(())
}
