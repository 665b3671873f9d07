//! The messages to Checkpointer. One message can wait while a checkpoint is written.
//!
//! | message | sent by | when the mailbox is full |
//! |---|---|---|
//! | `Write` | Mvcc | the checkpoint stays due, and Mvcc asks again after the running checkpoint |
//! | `Stop` | the member's shutdown | the sender waits |

use castd_storage::checkpoint::CheckpointJob;

/// A message to the checkpointer.
#[derive(Debug)]
pub enum CheckpointMessage {
    /// Write a checkpoint.
    Write(CheckpointJob),
    /// End the thread, after all earlier messages have been handled.
    Stop,
}
