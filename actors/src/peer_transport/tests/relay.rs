//! A relay (a proxy) between two test members, which can inject network faults.

use std::net::SocketAddr;

use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, ReadHalf, WriteHalf, split};
use tokio::sync::watch;

use super::network::{dial, listen};

/// How the relay treats the bytes that a client sends to the server.
#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Mode {
    /// Forward all bytes.
    Open,
    /// Stall each connection after this many bytes.
    StallAfter(u64),
    /// Stall each connection when a large chunk of data arrives, like a network path with a wrong
    /// MTU.
    StallAtLargeRead,
    /// Close each connection that uses HTTP/2, so that only HTTP/1.1 gets through.
    OnlyHttp1,
    /// Close each connection after this many bytes.
    CutAfter(u64),
    /// Close all open connections immediately, and close each new connection too.
    Cut,
    /// Hold back the bytes of both directions until the mode changes, like a network outage.
    Silent,
    /// Simulate a host that has vanished. Each connection that is open during this mode stays open
    /// forever, but never forwards another byte, even after the mode changes.
    Vanished,
}

pub(super) struct Relay {
    pub(super) address: SocketAddr,
    mode: watch::Sender<Mode>,
    open: watch::Receiver<usize>,
}

impl Relay {
    pub(super) async fn start(target: SocketAddr) -> Self {
        let (address, mut listener) = listen();
        let (mode, seen) = watch::channel(Mode::Open);
        let (opened, open) = watch::channel(0);
        tokio::spawn(async move {
            while let Some(client) = listener.recv().await {
                let seen = seen.clone();
                let opened = opened.clone();
                tokio::spawn(async move {
                    opened.send_modify(|open| *open += 1);
                    pass(client, target, seen).await;
                    opened.send_modify(|open| *open -= 1);
                });
            }
        });
        Self { address, mode, open }
    }

    pub(super) fn set(&self, mode: Mode) {
        self.mode.send_replace(mode);
    }

    /// Waits until this many connections are open.
    pub(super) async fn connections(&mut self, count: usize) {
        super::with_timeout(self.open.wait_for(|open| *open == count)).await.unwrap();
    }
}

async fn pass(client: DuplexStream, target: SocketAddr, mut mode: watch::Receiver<Mode>) {
    if *mode.borrow() == Mode::Cut {
        return;
    }
    let (mut from_client, mut to_client) = split(client);
    let (mut from_server, mut to_server) = split(dial(&format!("http://{target}")).unwrap());
    let there = forward(&mut from_client, &mut to_server, mode.clone());
    let passing = async {
        tokio::select! {
            () = there => {}
            _ = tokio::io::copy(&mut from_server, &mut to_client) => {}
        }
    };
    tokio::pin!(passing);
    loop {
        let current = *mode.borrow_and_update();
        match current {
            Mode::Cut => return,
            Mode::Vanished => return std::future::pending().await,
            _ => tokio::select! {
                biased;
                changed = mode.changed() => if changed.is_err() { return },
                () = &mut passing, if current != Mode::Silent => return,
            },
        }
    }
}

async fn forward(
    from: &mut ReadHalf<DuplexStream>,
    to: &mut WriteHalf<DuplexStream>,
    mut mode: watch::Receiver<Mode>,
) {
    let mut passed = 0;
    let mut buffer = [0; 4096];
    loop {
        let Ok(length @ 1..) = from.read(&mut buffer).await else { return };
        let may_pass = |mode: &Mode| match *mode {
            Mode::StallAfter(bytes) => passed < bytes,
            Mode::StallAtLargeRead => length < buffer.len(),
            _ => true,
        };
        let Ok(now) = mode.wait_for(may_pass).await.map(|mode| *mode) else { return };
        let is_refused = now == Mode::OnlyHttp1 && passed == 0 && buffer.starts_with(b"PRI");
        if is_refused || matches!(now, Mode::CutAfter(bytes) if passed >= bytes) {
            return;
        }
        if to.write_all(&buffer[..length]).await.is_err() {
            return;
        }
        passed += length as u64;
    }
}
