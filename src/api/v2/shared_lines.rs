//! Lets the watchers of a large event share its line of JSON. A copy for each would fill the memory.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_storage::v2::Event;
use parking_lot::Mutex;
use tokio::sync::OnceCell;

/// A line has the remaining TTL in seconds, so it is formatted again after this time.
const SHARING_TIME: Duration = Duration::from_secs(1);
const RECENT_LINES_MAX: usize = 16;

/// The lines that were begun last. Each lives only while a watcher sends it.
static RECENT: Mutex<VecDeque<Weak<Line>>> = Mutex::new(VecDeque::new());

struct Line {
    event: Arc<Event>,
    began_at: Instant,
    text: OnceCell<String>,
}

/// Returns the line of `event`. Runs `format` unless another watcher has just done so.
pub(super) async fn line_of(event: &Arc<Event>, format: impl Future<Output = String>) -> Bytes {
    let line = find_or_begin(event);
    line.text.get_or_init(|| format).await;
    Bytes::from_owner(Text(line))
}

fn find_or_begin(event: &Arc<Event>) -> Arc<Line> {
    let mut recent = RECENT.lock();
    let is_usable = |line: &Arc<Line>| {
        Arc::ptr_eq(&line.event, event) && line.began_at.elapsed() < SHARING_TIME
    };
    if let Some(line) = recent.iter().filter_map(Weak::upgrade).find(is_usable) {
        return line;
    }
    let line = Arc::new(Line {
        event: Arc::clone(event),
        began_at: Instant::now(),
        text: OnceCell::new(),
    });
    recent.truncate(RECENT_LINES_MAX - 1);
    recent.push_front(Arc::downgrade(&line));
    line
}

struct Text(Arc<Line>);

impl AsRef<[u8]> for Text {
    fn as_ref(&self) -> &[u8] {
        self.0.text.get().expect("the line was formatted").as_bytes()
    }
}
