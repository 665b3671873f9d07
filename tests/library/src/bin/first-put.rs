//! Prints the milliseconds from the start of a temporary member to the response to its first put.
//! `.ci/reference/3.7/first-put` measures the same for etcd.

use std::time::Instant;

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), castd::RunError> {
    let started = Instant::now();
    let member = castd::Member::temporary().await?;
    member.client().await?.put("greeting", "hello").await?;
    println!("{}", started.elapsed().as_millis());
    member.stop().await
}
