//! Tracks the segments of the history that have an intact table of contents, but a corrupt entry.
//! The health check reports them, and background compaction skips them.
//!
//! Reading everything regularly would cost too much, so a segment is verified only after a reader
//! has failed on it. That is repeated until it is intact again, or has been replaced.

use std::time::{Duration, Instant};

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Code;
use parking_lot::Mutex;

use super::store::SegmentStore;
use crate::store::segment_index::StoredSegment;

const VERIFICATION_INTERVAL: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) struct DamagedSegments(Mutex<SortedMap<StoredSegment, Finding>>);

struct Finding {
    /// None until the segment has been verified.
    message: Option<String>,
    next_verification: Instant,
}

impl DamagedSegments {
    pub fn suspect(&self, segment: &StoredSegment) {
        let finding = Finding {
            message: None,
            next_verification: Instant::now(),
        };
        self.0.lock().entry(segment.clone()).or_insert(finding);
    }

    /// The segments that are known or suspected to be damaged.
    pub fn segments(&self) -> SortedSet<StoredSegment> {
        self.0.lock().keys().cloned().collect()
    }

    pub fn messages(&self) -> Vec<String> {
        self.0
            .lock()
            .values()
            .filter_map(|finding| finding.message.clone())
            .collect()
    }

    /// Forgets the segments that no longer exist, and verifies those that are due.
    pub fn verify(&self, store: &SegmentStore, existing: &SortedSet<StoredSegment>) {
        self.0
            .lock()
            .retain(|segment, _| existing.contains(segment));
        for segment in self.segments() {
            let is_due = |finding: &Finding| finding.next_verification <= Instant::now();
            if !self.0.lock().get(&segment).is_some_and(is_due) {
                continue;
            }
            match store.verify(&segment) {
                Ok(()) => {
                    self.0.lock().remove(&segment);
                }
                Err(error) if error.code == Code::Damaged => {
                    let message = format!("{}: {}", store.describe(&segment), error.message);
                    let next_verification = Instant::now() + VERIFICATION_INTERVAL;
                    let finding = Finding {
                        message: Some(message.clone()),
                        next_verification,
                    };
                    let previous = self.0.lock().insert(segment, finding);
                    if previous.is_none_or(|previous| previous.message.is_none()) {
                        tracing::error!("a finished run cannot be read: {message}");
                    }
                }
                // The store has counted the error, and the next round tries again.
                Err(_) => {}
            }
        }
    }
}
