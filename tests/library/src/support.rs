//! Clients for the servers of the test, and requests to the test.

use std::env;
use std::time::Duration;

use castd_client::{Client, ClientBuilder, Result};
use tokio::time::{sleep, timeout};

/// Limits each wait. It is far longer than any wait should take.
const WAIT_MAX: Duration = Duration::from_secs(90);
const POLL_PAUSE: Duration = Duration::from_millis(20);

/// For sessions that must not be lost on a slow machine.
pub const LONG_TTL: Duration = Duration::from_secs(600);

/// For the endpoints in an environment variable, with the test's certificates and user.
pub fn builder_of(variable: &str) -> ClientBuilder {
    let endpoints = env::var(variable).expect("the test names the endpoints");
    let mut builder = Client::builder(endpoints.split(',')).timeout(WAIT_MAX);
    if let Some(ca) = setting("CA_FILE") {
        let certificate = setting("CERT_FILE").expect("a certificate beside the CA");
        let key = setting("KEY_FILE").expect("a key beside the CA");
        let read = |path| std::fs::read(path).expect("a readable file");
        // So that both ways to pass certificates are tested.
        builder = if variable == "DIRECT" {
            builder.ca_pem(read(ca)).certificate_pem(read(certificate), read(key))
        } else {
            builder.ca_file(ca).certificate_files(certificate, key)
        };
    }
    match setting("LOGIN") {
        Some(user) => builder.user(user, "x"),
        None => builder,
    }
}

pub fn builder() -> ClientBuilder {
    builder_of("ENDPOINTS")
}

fn setting(variable: &str) -> Option<String> {
    env::var(variable).ok().filter(|value| !value.is_empty())
}

/// Asks the test for an action, such as a fault. Returns the test's answer once that is done.
pub async fn ask(action: &str) -> String {
    println!("{action}");
    let read = || std::io::stdin().lines().next().expect("an answer").expect("a line");
    tokio::task::spawn_blocking(read).await.expect("the answer was read")
}

pub async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    timeout(WAIT_MAX, future).await.unwrap_or_else(|_| panic!("timed out: {what}"))
}

pub async fn eventually(what: &str, mut condition: impl AsyncFnMut() -> bool) {
    let polls = async {
        while !condition().await {
            sleep(POLL_PAUSE).await;
        }
    };
    in_time(what, polls).await;
}

/// Cancels each future of `call` after its first poll, as a busy `select!` does.
pub async fn despite_cancellation<T>(mut call: impl AsyncFnMut() -> T) -> T {
    let polls = async {
        loop {
            if let Some(output) = futures_util::FutureExt::now_or_never(call()) {
                return output;
            }
            sleep(Duration::from_millis(1)).await;
        }
    };
    in_time("a call that is cancelled", polls).await
}

pub async fn count(client: &Client, prefix: &str) -> Result<i64> {
    Ok(client.get(prefix).prefix().count_only().await?.count)
}

pub async fn wait_for_count(client: &Client, prefix: &str, wanted: i64) {
    let has_count = async || count(client, prefix).await.is_ok_and(|found| found == wanted);
    eventually(&format!("{wanted} keys below {prefix}"), has_count).await;
}

/// The number in a value. A missing value counts as 0.
pub fn number(value: Option<&[u8]>) -> i64 {
    String::from_utf8_lossy(value.unwrap_or(b"0")).parse().expect("a number")
}
