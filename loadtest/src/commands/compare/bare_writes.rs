//! A process that only writes to sockets: the least that an event costs on this machine, if each
//! watcher has a connection of its own.

use std::cell::Cell;
use std::io::{self, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::process::Command;
use std::rc::Rc;
use std::time::{Duration, Instant};

use tokio::io::AsyncReadExt;
use tokio::net::TcpSocket;

use super::metrics::{Metrics, Row, SERVER_CPU};
use super::settings::{DRAIN, Settings, VALUE_BYTES, new_dir};
use super::watch_work::SPARSE_RATE;
use crate::cluster::process::{ServerProcess, log_tail};
use crate::error::LoadError;
use crate::load::usage::Usage;
use crate::runtime::block_on;

/// The "server" of the row.
const NAME: &str = "bare writes";
/// About the size of an event in its frame.
const EVENT_BYTES: usize = VALUE_BYTES + 64;
const BACKLOG: u32 = 4096;

/// Starts the writing process, reads its sockets, and measures its CPU time for each write.
pub(super) fn run(work: &str, connections: u64, settings: &Settings<'_>) -> Result<Row, LoadError> {
    let dir = new_dir(settings.dir)?;
    let log = dir.path().join("log");
    let failed = |error: io::Error| LoadError::server(NAME, format!("{error}{}", log_tail(&log)));
    block_on(async {
        let socket = TcpSocket::new_v4().map_err(failed)?;
        socket.bind((Ipv4Addr::LOCALHOST, 0).into()).map_err(failed)?;
        let listener = socket.listen(BACKLOG).map_err(failed)?;
        let address = listener.local_addr().map_err(failed)?;
        let mut command = Command::new(std::env::current_exe().map_err(failed)?);
        command.args(["bare-writes", &address.to_string(), &connections.to_string()]);
        let writer = ServerProcess::start(command, &log).map_err(failed)?;
        let received_bytes = Rc::new(Cell::new(0));
        for _ in 0..connections {
            let accepted = tokio::time::timeout(DRAIN, listener.accept()).await;
            let (mut socket, _) = accepted.map_err(|late| failed(late.into()))?.map_err(failed)?;
            let received_bytes = Rc::clone(&received_bytes);
            tokio::task::spawn_local(async move {
                let mut buffer = [0; 2 * EVENT_BYTES];
                while let Ok(bytes @ 1..) = socket.read(&mut buffer).await {
                    received_bytes.update(|sum| sum + bytes);
                }
            });
        }
        tokio::time::sleep(settings.warmup).await;
        let before = Usage::sample(&[writer.pid()])?;
        received_bytes.set(0);
        tokio::time::sleep(settings.seconds).await;
        let usage = Usage::sample(&[writer.pid()])?.since(&before);
        let writes = (received_bytes.get() / EVENT_BYTES) as u64;
        let cpu = usage.server_us_per(writes).filter(|_| writes > 0);
        Ok(Row::new(work, NAME, Metrics::from_iter(cpu.map(|cpu| (SERVER_CPU, cpu)))))
    })
}

/// The writing process. It ends when a connection does.
pub(crate) fn write_bare(address: SocketAddr, connections: u64) -> Result<bool, LoadError> {
    let Err(error) = write_forever(address, connections);
    Err(LoadError::server(NAME, error))
}

fn write_forever(address: SocketAddr, connections: u64) -> io::Result<!> {
    let sockets = (0..connections).map(|_| TcpStream::connect(address));
    let mut sockets: Vec<TcpStream> = sockets.collect::<io::Result<_>>()?;
    sockets.iter().try_for_each(|socket| socket.set_nodelay(true))?;
    loop {
        let started = Instant::now();
        sockets.iter_mut().try_for_each(|socket| socket.write_all(&[0; EVENT_BYTES]))?;
        let interval = Duration::from_secs_f64(1.0 / SPARSE_RATE);
        std::thread::sleep(interval.saturating_sub(started.elapsed()));
    }
}
