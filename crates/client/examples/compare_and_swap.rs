//! Adds one to a counter, also while other programs do the same.
use std::error::Error;

#[tokio::main]
async fn main() -> Result<(), Box<dyn Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".to_owned());
    let client = castd_client::Client::builder([endpoint]).connect().await?;
    let add_one = |old: Option<&[u8]>| -> Result<String, Box<dyn Error>> {
        let count: u64 = str::from_utf8(old.unwrap_or(b"0"))?.parse()?;
        Ok((count + 1).to_string())
    };
    println!("{}", client.try_update("counter", add_one).await?);
    Ok(())
}
