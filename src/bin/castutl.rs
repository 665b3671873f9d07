//! `castutl`: works on the files of members that do not run.

use std::process::ExitCode;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

fn main() -> ExitCode {
    castd::signals::end_process_one_on_signals();
    castd::utl::run(std::env::args_os())
}
