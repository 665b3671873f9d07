//! Connects with TLS and a user to the members that DNS names, and reads a key.
//!
//! `cargo run -p castd-client --example secured -- example.com ca.pem ann:secret greeting`

use std::sync::Arc;

use castd_client::proto::etcdserverpb::RangeRequest;
use castd_client::tls::{Connector, TlsOptions};
use castd_client::{Client, ClientOptions, Credentials, srv};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let [domain, ca, user, key] = &args[..] else {
        return Err("usage: secured DOMAIN CA-FILE USER:PASSWORD KEY".into());
    };
    let (user, password) = user.split_once(':').ok_or("the user has no password")?;
    let mut endpoints = srv::client_endpoints(domain, "").await?;
    endpoints.retain(|endpoint| endpoint.starts_with("https://"));
    let trusted_ca = Some(ca.into());
    let client = Client::new(ClientOptions {
        endpoints,
        tls: Some(Arc::new(Connector::new(&TlsOptions { trusted_ca, ..TlsOptions::default() })?)),
        credentials: Some(Credentials::new(user, password)),
        ..ClientOptions::default()
    })?;
    let key = key.clone().into_bytes().into();
    let found = client.call(RangeRequest { key, ..RangeRequest::default() }).await?;
    for pair in found.kvs {
        println!("{}", String::from_utf8_lossy(&pair.value));
    }
    Ok(())
}
