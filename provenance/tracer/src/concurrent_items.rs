//! Attributes file changes to map items that run concurrently in one process.
//!
//! The tracer writes one report of file accesses for each item of a `map` step. When an item ends,
//! the recorder reports the changes so far, and forgets them. With the `concurrency` option,
//! however, any running item may have made those changes. They are therefore kept here, and
//! repeated in the report of each item that was running at the time.

use std::collections::HashMap;
use std::path::{Path, PathBuf};

use dagmar_storage::trace::TracedPath;
use dagmar_types::collections::SortedMap;

use crate::report::Access;

#[derive(Default)]
pub struct ConcurrentItems {
    /// The number of items that have ended, which serves as a clock.
    now: u64,
    /// When each running item started, by the path of its report.
    started_at: HashMap<PathBuf, u64>,
    changes: SortedMap<TracedPath, Change>,
}

struct Change {
    access: Access,
    last_changed_at: u64,
}

impl ConcurrentItems {
    pub fn join(&mut self, report_path: PathBuf) {
        self.started_at.insert(report_path, self.now);
    }

    /// Adds to the `accesses` of an ended item all changes since its start. Does nothing for a step
    /// without `concurrency`.
    pub fn leave(&mut self, report_path: &Path, accesses: &mut SortedMap<TracedPath, Access>) {
        let Some(started_at) = self.started_at.remove(report_path) else {
            return;
        };
        self.remember_changes(accesses);
        for (path, change) in &self.changes {
            if change.last_changed_at >= started_at {
                accesses.insert(path.clone(), change.access.clone());
            }
        }

        self.now += 1;
        let oldest_start = self.started_at.values().copied().min().unwrap_or(self.now);
        self.changes
            .retain(|_, change| change.last_changed_at >= oldest_start);
    }

    /// Drops the changes to the private files of an ended item, so that one slow item does not make
    /// them pile up.
    pub fn forget_trees(&mut self, roots: &[PathBuf]) {
        self.changes
            .retain(|path, _| !roots.iter().any(|root| path.as_path().starts_with(root)));
    }

    fn remember_changes(&mut self, accesses: &SortedMap<TracedPath, Access>) {
        for (path, access) in accesses {
            if let Some(change) = self.changes.get_mut(path) {
                change.extend(access, self.now);
            } else if access.is_mutated() {
                let change = Change {
                    access: access.clone(),
                    last_changed_at: self.now,
                };
                self.changes.insert(path.clone(), change);
            }
        }
    }
}

impl Change {
    /// Adds what the process has done with the path since the last report.
    fn extend(&mut self, later: &Access, now: u64) {
        let access = &mut self.access;
        access.seen = access.seen.max(later.seen);
        access.module = access.module.or(later.module);
        if later.listing.is_some() {
            access.listing.clone_from(&later.listing);
        }

        if later.is_mutated() {
            access.is_updated |= later.is_updated;
            access.is_replaced |= later.is_replaced;
            access.is_removed |= later.is_removed;
            access.after.clone_from(&later.after);
            self.last_changed_at = now;
        }
    }
}
