//! Endpoints, TLS and the user, as in etcdctl.

use std::path::PathBuf;
use std::sync::Arc;

use castd_client::Credentials;
use castd_tls::{Connector, KeyPairFiles, TlsOptions};
use clap::{Arg, Args};
use futures_util::future::join_all;

use crate::client::{Endpoint, Security};
use crate::error::LoadError;
use crate::runtime::block_on;

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Connection")]
pub(super) struct ConnectionArgs {
    /// Members of one cluster; calls go to them in turn.
    #[arg(long, value_delimiter = ',', default_value = "127.0.0.1:2379")]
    endpoints: Vec<String>,
    /// Trusted CA certificates for https endpoints [default: those of the system].
    #[arg(long, value_name = "FILE")]
    cacert: Option<PathBuf>,
    /// The client's certificate.
    #[arg(long, value_name = "FILE", requires = "key")]
    cert: Option<PathBuf>,
    /// Its key.
    #[arg(long, value_name = "FILE", requires = "cert")]
    key: Option<PathBuf>,
    /// Accept any certificate of the server.
    #[arg(long, value_parser = go_bool)]
    insecure_skip_tls_verify: bool,
    /// Log in as this user.
    #[arg(long, value_name = "USER[:PASSWORD]")]
    user: Option<String>,
    /// The password, if --user has none.
    #[arg(long, requires = "user")]
    password: Option<String>,
}

/// Knows only the words that etcdctl knows, so that no other one turns a check off.
fn go_bool(text: &str) -> Result<bool, &'static str> {
    match text {
        "1" | "t" | "T" | "true" | "TRUE" | "True" => Ok(true),
        "0" | "f" | "F" | "false" | "FALSE" | "False" => Ok(false),
        _ => Err("expected true or false"),
    }
}

/// Lets etcdctl's variable set a flag of [`ConnectionArgs`]. Commands that overwrite keys do
/// without: the variables often name a cluster in production.
pub(super) fn with_variable(flag: Arg) -> Arg {
    let variable = match flag.get_id().as_str() {
        "endpoints" => "ETCDCTL_ENDPOINTS",
        "cacert" => "ETCDCTL_CACERT",
        "cert" => "ETCDCTL_CERT",
        "key" => "ETCDCTL_KEY",
        "insecure_skip_tls_verify" => "ETCDCTL_INSECURE_SKIP_TLS_VERIFY",
        "user" => "ETCDCTL_USER",
        "password" => "ETCDCTL_PASSWORD",

        _ => return flag,
    };
    // etcdctl ignores empty variables.
    let is_empty = std::env::var_os(variable).is_some_and(|value| value.is_empty());
    if is_empty { flag } else { flag.env(variable).hide_env_values(true) }
}

impl ConnectionArgs {
    pub(super) fn endpoints(&self) -> Result<Vec<Endpoint>, LoadError> {
        self.resolve(&self.endpoints)
    }

    /// `addresses` with these settings. Without a scheme they use TLS if a flag of TLS is set.
    pub(super) fn resolve(&self, addresses: &[String]) -> Result<Vec<Endpoint>, LoadError> {
        let wants_tls =
            self.cacert.is_some() || self.cert.is_some() || self.insecure_skip_tls_verify;
        let parse = |address: &String| {
            let scheme = if wants_tls && !address.contains("://") { "https://" } else { "" };
            format!("{scheme}{}", address.trim()).parse().map_err(LoadError::Usage)
        };
        // A list that a script has built often ends with a comma.
        let addresses = match addresses {
            [rest @ .., last] if last.is_empty() && !rest.is_empty() => rest,
            all => all,
        };
        if let Some(unix) =
            addresses.iter().find(|it| it.starts_with("unix:") || it.starts_with("unixs:"))
        {
            return Err(LoadError::Usage(format!("{unix:?}: Unix sockets are not supported")));
        }
        let endpoints: Vec<Endpoint> = addresses.iter().map(parse).collect::<Result<_, _>>()?;
        let client = self.cert.clone().zip(self.key.clone());
        let options = TlsOptions {
            client: client.map(|(certificate, key)| KeyPairFiles { certificate, key }),
            trusted_ca: self.cacert.clone(),
            skip_server_verification: self.insecure_skip_tls_verify,
            ..TlsOptions::default()
        };
        let needs_tls = endpoints.iter().any(Endpoint::has_tls);
        let tls = needs_tls.then(|| Connector::new(&options)).transpose();
        let tls = tls.map_err(LoadError::Usage)?.map(Arc::new);
        let security = Security { tls, user: self.credentials()? };
        Ok(endpoints.into_iter().map(|endpoint| endpoint.with_security(&security)).collect())
    }

    /// Adds castctl's hint to the error of a call, if an endpoint shows its cause.
    pub(super) fn explain(&self, error: LoadError) -> LoadError {
        if !matches!(
            error,
            LoadError::Connect(_) | LoadError::Call { .. } | LoadError::Server { .. }
        ) {
            return error;
        }
        match self.hint() {
            Some(hint) => LoadError::Hinted { source: Box::new(error), hint },
            None => error,
        }
    }

    pub(super) fn hint(&self) -> Option<String> {
        let hints =
            block_on(async { Ok(join_all(self.endpoints()?.iter().map(Endpoint::hint)).await) });
        hints.ok()?.into_iter().flatten().next()
    }

    fn credentials(&self) -> Result<Option<Credentials>, LoadError> {
        let incomplete = |_| LoadError::Usage("--user needs USER:PASSWORD, or --password".into());
        let credentials = self.user.as_ref().map(|user| match &self.password {
            Some(password) => Ok(Credentials::new(user, password)),
            None => user.parse().map_err(incomplete),
        });
        credentials.transpose()
    }
}
