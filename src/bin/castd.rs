//! `castd`: the server binary, which runs a cluster member or a proxy.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    castd::program::run()
}
