//! Keeps the address of a service in the store, as long as the program runs.
use std::time::Duration;

#[tokio::main]
async fn main() -> castd_client::Result<()> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".to_owned());
    let client = castd_client::Client::builder([endpoint]).connect().await?;
    let session = client.session(Duration::from_secs(10)).await?;
    session.put("services/web-1", "10.0.0.7:80").await?;
    println!("registered");
    session.lost().await;
    Err(castd_client::Error::SessionLost)
}
