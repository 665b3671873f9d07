//! Messages to the checkpointer, and its reports.

use castd_storage::checkpoint::{CheckpointJob, CheckpointWritten, StoreError};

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
    /// Called when a checkpoint is durable. Also called when a checkpoint was abandoned.
    fn written(&mut self, checkpoint: CheckpointWritten);
    /// Called when a checkpoint has failed. The checkpointer writes no further checkpoints.
    fn failed(&mut self, error: StoreError);
}
