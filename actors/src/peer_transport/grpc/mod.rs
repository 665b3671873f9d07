//! castd's peer protocol: gRPC calls, and the same calls over HTTP/1.1 if HTTP/2 does not get
//! through.
//!
//! | module | job |
//! |---|---|
//! | `channel` | opens gRPC on a socket |
//! | `callback` | connections that the peer opens at this member's request |
//! | `stream` | a lane's connection |
//! | `service` | the gRPC service, and the checks on every call from a castd member |
//! | `callers` | the open streams of each member |
//! | `arrivals` | detects that bytes have stopped arriving on a stream |
//! | `http1_routes` | serves the calls over HTTP/1.1, and accepts callbacks |
//! | `snapshot_parts` | snapshots over HTTP/1.1 |

mod arrivals;
pub(super) mod callback;
pub(super) mod callers;
pub(super) mod channel;
pub(super) mod http1_routes;
pub(super) mod service;
pub(super) mod snapshot_parts;
pub(super) mod stream;
