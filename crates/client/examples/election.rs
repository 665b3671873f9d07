//! Waits until this program is the leader, and leads until its session is lost.
use std::time::Duration;

#[tokio::main]
async fn main() -> castd_client::Result<()> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".to_owned());
    let client = castd_client::Client::builder([endpoint]).connect().await?;
    let session = client.session(Duration::from_secs(10)).await?;
    let leadership = session.campaign("scheduler", std::process::id().to_string()).await?;
    println!("elected");
    leadership.lost().await;
    println!("no longer the leader");
    session.close().await
}
