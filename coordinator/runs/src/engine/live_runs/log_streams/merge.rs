//! Merges the output of several steps by timestamp.

use std::collections::HashMap;
use std::sync::Arc;

use crossbeam_channel::Sender;
use dagmar_run_log::watch::LogFragment;
use dagmar_types::error::Error;
use dagmar_types::time::WallTime;

/// Output that is sorted together. Beyond it, the sorted part is sent and the next one starts.
const WINDOW_BYTES: usize = 1 << 20;

pub struct LogMerger<'a> {
    client: &'a Sender<Result<LogFragment, Error>>,
    window: Vec<(WallTime, LogFragment)>,
    bytes: usize,
    /// The latest time of each step. Its fragments keep their order even if a clock goes back.
    latest: HashMap<Arc<str>, WallTime>,
}

impl<'a> LogMerger<'a> {
    pub fn new(client: &'a Sender<Result<LogFragment, Error>>) -> Self {
        LogMerger {
            client,
            window: Vec::new(),
            bytes: 0,
            latest: HashMap::new(),
        }
    }

    /// Adds the next fragment of a step; false if the client has gone.
    pub fn push(&mut self, fragment: LogFragment) -> bool {
        let latest = self.latest.entry(fragment.path.clone()).or_default();
        *latest = fragment.at.map_or(*latest, |at| at.max(*latest));
        self.bytes += size_of::<LogFragment>() + fragment.bytes.len();
        self.window.push((*latest, fragment));
        if self.bytes >= WINDOW_BYTES {
            return self.flush();
        }
        true
    }

    /// Sends all fragments; false if the client has gone.
    pub fn flush(&mut self) -> bool {
        self.bytes = 0;
        self.latest.clear();
        self.window.sort_by_key(|(at, _)| *at);
        for (_, fragment) in self.window.drain(..) {
            if self.client.send(Ok(fragment)).is_err() {
                return false;
            }
        }
        true
    }
}
