//! Reports panics without waiting long for a blocked output.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write;

use crossbeam_channel::bounded;

use super::Logger;
use super::queue::FLUSH_TIMEOUT;

/// Replaces the default hook, which would block on a full pipe, so that the process never ends.
pub(super) fn install_hook(logger: Logger) {
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("stack backtrace:\n{backtrace}");
        }
        logger.flush();
        print_with_timeout(&text);
    }));
}

fn print_with_timeout(text: &str) {
    let print = |text: &str| drop(std::io::stderr().write_all(text.as_bytes()));
    let (printed, answer) = bounded::<()>(0);
    let copy = text.to_owned();
    let spawned = std::thread::Builder::new().spawn(move || {
        print(&copy);
        drop(printed);
    });
    if spawned.is_err() {
        // A lack of threads may be the cause of the panic.
        print(text);
    }
    let _ = answer.recv_timeout(FLUSH_TIMEOUT);
}

#[cfg(test)]
mod tests {
    use std::io::ErrorKind;
    use std::os::fd::OwnedFd;
    use std::os::unix::net::UnixStream;
    use std::process::{Command, Output, Stdio};

    use super::super::{LogConfig, init_for_server};
    use super::*;

    /// Runs the calling test again in a child process. There, this function logs and panics.
    fn panic_in_child(stderr: Stdio) -> Output {
        const IS_CHILD: &str = "CASTD_PANIC_IN_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            init_for_server(&LogConfig::early()).unwrap();
            tracing::info!("last line");
            panic!("broken invariant");
        }
        let mut command = Command::new("timeout");
        command.arg("60").arg(std::env::current_exe().unwrap());
        command.args(["--exact", std::thread::current().name().unwrap()]);
        command.env(IS_CHILD, "1").stderr(stderr).output().unwrap()
    }

    #[test]
    fn panic_is_printed_after_the_queued_lines() {
        let text = String::from_utf8(panic_in_child(Stdio::piped()).stderr).unwrap();
        let (_, rest) = text.split_once("last line").unwrap();
        assert!(rest.contains("broken invariant"), "{text}");
    }

    #[test]
    fn panic_ends_the_process_when_stderr_is_blocked() {
        let (_reader, mut writer) = UnixStream::pair().unwrap();
        writer.set_nonblocking(true).unwrap();
        let full = std::iter::repeat_with(|| writer.write(&[0; 4096])).find_map(Result::err);
        assert_eq!(full.unwrap().kind(), ErrorKind::WouldBlock);
        writer.set_nonblocking(false).unwrap();
        assert_eq!(panic_in_child(OwnedFd::from(writer).into()).status.code(), Some(101));
    }
}
