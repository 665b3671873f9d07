//! `castd`: the server binary, which runs a cluster member or a proxy.

use std::process::ExitCode;

use castd::internal::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

fn main() -> ExitCode {
    // SAFETY: no thread has been started yet.
    unsafe { castd_common::resolver::use_hosts_file_and_dns() };
    castd::internal::run_castd()
}
