//! Messages to the checkpointer, and its reports.

use super::{CheckpointJob, CheckpointWritten, StoreError};

/// A message to the checkpointer.
#[derive(Debug)]
pub enum CheckpointMessage {
    /// Write a checkpoint.
    Write(CheckpointJob),
    /// End the thread, after all earlier messages have been handled.
    Stop,
}

/// Receives the checkpointer's reports. The methods run on the checkpointer's thread, and must not
/// block.
pub trait CheckpointEvents: Send {
    /// A checkpoint is durable, or was abandoned because the disk had no room.
    fn written(&mut self, checkpoint: CheckpointWritten);
    /// A checkpoint failed and the checkpointer has stopped.
    fn failed(&mut self, error: StoreError);
}
