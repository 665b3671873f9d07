//! Uses castd-client as an application does. The tests in `tests/go/rustclient` start the servers, and run this
//! program with the name of a scenario. A scenario panics if the library breaks a promise.

mod faults;
mod fronts;
mod history;
mod keys;
mod lasting;
mod locks;
mod spread;
mod support;
mod v2;

use castd_client::Result;

#[tokio::main(worker_threads = 2)]
async fn main() -> Result<()> {
    // A panic in a task must fail the test too.
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        std::process::exit(101);
    }));
    match std::env::args().nth(1).unwrap_or_default().as_str() {
        "keys" => keys::run().await,
        "locks" => locks::run().await,
        "outages" => locks::outages().await,
        "fronts" => fronts::run().await,
        "history" => history::run().await,
        "spread" => spread::run().await,
        "faults" => faults::run().await,
        "quiet" => lasting::quiet_keys().await,
        "lagging" => lasting::lagging_member().await,
        "forbidden" => lasting::lost_permission().await,
        "v2" => v2::run().await,
        other => panic!("there is no scenario {other:?}"),
    }
}
