//! `castd`: the server binary, which runs a cluster member or a proxy.

use std::process::ExitCode;

use castd::internal::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    castd::internal::run_castd()
}
