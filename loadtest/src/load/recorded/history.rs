//! The history that the clients record for the checker.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Instant;

use castd_check::{NEVER, Nanos, Records, Value};

/// The latest process of each member. Clones share this state.
#[derive(Debug, Clone)]
pub(crate) struct MemberProcesses(Rc<[Cell<LatestProcess>]>);

#[derive(Debug, Clone, Copy, Default)]
struct LatestProcess {
    /// Number of times that the member was started, including this process.
    start_count: u16,
    is_etcd: bool,
}

impl MemberProcesses {
    pub(crate) fn new(members: usize) -> Self {
        Self((0..members).map(|_| Cell::default()).collect())
    }

    pub(crate) fn record_start(&self, member: usize, is_etcd: bool) {
        self.0[member].set(LatestProcess { start_count: self.start_count(member) + 1, is_etcd });
    }

    pub(crate) fn start_count(&self, member: usize) -> u16 {
        self.0[member].get().start_count
    }

    pub(crate) fn is_etcd(&self, member: usize) -> bool {
        self.0[member].get().is_etcd
    }
}

/// Records a history. Clones record the same one.
#[derive(Debug, Clone)]
pub(crate) struct Recorder {
    start: Instant,
    records: Rc<RefCell<Records>>,
    calls: Rc<Cell<u32>>,
    values: Rc<Cell<Value>>,
}

impl Recorder {
    pub(crate) fn new() -> Self {
        let start = Instant::now();
        Self { start, records: Rc::default(), calls: Rc::default(), values: Rc::default() }
    }

    /// Time since the start of the history.
    pub(crate) fn now(&self) -> Nanos {
        Nanos::try_from(self.start.elapsed().as_nanos()).unwrap_or(NEVER - 1)
    }

    /// A number for the next call.
    pub(crate) fn next_call(&self) -> u32 {
        self.calls.set(self.calls.get() + 1);
        self.calls.get()
    }

    /// A value that was not written before.
    pub(crate) fn next_value(&self) -> Value {
        self.values.set(self.values.get() + 1);
        self.values.get()
    }

    pub(crate) fn with_records<T>(&self, access: impl FnOnce(&mut Records) -> T) -> T {
        access(&mut self.records.borrow_mut())
    }
}
