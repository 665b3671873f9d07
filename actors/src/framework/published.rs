//! State that one actor publishes and any thread reads.

use std::sync::Arc;

use tokio::sync::watch;

/// The writing end of a [`Published`] state. It cannot be cloned, so the state has one writer.
///
/// ```compile_fail
/// let publisher = castd_actors::framework::Publisher::new(1);
/// let second_writer = publisher.clone();
/// ```
#[derive(Debug)]
pub struct Publisher<T>(Published<T>);

impl<T> Publisher<T> {
    /// Creates a publisher whose initial state is `first`.
    pub fn new(first: T) -> Self {
        Self(Published::new(first))
    }

    /// Returns a handle that always reads the newest published state.
    pub fn reader(&self) -> Published<T> {
        self.0.clone()
    }

    /// The newest state.
    pub fn get(&self) -> Arc<T> {
        self.0.get()
    }

    /// Publishes `next` and wakes all subscribers.
    pub fn set(&self, next: Arc<T>) {
        // `send_replace` returns the previous state, which is thus dropped only after the channel's
        // lock is released. This matters because a state can be a large tree that is slow to drop.
        let _previous = self.0.channel.send_replace(next);
    }
}

/// Reads the newest state of a [`Publisher`]. A read takes one short lock and copies a pointer.
///
/// ```
/// let publisher = castd_actors::framework::Publisher::new(1);
/// let reader = publisher.reader();
/// publisher.set(2.into());
/// assert_eq!(*reader.get(), 2);
/// ```
#[derive(Debug)]
pub struct Published<T> {
    /// The channel that holds the state. This is a sender rather than a receiver, because a sender
    /// keeps the channel open. So after the publisher is dropped, subscribers keep waiting instead
    /// of getting an error.
    channel: watch::Sender<Arc<T>>,
}

impl<T> Clone for Published<T> {
    fn clone(&self) -> Self {
        Self { channel: self.channel.clone() }
    }
}

impl<T> Published<T> {
    /// A state without a publisher. It never changes.
    pub fn new(state: T) -> Self {
        Self { channel: watch::Sender::new(Arc::new(state)) }
    }

    /// The newest state.
    pub fn get(&self) -> Arc<T> {
        Arc::clone(&self.channel.borrow())
    }

    /// Returns a receiver with which a task can wait for changes.
    ///
    /// Every [`Publisher::set`] wakes the waiting task. Some states are replaced after every write
    /// to the store. Avoid long waits on such a state, because the task would wake for each write.
    pub fn subscribe(&self) -> watch::Receiver<Arc<T>> {
        self.channel.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use std::pin::pin;

    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn subscriber_wakes_when_value_meets_condition() {
        let publisher = Publisher::new(1);
        let published = publisher.reader();
        let mut receiver = published.subscribe();
        let mut waiting = pin!(receiver.wait_for(|value| **value == 3));
        for value in [1, 2] {
            publisher.set(Arc::new(value));
            assert!(waiting.as_mut().now_or_never().is_none());
        }
        publisher.set(Arc::new(3));
        assert!(waiting.now_or_never().is_some());
        assert_eq!(*published.get(), 3);
    }
}
