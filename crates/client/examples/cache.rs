//! Keeps the keys below `config/` in memory, and prints them after each change.
use castd_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".to_owned());
    let client = Client::builder([endpoint]).connect().await?;
    let mut config = client.cache("config/").await?;
    let mut snapshot = config.snapshot();
    loop {
        println!("revision {}", snapshot.revision());
        for pair in snapshot.iter() {
            println!("  {} = {}", pair.key_str()?, pair.value_str()?);
        }
        snapshot = config.changed().await?;
    }
}
