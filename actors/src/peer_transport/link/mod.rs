//! The link to one peer. A link has three *lanes* (urgent, bulk and snapshot), each with its own
//! queue and connection.
//!
//! | module | job |
//! |---|---|
//! | `actor` | the link's actor, which owns the three lanes; PeerTransport holds its handle |
//! | `queue` | the lanes, and the queues of their messages |
//! | `message_lane` | runs the urgent lane and the bulk lane, with either protocol |
//! | `stall` | notices that a stream of entries is stuck |
//! | `lane_states` | decides whether the link is down because entries do not get through |
//! | `directions` | which of the two members can connect to the other |

pub(super) mod actor;
pub(super) mod context;
pub(super) mod directions;
pub(super) mod lane_states;
mod message_lane;
pub(super) mod queue;
pub(super) mod stall;
