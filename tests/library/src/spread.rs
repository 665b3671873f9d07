//! How clients spread over three members.

use std::collections::{BTreeMap, BTreeSet};

use castd_client::{Client, Result};

use crate::support::{builder, eventually};

const CLIENTS: usize = 30;
const READS: usize = 5;

pub async fn run() -> Result<()> {
    let mut reads: BTreeMap<u64, usize> = BTreeMap::new();
    for _ in 0..CLIENTS {
        let client = builder().connect().await?;
        for _ in 0..READS {
            *reads.entry(member_of_read(&client, true).await?).or_default() += 1;
        }
    }
    let fifth = CLIENTS * READS / 5;
    assert!(reads.len() == 3 && reads.values().all(|count| *count >= fifth), "{reads:?}");

    let client = builder().round_robin().connect().await?;
    let takes_turns = async || {
        let mut turns = BTreeSet::new();
        let mut sticky = BTreeSet::new();
        for _ in 0..3 {
            turns.insert(member_of_read(&client, false).await.ok());
            sticky.insert(member_of_read(&client, true).await.ok());
        }
        turns.len() == 3 && sticky.len() == 1
    };
    eventually("only linearizable reads take turns", takes_turns).await;
    Ok(())
}

async fn member_of_read(client: &Client, is_serializable: bool) -> Result<u64> {
    let mut read = client.get("k").prefix();
    if is_serializable {
        read = read.serializable();
    }
    Ok(read.await?.header.unwrap_or_default().member_id)
}
