//! Servers that are found by DNS SRV records.

use std::io;
use std::net::SocketAddr;

use hickory_resolver::TokioResolver;
pub use hickory_resolver::net::NetError;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::system_conf::read_system_conf;

/// Texts by which glibc and musl report an unknown host.
const NOT_FOUND_TEXTS: [&str; 3] = ["not known", "No address associated", "does not resolve"];

/// The target of an SRV record, with its address or the error of its lookup.
///
/// ```no_run
/// # async fn example() -> Result<(), String> {
/// for (scheme, target) in castd_client::srv::client_targets("example.com", "").await? {
///     println!("{scheme}://{}:{}", target.host, target.port);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Its name, without a trailing dot.
    pub host: String,
    /// Its port.
    pub port: u16,
    /// Targets with the lowest number are used first.
    pub priority: u16,
    /// How often it is used, compared with others of the same priority.
    pub weight: u16,
    /// Its first address.
    pub address: Result<SocketAddr, String>,
}

/// The endpoints for clients in the records of a domain, as URLs. See [`client_targets`].
///
/// # Errors
/// When there are none.
pub async fn client_endpoints(domain: &str, name: &str) -> Result<Vec<String>, String> {
    let targets = client_targets(domain, name).await?;
    let url =
        |(scheme, target): (&str, Target)| format!("{scheme}://{}:{}", target.host, target.port);
    Ok(targets.into_iter().map(url).collect())
}

/// The servers for clients in the records of a domain, with their schemes: those of
/// `_etcd-client-ssl._tcp`, then those of `_etcd-client._tcp`. With a `name`, the services end in
/// `-name`.
///
/// # Errors
/// When there are none.
pub async fn client_targets(
    domain: &str,
    name: &str,
) -> Result<Vec<(&'static str, Target)>, String> {
    let resolver = Resolver::from_system_conf().map_err(|error| error.to_string())?;
    let suffix = if name.is_empty() { String::new() } else { format!("-{name}") };
    let mut endpoints = Vec::new();
    let mut errors = Vec::new();
    for (service, scheme) in [("etcd-client-ssl", "https"), ("etcd-client", "http")] {
        match resolver.resolve_targets(&format!("{service}{suffix}"), domain).await {
            Ok(targets) => endpoints.extend(targets.into_iter().map(|target| (scheme, target))),
            Err(error) => errors.push(error),
        }
    }
    if endpoints.is_empty() {
        return Err(format!("dns lookup errors: {}", errors.join(" and ")));
    }
    Ok(endpoints)
}

/// A DNS client with the system's configuration.
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// let resolver = castd_client::srv::Resolver::from_system_conf()?;
/// let members = resolver.resolve_targets("etcd-server-ssl", "example.com").await?;
/// # Ok(()) }
/// ```
pub struct Resolver {
    resolver: TokioResolver,
    /// The first name server, for error texts. If there are several, another one may have
    /// responded.
    server: String,
}

impl Resolver {
    /// Reads the system's configuration.
    ///
    /// # Errors
    /// When it cannot be read.
    pub fn from_system_conf() -> Result<Self, NetError> {
        let (config, options) = read_system_conf()?;
        let first = config.name_servers().first();
        let server = first.map_or_else(String::new, |server| match server.connections.first() {
            Some(connection) => SocketAddr::new(server.ip, connection.port).to_string(),
            None => server.ip.to_string(),
        });
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        Ok(Self { resolver: builder.with_options(options).build()?, server })
    }

    /// The first address of a host, IPv4 if it has one.
    ///
    /// # Errors
    /// With Go's texts.
    pub async fn first_address(&self, host: &str, port: u16) -> Result<SocketAddr, String> {
        first_address(host, port).await.map_err(|error| self.lookup_error(host, &error))
    }

    /// Looks up the SRV records of a service and resolves their targets. A domain without a
    /// trailing dot is also looked up in the system's search domains.
    ///
    /// # Errors
    /// With Go's texts.
    pub async fn resolve_targets(
        &self,
        service: &str,
        domain: &str,
    ) -> Result<Vec<Target>, String> {
        let name = format!("_{service}._tcp.{domain}");
        let response = self.resolver.srv_lookup(name.as_str()).await;
        let response = response.map_err(|error| {
            if error.is_no_records_found() {
                self.not_found(&name)
            } else {
                format!("lookup {name} on {}: {error}", self.server)
            }
        })?;
        let mut records: Vec<(u16, String, u16, u16)> = Vec::new();
        for record in response.answers() {
            if let RData::SRV(srv) = &record.data {
                records.push((srv.priority, srv.target.to_utf8(), srv.port, srv.weight));
            }
        }
        records.sort();
        let mut targets = Vec::new();
        for (priority, target, port, weight) in records {
            let host = target.trim_end_matches('.').to_owned();
            let address = self.address(&host, port).await;
            targets.push(Target { host, port, priority, weight, address });
        }
        Ok(targets)
    }

    /// Resolves the target of a record, which is an absolute name. In a hosts file it has no
    /// trailing dot, so that is tried second.
    async fn address(&self, host: &str, port: u16) -> Result<SocketAddr, String> {
        let absolute = format!("{host}.");
        match first_address(&absolute, port).await {
            Ok(address) => Ok(address),
            Err(error) => {
                first_address(host, port).await.map_err(|_| self.lookup_error(&absolute, &error))
            }
        }
    }

    fn lookup_error(&self, host: &str, error: &io::Error) -> String {
        let text = error.to_string();
        if NOT_FOUND_TEXTS.iter().any(|not_found| text.contains(not_found)) {
            self.not_found(host)
        } else {
            format!("lookup {host} on {}: {text}", self.server)
        }
    }

    fn not_found(&self, name: &str) -> String {
        format!("lookup {name} on {}: no such host", self.server)
    }
}

/// The first address of a host, IPv4 if it has one. etcd compares the same one.
async fn first_address(host: &str, port: u16) -> io::Result<SocketAddr> {
    let mut found: Vec<SocketAddr> = tokio::net::lookup_host((host, port)).await?.collect();
    found.sort_by_key(SocketAddr::is_ipv6); // stable
    let nothing = || io::Error::new(io::ErrorKind::NotFound, "no address");
    found.into_iter().next().ok_or_else(nothing)
}
