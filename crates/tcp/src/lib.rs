//! Opens the TCP connections of all of castd's clients and members, so that they treat names alike.

#![forbid(unsafe_code)]

mod connect;
mod dial;
mod lookup;

pub use connect::{connect_tcp, connect_to_any};
pub use dial::{Dial, Direct};
pub use lookup::{decode_zone, listen_address, look_up};
