//! The settings of a client.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::MemberListRequest;
use castd_tcp::Direct;
use tokio::time::Instant;

use crate::balancer::Policy;
use crate::retry::{DEFAULT_TIMEOUT, after, by_deadline, repeat_until};
use crate::rpc::CallKind;
use crate::{Client, ClientOptions, Credentials, Error, Namespace, Result};

/// Builds a [`Client`]. The client begins at a random endpoint, so that many clients spread over the members.
///
/// ```no_run
/// # async fn example() -> castd_client::Result<()> {
/// let client = castd_client::Client::builder(["10.0.0.1:2379", "10.0.0.2:2379"])
///     .user("ann", "secret")
///     .namespace("/app/")
///     .connect()
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use]
pub struct ClientBuilder {
    pub(crate) options: ClientOptions,
    #[cfg(feature = "tls")]
    tls: Option<castd_tls::TlsOptions>,
    #[cfg(feature = "tls")]
    pem_texts: castd_tls::MemoryFiles,
    pub(crate) namespace: Bytes,
    pub(crate) timeout: Duration,
    policy: Policy,
}

impl Client {
    /// Begins to build a client. See [`ClientOptions::endpoints`] for the forms of an endpoint. One string may have
    /// several endpoints, separated by commas.
    pub fn builder(endpoints: impl IntoIterator<Item = impl AsRef<str>>) -> ClientBuilder {
        let mut all = Vec::new();
        for list in endpoints {
            all.extend(list.as_ref().split(',').map(|endpoint| endpoint.trim().to_owned()));
        }
        ClientOptions { endpoints: all, ..ClientOptions::default() }.into()
    }
}

/// For the settings that only [`ClientOptions`] has, such as pings and the sizes of messages.
impl From<ClientOptions> for ClientBuilder {
    fn from(options: ClientOptions) -> Self {
        Self {
            options,
            #[cfg(feature = "tls")]
            tls: None,
            #[cfg(feature = "tls")]
            pem_texts: castd_tls::MemoryFiles::default(),
            namespace: Bytes::new(),
            timeout: DEFAULT_TIMEOUT,
            policy: Policy::Random,
        }
    }
}

impl ClientBuilder {
    /// Logs in as this user.
    pub fn user(mut self, name: impl Into<String>, password: impl Into<String>) -> Self {
        self.options.credentials = Some(Credentials::new(name, password));
        self
    }

    /// Adds `prefix` to all keys of requests, and removes it from all keys of responses.
    pub fn namespace(mut self, prefix: impl AsRef<[u8]>) -> Self {
        self.namespace = Bytes::copy_from_slice(prefix.as_ref());
        self
    }

    /// How long a call may take, with all its attempts. The default is 10 seconds. It does not limit the wait
    /// for a lock, an election or a change, nor the calls that return a [`tonic::Status`].
    pub fn timeout(mut self, timeout: Duration) -> Self {
        self.timeout = timeout;
        self
    }

    /// How long an attempt to connect to one endpoint may take. The default is 2 seconds.
    pub fn connect_timeout(mut self, timeout: Duration) -> Self {
        self.options.connect_timeout = timeout;
        self
    }

    /// Sends writes and linearizable reads to all healthy members in turn. Serializable reads, watches and
    /// renewals stay with one member.
    pub fn round_robin(mut self) -> Self {
        self.policy = Policy::RoundRobin;
        self
    }

    /// Uses TLS, and trusts the CAs in this PEM file. Without it, `https` endpoints need a certificate from one
    /// of the system's CAs.
    #[cfg(feature = "tls")]
    pub fn ca_file(mut self, path: impl Into<std::path::PathBuf>) -> Self {
        self.tls.get_or_insert_default().trusted_ca = Some(path.into());
        self
    }

    /// Uses TLS, and presents the certificate and the key in these PEM files. New connections use the files'
    /// current contents.
    #[cfg(feature = "tls")]
    pub fn certificate_files(
        mut self,
        certificate: impl Into<std::path::PathBuf>,
        key: impl Into<std::path::PathBuf>,
    ) -> Self {
        let files = castd_tls::KeyPairFiles { certificate: certificate.into(), key: key.into() };
        self.tls.get_or_insert_default().client = Some(files);
        self
    }

    /// As [`ca_file`](Self::ca_file), with the contents of the file.
    #[cfg(feature = "tls")]
    pub fn ca_pem(mut self, pem: impl AsRef<[u8]>) -> Self {
        let name = self.pem_texts.add("<CA in memory>", pem.as_ref());
        self.ca_file(name)
    }

    /// As [`certificate_files`](Self::certificate_files), with the contents of the files.
    #[cfg(feature = "tls")]
    pub fn certificate_pem(mut self, certificate: impl AsRef<[u8]>, key: impl AsRef<[u8]>) -> Self {
        let certificate = self.pem_texts.add("<certificate in memory>", certificate.as_ref());
        let key = self.pem_texts.add("<key in memory>", key.as_ref());
        self.certificate_files(certificate, key)
    }

    /// Returns the client once it has logged in, and a member has answered.
    ///
    /// # Errors
    /// When a setting is invalid, the login is refused, or no member answers within the timeout.
    pub async fn connect(self) -> Result<Client> {
        let client = self.connect_lazy()?;
        let balancer = client.balancer();
        if let Some(endpoint) = balancer.endpoints().find(|endpoint| !endpoint.has_port()) {
            return Err(Error::InvalidInput(format!(
                "endpoint {:?} has no port",
                endpoint.authority()
            )));
        }
        let deadline = after(Instant::now(), client.timeout);
        let attempt = || async {
            if balancer.current().endpoint.backoff.is_active() {
                balancer.reach_by(deadline).await?;
            } else {
                balancer.reach_any().await?;
            }
            let probe = client.call_once(CallKind::Sticky, false, MemberListRequest::default());
            match by_deadline(deadline, probe).await {
                // A learner still serves serializable reads.
                Ok(_) | Err(Error::NotSupportedForLearner) => Ok(()),
                Err(error) => Err(error),
            }
        };
        repeat_until(deadline, attempt).await?;
        Ok(client)
    }

    /// Returns a client that connects with its first request. Call it inside a tokio runtime.
    ///
    /// # Errors
    /// When a setting is invalid.
    pub fn connect_lazy(self) -> Result<Client> {
        let client = Client::with_policy(self.load_options()?, self.policy, Arc::new(Direct));
        let client = client.map_err(Error::InvalidInput)?;
        Ok(client.with_namespace(Namespace::new(self.namespace)).with_timeout(self.timeout))
    }

    /// The options, with the TLS files read.
    #[cfg(feature = "tls")]
    pub(crate) fn load_options(&self) -> Result<ClientOptions> {
        let mut options = self.options.clone();
        if self.tls.is_some()
            && let Some(plain) = options.endpoints.iter().find(|url| url.starts_with("http:"))
        {
            return Err(Error::InvalidInput(format!(
                "endpoint {plain} does not use TLS: write https://"
            )));
        }
        let is_secure = |url: &String| url.starts_with("https:") || url.starts_with("unixs:");
        let lacks_tls = options.tls.is_none() && options.endpoints.iter().any(is_secure);
        if self.tls.is_some() || lacks_tls {
            let tls = self.tls.clone().unwrap_or_default();
            let connector = castd_tls::Connector::load_with(&tls, self.pem_texts.clone());
            options.tls =
                Some(connector.map_err(|error| Error::InvalidInput(error.to_string()))?.into());
        }
        Ok(options)
    }

    #[cfg(not(feature = "tls"))]
    pub(crate) fn load_options(&self) -> Result<ClientOptions> {
        Ok(self.options.clone())
    }
}
