//! The examples of `castd-client`, which `cargo test --workspace` builds.

use std::path::Path;
use std::process::Stdio;

use castd::Member;
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::process::Command;

#[tokio::test]
async fn each_example_prints_its_first_line() {
    let examples = [
        ("cache", "revision 2"),
        ("compare_and_swap", "1"),
        ("election", "elected"),
        ("paging", "users/ada = admin"),
        ("registration", "registered"),
    ];
    let sources = Path::new(env!("CARGO_MANIFEST_DIR")).join("crates/client/examples");
    assert_eq!(sources.read_dir().unwrap().count(), examples.len());
    let member = Member::temporary().await.unwrap();
    member.client().await.unwrap().put("users/ada", "admin").await.unwrap();
    let programs = Path::new(env!("CARGO_BIN_EXE_castd")).with_file_name("examples");
    for (name, expected) in examples {
        let mut child = Command::new(programs.join(name))
            .args(member.endpoints())
            .stdout(Stdio::piped())
            .kill_on_drop(true)
            .spawn()
            .expect("cargo test --workspace builds the examples");
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines();
        assert_eq!(lines.next_line().await.unwrap().as_deref(), Some(expected), "{name}");
        child.kill().await.unwrap();
    }
}
