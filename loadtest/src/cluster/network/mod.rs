//! A network of namespaces, and a thread that forwards packets between them.
//!
//! Owns: the TUN devices, the state of each link, the thread.
//! Receives: the devices from [`enter_namespace`], which each node's own thread calls.
//! Never: changes anything outside the namespaces. Needs `/dev/net/tun` and the permission to
//! create namespaces, but no bridge, packet filter or queueing discipline. Nothing has a name,
//! so nothing stays behind when the program dies.

mod switch;
mod tun;

use std::fs::File;
use std::net::Ipv4Addr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::thread::JoinHandle;

use crate::error::LoadError;
use switch::Switch;
pub(crate) use tun::enter_namespace;

/// The addresses that the members of a cluster can have, with and without this network.
pub(crate) fn addresses(members: usize) -> Vec<Ipv4Addr> {
    (0..members).map(address).chain([Ipv4Addr::LOCALHOST]).collect()
}

/// The address of a node, counted from 0. It exists inside the namespaces only.
pub(crate) fn address(node: usize) -> Ipv4Addr {
    let last = u8::try_from(node + 1).expect("a cluster has few nodes");
    Ipv4Addr::new(10, 213, 77, last)
}

/// The faults of the link from one node to another.
#[derive(Debug, Default)]
pub(crate) struct Link {
    pub(crate) is_cut: AtomicBool,
    /// Packets lost of 1000.
    pub(crate) loss_permille: AtomicU32,
    /// Packets keep their order.
    pub(crate) delay_ms: AtomicU64,
}

/// The links between all nodes. The switch reads them for each packet and never waits.
#[derive(Debug)]
pub(crate) struct Links {
    nodes: usize,
    links: Vec<Link>,
    /// Packets on all links.
    sent: AtomicU64,
    delivered: AtomicU64,
}

impl Links {
    fn new(nodes: usize) -> Self {
        Self {
            nodes,
            links: (0..nodes * nodes).map(|_| Link::default()).collect(),
            sent: AtomicU64::new(0),
            delivered: AtomicU64::new(0),
        }
    }

    /// Numbers of the packets that were delivered, and of the others.
    pub(crate) fn packets(&self) -> (u64, u64) {
        let delivered = self.delivered.load(Ordering::Relaxed);
        (delivered, self.sent.load(Ordering::Relaxed).saturating_sub(delivered))
    }

    pub(crate) fn nodes(&self) -> usize {
        self.nodes
    }

    pub(crate) fn get(&self, from: usize, to: usize) -> &Link {
        &self.links[from * self.nodes + to]
    }

    /// Ends all faults.
    pub(crate) fn heal(&self) {
        for link in &self.links {
            link.is_cut.store(false, Ordering::Relaxed);
            link.loss_permille.store(0, Ordering::Relaxed);
            link.delay_ms.store(0, Ordering::Relaxed);
        }
    }
}

/// The running network. Dropping it stops the thread.
#[derive(Debug)]
pub(crate) struct Network {
    links: Arc<Links>,
    stop: Arc<AtomicBool>,
    thread: Option<JoinHandle<()>>,
}

impl Network {
    /// Connects nodes by the devices of their namespaces.
    pub(crate) fn connect(devices: Vec<File>, seed: u64) -> Result<Self, LoadError> {
        let links = Arc::new(Links::new(devices.len()));
        let stop = Arc::default();
        let switch = Switch::new(devices, Arc::clone(&links), Arc::clone(&stop), seed);
        let thread = std::thread::Builder::new().name("switch".into()).spawn(|| switch.run());
        let thread = Some(thread.map_err(LoadError::Runtime)?);
        Ok(Self { links, stop, thread })
    }

    pub(crate) fn links(&self) -> &Links {
        &self.links
    }
}

impl Drop for Network {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
        if let Some(thread) = self.thread.take() {
            // A panic has already been printed.
            let _ = thread.join();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::net::UdpSocket;
    use std::time::{Duration, Instant};

    fn arrives(from: &UdpSocket, to: &UdpSocket) -> bool {
        from.send_to(b"x", to.local_addr().unwrap()).unwrap();
        to.recv(&mut [0; 8]).is_ok()
    }

    /// A socket in a new namespace, and the namespace's device.
    fn node(number: usize) -> std::io::Result<(UdpSocket, File)> {
        let created = std::thread::spawn(move || {
            let device = enter_namespace(address(number))?;
            let socket = UdpSocket::bind((address(number), 7))?;
            socket.set_read_timeout(Some(Duration::from_millis(500)))?;
            Ok((socket, device))
        });
        created.join().unwrap()
    }

    #[test]
    #[ignore = "needs root"]
    fn packets_are_cut_lost_and_delayed() {
        let (a, device_a) = node(0).unwrap();
        let (b, device_b) = node(1).unwrap();
        let network = Network::connect(vec![device_a, device_b], 1).unwrap();
        let link = network.links().get(0, 1);
        assert!(arrives(&a, &b) && arrives(&b, &a));

        link.is_cut.store(true, Ordering::Relaxed);
        assert!(!arrives(&a, &b));
        assert!(arrives(&b, &a), "the other direction is open");

        network.links().heal();
        link.delay_ms.store(100, Ordering::Relaxed);
        let start = Instant::now();
        assert!(arrives(&a, &b) && start.elapsed() >= Duration::from_millis(100));

        network.links().heal();
        link.loss_permille.store(1000, Ordering::Relaxed);
        assert!(!arrives(&a, &b));
    }
}
