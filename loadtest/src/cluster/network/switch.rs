//! The thread that forwards packets between the namespaces.

use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::fs::File;
use std::io::{ErrorKind, Read, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::Links;
use super::tun::PACKET_BYTES_MAX;

/// The most delayed packets; further ones are lost, as in a router with a full queue.
const DELAYED_MAX: usize = 16_384;
/// Packets read from one node before the others have their turn.
const BURST: usize = 64;
/// How soon the thread notices that it should stop.
const SLEEP_MAX: Duration = Duration::from_millis(50);
/// Offset of the last byte of the destination in an IPv4 header.
const DESTINATION_LAST_BYTE: usize = 19;
const IPV4_HEADER_BYTES: usize = 20;

/// Ordered by time, then by number.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct DelayedPacket {
    due: Instant,
    number: u64,
    to: usize,
    packet: Vec<u8>,
}

#[derive(Debug)]
pub(super) struct Switch {
    /// The TUN device of each node.
    ports: Vec<File>,
    links: Arc<Links>,
    stop: Arc<AtomicBool>,
    random: SmallRng,
    delayed: BinaryHeap<Reverse<DelayedPacket>>,
    /// When the last packet of each link is due: no packet overtakes another.
    last_due: Vec<Instant>,
    packets: u64,
}

impl Switch {
    pub(super) fn new(
        ports: Vec<File>,
        links: Arc<Links>,
        stop: Arc<AtomicBool>,
        seed: u64,
    ) -> Self {
        let last_due = vec![Instant::now(); ports.len() * ports.len()];
        let random = SmallRng::seed_from_u64(seed);
        let delayed = BinaryHeap::new();
        Self { ports, links, stop, random, delayed, last_due, packets: 0 }
    }

    pub(super) fn run(mut self) {
        let mut buffer = vec![0; PACKET_BYTES_MAX];
        while !self.stop.load(Ordering::Relaxed) {
            self.wait();
            for from in 0..self.ports.len() {
                self.read_port(from, &mut buffer);
            }
            let now = Instant::now();
            while self.delayed.peek().is_some_and(|next| next.0.due <= now) {
                if let Some(Reverse(next)) = self.delayed.pop() {
                    self.deliver(next.to, &next.packet);
                }
            }
        }
    }

    /// Sleeps until a packet arrives or a delayed one is due.
    fn wait(&self) {
        let now = Instant::now();
        let until_due = self.delayed.peek().map(|next| next.0.due.saturating_duration_since(now));
        let sleep = until_due.unwrap_or(SLEEP_MAX).min(SLEEP_MAX);
        let timeout = Timespec { tv_sec: 0, tv_nsec: i64::from(sleep.subsec_nanos()) };
        let mut ports: Vec<PollFd<'_>> =
            self.ports.iter().map(|port| PollFd::new(port, PollFlags::IN)).collect();
        // After an error the ports are read all the same.
        let _ = poll(&mut ports, Some(&timeout));
    }

    fn read_port(&mut self, from: usize, buffer: &mut [u8]) {
        for _ in 0..BURST {
            match (&self.ports[from]).read(buffer) {
                Ok(length) => self.forward(from, &buffer[..length]),
                Err(error) if error.kind() == ErrorKind::Interrupted => {}
                // No packet, or the namespace is being removed.
                Err(_) => return,
            }
        }
    }

    fn forward(&mut self, from: usize, packet: &[u8]) {
        let Some(to) = destination(packet).filter(|to| *to < self.ports.len()) else { return };
        self.links.sent.fetch_add(1, Ordering::Relaxed);
        let link = self.links.get(from, to);
        let loss = link.loss_permille.load(Ordering::Relaxed);
        let is_lost = loss > 0 && self.random.random_range(0..1000) < loss;
        if is_lost || link.is_cut.load(Ordering::Relaxed) {
            return;
        }
        let now = Instant::now();
        let delay = Duration::from_millis(link.delay_ms.load(Ordering::Relaxed));
        let last_due = &mut self.last_due[from * self.ports.len() + to];
        let due = (now + delay).max(*last_due);
        if due <= now {
            return self.deliver(to, packet);
        }
        if self.delayed.len() < DELAYED_MAX {
            *last_due = due;
            self.packets += 1;
            let number = self.packets;
            let packet = packet.to_vec();
            self.delayed.push(Reverse(DelayedPacket { due, number, to, packet }));
        }
    }

    fn deliver(&self, to: usize, packet: &[u8]) {
        // A packet that does not fit into the device's queue is lost.
        if (&self.ports[to]).write(packet).is_ok() {
            self.links.delivered.fetch_add(1, Ordering::Relaxed);
        }
    }
}

/// The node that a packet is for: the last byte of an address is the node's number plus one.
fn destination(packet: &[u8]) -> Option<usize> {
    let is_ipv4 = packet.len() >= IPV4_HEADER_BYTES && packet[0] >> 4 == 4;
    is_ipv4.then(|| usize::from(packet[DESTINATION_LAST_BYTE]).checked_sub(1)).flatten()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destination_is_the_last_byte_of_an_ipv4_address() {
        let mut packet = [0; IPV4_HEADER_BYTES];
        packet[0] = 0x45;
        packet[DESTINATION_LAST_BYTE] = 3;
        assert_eq!(destination(&packet), Some(2));
        packet[DESTINATION_LAST_BYTE] = 0;
        assert_eq!(destination(&packet), None);
        packet[0] = 0x60;
        assert_eq!(destination(&packet), None);
        assert_eq!(destination(&packet[..10]), None);
    }
}
