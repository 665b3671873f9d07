//! Prints all keys below `users/`, however many there are.
use castd_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let endpoint = std::env::args().nth(1).unwrap_or("127.0.0.1:2379".to_owned());
    let client = Client::builder([endpoint]).connect().await?;
    let mut users = client.list("users/");
    while let Some(user) = users.next().await.transpose()? {
        println!("{} = {}", user.key_str()?, user.value_str()?);
    }
    Ok(())
}
