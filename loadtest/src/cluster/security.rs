//! TLS and users for the servers that loadtest starts.

use std::ffi::OsString;
use std::net::Ipv4Addr;
use std::path::Path;
use std::sync::Arc;

use castd_client::Credentials;
use castd_proto::authpb::{Permission, permission};
use castd_proto::etcdserverpb::{
    AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest,
};
use castd_tls::{Connector, KeyPairFiles, TlsOptions, create_self_signed};

use crate::client::{CallError, Security, Session};
use crate::error::LoadError;

const ROOT: &str = "root";
const USER: &str = "loadtest";
const PASSWORD: &str = "loadtest";

/// How the servers are protected.
#[derive(Debug, Clone, Default)]
pub(crate) struct ServerSecurity {
    /// One certificate for servers, members and clients, which is also its own CA.
    certificate: Option<KeyPairFiles>,
    tls: Option<Arc<Connector>>,
    /// Whether clients log in.
    pub(crate) has_users: bool,
}

impl ServerSecurity {
    /// Generates a certificate for `hosts` in `dir` if `has_tls`.
    pub(crate) fn new(
        has_tls: bool,
        has_users: bool,
        hosts: &[Ipv4Addr],
        dir: &Path,
    ) -> Result<Self, LoadError> {
        if !has_tls {
            return Ok(Self { has_users, ..Self::default() });
        }
        let files = create_self_signed(dir, hosts.iter().map(ToString::to_string).collect(), 1)
            .map_err(|error| LoadError::file("cannot create a certificate in", dir, error))?;
        let options = TlsOptions {
            client: Some(files.clone()),
            trusted_ca: Some(files.certificate.clone()),
            ..TlsOptions::default()
        };
        let tls = Connector::new(&options).map_err(LoadError::Usage)?;
        Ok(Self { certificate: Some(files), tls: Some(Arc::new(tls)), has_users })
    }

    /// `url` with the scheme that the servers use.
    pub(crate) fn url(&self, url: &str) -> String {
        match self.tls {
            Some(_) => url.replace("http://", "https://"),
            None => url.to_owned(),
        }
    }

    /// What clients need before there are users.
    pub(crate) fn of_clients(&self) -> Security {
        Security { tls: self.tls.clone(), user: None }
    }

    /// The flags of `castctl` and `etcdctl`.
    pub(crate) fn ctl_flags(&self) -> Vec<String> {
        let mut flags = Vec::new();
        if let Some(KeyPairFiles { certificate, key }) = &self.certificate {
            let files = [("cacert", certificate), ("cert", certificate), ("key", key)];
            flags.extend(files.map(|(flag, path)| format!("--{flag}={}", path.display())));
        }
        flags.extend(self.has_users.then(|| format!("--user={USER}:{PASSWORD}")));
        flags
    }

    /// The variables with which `castd join` acts as the administrator.
    pub(super) fn root_variables(&self) -> Vec<(&'static str, OsString)> {
        let mut variables = Vec::from_iter(
            self.has_users.then(|| ("ETCDCTL_USER", format!("{ROOT}:{PASSWORD}").into())),
        );
        if let Some(KeyPairFiles { certificate, key }) = &self.certificate {
            let files = [
                ("ETCDCTL_CACERT", certificate),
                ("ETCDCTL_CERT", certificate),
                ("ETCDCTL_KEY", key),
            ];
            variables.extend(files.map(|(name, path)| (name, path.into())));
        }
        variables
    }

    /// The flags of a server.
    pub(crate) fn flags(&self) -> Vec<String> {
        let Some(KeyPairFiles { certificate, key }) = &self.certificate else { return Vec::new() };
        let flags = ["", "peer-"].map(|prefix| {
            let client = if prefix.is_empty() { "client-" } else { "peer-client-" };
            [
                format!("--{prefix}cert-file={}", certificate.display()),
                format!("--{prefix}key-file={}", key.display()),
                format!("--{prefix}trusted-ca-file={}", certificate.display()),
                format!("--{client}cert-auth"),
            ]
        });
        flags.concat()
    }
}

/// The administrator that [`add_user`] creates.
pub(super) fn root_user() -> Credentials {
    Credentials::new(ROOT, PASSWORD)
}

/// Enables authentication, and adds a user who may read and write all keys.
pub(super) async fn add_user(client: &Session) -> Result<Credentials, CallError> {
    let [root, user] = [ROOT, USER].map(str::to_owned);
    for name in [&root, &user] {
        let name = name.clone();
        let password = PASSWORD.to_owned();
        client
            .call(&AuthUserAddRequest { name, password, ..AuthUserAddRequest::default() })
            .await?;
    }
    client.call(&AuthRoleAddRequest { name: user.clone() }).await?;
    let all = Permission {
        perm_type: permission::Type::Readwrite.into(),
        key: vec![0].into(),
        range_end: vec![0].into(),
    };
    client.call(&AuthRoleGrantPermissionRequest { name: user.clone(), perm: Some(all) }).await?;
    for name in [&root, &user] {
        let user = name.clone();
        let role = name.clone();
        client.call(&AuthUserGrantRoleRequest { user, role }).await?;
    }
    client.call(&AuthEnableRequest {}).await?;
    Ok(Credentials::new(user, PASSWORD))
}
