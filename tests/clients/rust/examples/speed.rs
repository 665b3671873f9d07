//! Compares the calls a second and the CPU time of `castd-client` with those of `etcd-client`.
//!
//! Both use one thread, and all members of the server in `CASTD_BIN`. The libraries take turns, and the
//! table shows the median of the rounds with their range.

use std::time::{Duration, Instant};

use castd_rust_client::Server;
use tokio::task::JoinSet;

const ROUNDS: usize = 5;
const ROUND_TIME: Duration = Duration::from_secs(2);
const VALUE: [u8; 256] = [b'v'; 256];

#[derive(Clone)]
enum Library {
    Ours(castd_client::Client),
    Theirs(Box<etcd_client::KvClient>),
}

#[derive(Clone, Copy, Debug)]
enum Call {
    Get,
    Put,
}

impl Library {
    async fn call(&mut self, call: Call, key: &str) {
        match (self, call) {
            (Self::Ours(client), Call::Get) => drop(client.get(key).await.expect("a get")),
            (Self::Ours(client), Call::Put) => drop(client.put(key, VALUE).await.expect("a put")),
            (Self::Theirs(client), Call::Get) => drop(client.get(key, None).await.expect("a get")),
            (Self::Theirs(client), Call::Put) => {
                client.put(key, VALUE, None).await.expect("a put");
            }
        }
    }
}

#[derive(Default)]
struct Rounds {
    calls_per_s: Vec<f64>,
    cpu_us: Vec<f64>,
}

impl Rounds {
    async fn add(&mut self, library: &Library, call: Call, tasks: usize) {
        let cpu_before = thread_cpu_time();
        let started = Instant::now();
        let mut running = JoinSet::new();
        for task in 0..tasks {
            running.spawn(repeat(library.clone(), call, format!("key/{task}"), started));
        }
        let calls: f64 = running.join_all().await.into_iter().map(f64::from).sum();
        self.calls_per_s.push(calls / started.elapsed().as_secs_f64());
        self.cpu_us.push((thread_cpu_time() - cpu_before).as_secs_f64() * 1e6 / calls);
    }
}

async fn repeat(mut library: Library, call: Call, key: String, started: Instant) -> u32 {
    let mut calls = 0;
    while started.elapsed() < ROUND_TIME {
        library.call(call, &key).await;
        calls += 1;
    }
    calls
}

fn thread_cpu_time() -> Duration {
    let text = std::fs::read_to_string("/proc/thread-self/schedstat").expect("Linux's statistics");
    let nanoseconds = text.split(' ').next().and_then(|number| number.parse().ok());
    Duration::from_nanos(nanoseconds.expect("a number"))
}

fn summary(mut values: Vec<f64>) -> String {
    values.sort_by(f64::total_cmp);
    format!("{:.0} ({:.0} to {:.0})", values[ROUNDS / 2], values[0], values[ROUNDS - 1])
}

#[tokio::main(flavor = "current_thread")]
async fn main() {
    let server = Server::start().await;
    let builder = castd_client::Client::builder(server.urls());
    let ours = builder.connect().await.expect("a client");
    let libraries = [
        ("castd-client", Library::Ours(ours)),
        ("etcd-client", Library::Theirs(Box::new(server.client().await.kv_client()))),
    ];
    println!("| load | library | calls a second | CPU time for a call, µs |\n|---|---|---|---|");
    for (call, tasks) in [(Call::Put, 64), (Call::Get, 64), (Call::Put, 1), (Call::Get, 1)] {
        let mut results = [Rounds::default(), Rounds::default()];
        for _ in 0..ROUNDS {
            for ((_, library), rounds) in libraries.iter().zip(&mut results) {
                rounds.add(library, call, tasks).await;
            }
        }
        for ((name, _), rounds) in libraries.iter().zip(results) {
            let rate = summary(rounds.calls_per_s);
            println!(
                "| {call:?}, {tasks} at a time | {name} | {rate} | {} |",
                summary(rounds.cpu_us)
            );
        }
    }
}
