//! Prints all keys below `users/`, however many there are.
use castd_client::Client;

#[tokio::main]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::builder(["127.0.0.1:2379"]).connect().await?;
    let mut users = client.list("users/");
    while let Some(user) = users.next().await.transpose()? {
        println!("{} = {}", user.key_str()?, user.value_str()?);
    }
    Ok(())
}
