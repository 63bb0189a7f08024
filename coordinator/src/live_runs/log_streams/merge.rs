//! Merges the output of several steps by timestamp.

use std::collections::HashMap;
use std::sync::Arc;

use crossbeam_channel::Sender;
use dagmar_common::error::Error;
use dagmar_common::record::follow::LogFragment;
use dagmar_common::time::WallTime;

/// Output that is sorted together. Beyond it, the sorted part is sent and the next one starts.
const WINDOW_BYTES: usize = 1 << 20;

pub struct Merge<'a> {
    client: &'a Sender<Result<LogFragment, Error>>,
    window: Vec<(WallTime, LogFragment)>,
    bytes: usize,
    /// The latest time of each step. Its pieces keep their order even if a clock goes back.
    latest: HashMap<Arc<str>, WallTime>,
}

impl<'a> Merge<'a> {
    pub fn new(client: &'a Sender<Result<LogFragment, Error>>) -> Self {
        Merge { client, window: Vec::new(), bytes: 0, latest: HashMap::new() }
    }

    /// Adds the next piece of a step; false if the client has gone.
    pub fn push(&mut self, piece: LogFragment) -> bool {
        let latest = self.latest.entry(piece.path.clone()).or_default();
        *latest = piece.at.map_or(*latest, |at| at.max(*latest));
        self.bytes += size_of::<LogFragment>() + piece.bytes.len();
        self.window.push((*latest, piece));
        self.bytes < WINDOW_BYTES || self.flush()
    }

    /// Sends all pieces; false if the client has gone.
    pub fn flush(&mut self) -> bool {
        self.bytes = 0;
        self.latest.clear();
        self.window.sort_by_key(|(at, _)| *at);
        self.window.drain(..).all(|(_, piece)| self.client.send(Ok(piece)).is_ok())
    }
}
