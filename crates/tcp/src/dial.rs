//! The way to a server: directly, or as the program chooses.

use std::fmt::Debug;
use std::io;

use futures_util::future::BoxFuture;
use tokio::net::TcpStream;

use crate::connect_tcp;

/// Opens TCP connections, for example through a tunnel.
pub trait Dial: Debug + Send + Sync {
    /// Returns a connection whose other end is `address`, which is `host:port`.
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<TcpStream>>;
}

/// Connects to each address itself, with [`connect_tcp`].
#[derive(Clone, Copy, Debug)]
pub struct Direct;

impl Dial for Direct {
    fn dial<'a>(&'a self, address: &'a str) -> BoxFuture<'a, io::Result<TcpStream>> {
        Box::pin(connect_tcp(address))
    }
}
