//! `castutl`: the tool for the data files of stopped members, which replaces `etcdutl`.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    // SAFETY: no thread has been started yet.
    unsafe { castd_common::resolver::use_hosts_file_and_dns() };
    // Make SIGINT and SIGTERM end this process even if it is PID 1 of a container.
    castd_common::signals::end_process_one_on_signals();
    castd::internal::run_castutl(std::env::args_os())
}
