//! Serves the calls of other members.
//!
//! | module | job |
//! |---|---|
//! | `service` | the gRPC service, and the checks on every call from a castd member |
//! | `castd_routes` | the same calls over HTTP/1.1, and callbacks |
//! | `etcd_routes` | the routes of etcd's protocol |
//! | `arrivals` | detects that bytes have stopped arriving on a stream |
//! | `callers` | the open streams of each member |

mod arrivals;
pub(super) mod callers;
mod castd_routes;
mod etcd_routes;
pub(super) mod service;
