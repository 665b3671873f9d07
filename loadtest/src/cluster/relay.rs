//! Puts members at a distance: a relay in front of each peer port delays both directions.
//!
//! It needs no permissions. It delays data and HTTP/2's windows, but not TCP's handshakes and windows.

use std::io::{self, Read, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

const CHUNK_BYTES: usize = 64 << 10;
/// The most chunks on their way in one direction of a connection.
const CHUNKS_MAX: usize = 1024;

#[derive(Debug)]
struct Shared {
    one_way: Duration,
    is_delaying: AtomicBool,
    is_stopped: AtomicBool,
}

/// Accepts connections until it is dropped.
#[derive(Debug)]
pub(super) struct Relay {
    address: SocketAddr,
    shared: Arc<Shared>,
}

impl Relay {
    pub(super) fn start(target: SocketAddr, round_trip: Duration) -> io::Result<Self> {
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0))?;
        let is_delaying = AtomicBool::new(true);
        let is_stopped = AtomicBool::new(false);
        let shared = Arc::new(Shared { one_way: round_trip / 2, is_delaying, is_stopped });
        let relay = Self { address: listener.local_addr()?, shared: Arc::clone(&shared) };
        std::thread::Builder::new().name("relay".into()).spawn(move || {
            let is_running = |_: &TcpStream| !shared.is_stopped.load(Ordering::Relaxed);
            for caller in listener.incoming().flatten().take_while(is_running) {
                // While the member is down, its callers are disconnected.
                let _ = TcpStream::connect(target).and_then(|member| {
                    forward(caller.try_clone()?, member.try_clone()?, Arc::clone(&shared))?;
                    forward(member, caller, Arc::clone(&shared))
                });
            }
        })?;
        Ok(relay)
    }

    pub(super) fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    pub(super) fn set_delaying(&self, is_delaying: bool) {
        self.shared.is_delaying.store(is_delaying, Ordering::Relaxed);
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        self.shared.is_stopped.store(true, Ordering::Relaxed);
        // Wakes the thread.
        let _ = TcpStream::connect(self.address);
    }
}

/// Copies one direction on two threads, until either socket is closed.
fn forward(mut from: TcpStream, mut to: TcpStream, shared: Arc<Shared>) -> io::Result<()> {
    to.set_nodelay(true)?;
    let (sender, chunks) = sync_channel::<(Instant, Vec<u8>)>(CHUNKS_MAX);
    std::thread::Builder::new().spawn(move || {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = from.read(&mut buffer) {
            let delay = shared.one_way * u32::from(shared.is_delaying.load(Ordering::Relaxed));
            if sender.send((Instant::now() + delay, buffer[..length].to_vec())).is_err() {
                return;
            }
        }
    })?;
    std::thread::Builder::new().spawn(move || {
        // An error ends the connection, as does the end of the chunks.
        let _ = chunks.into_iter().try_for_each(|(due, chunk)| {
            std::thread::sleep(due.saturating_duration_since(Instant::now()));
            to.write_all(&chunk)
        });
        let _ = to.shutdown(Shutdown::Both);
    })?;
    Ok(())
}
