//! Detects attempts that run at the same time, and return a file that both of them write.
//!
//! For example, two items of a map run in one directory, and both write and return `out.csv`.
//! Either may have stored the other's data, so the one that is published second fails.

use std::collections::HashMap;
use std::sync::Mutex;

use dagmar_supervisor::sync::lock;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::Fence;
use serde::Deserialize;

/// The table is emptied at this size. That can miss a conflict, but steps that share a path usually
/// conflict again soon.
const PATHS_MAX: usize = 1 << 14;

/// The path from which a step has copied what it returns. Times are nanoseconds of the wall clock.
#[derive(Clone, Debug, Deserialize)]
pub struct PathOrigin {
    path: String,
    /// When the attempt began.
    began: i64,
    /// When the content last changed before the copy was complete.
    changed: i64,
    /// When the copy was complete.
    copied: i64,
}

/// The latest attempt that has returned each path.
#[derive(Default)]
pub struct ReturnedPaths(Mutex<HashMap<String, (Fence, PathOrigin)>>);

impl ReturnedPaths {
    /// Records that an attempt returns a path. Fails if that conflicts with the last one that did.
    pub fn claim(&self, fence: Fence, origin: PathOrigin) -> Result<(), Error> {
        let mut paths = lock(&self.0);
        if paths.len() >= PATHS_MAX {
            paths.clear();
        }
        match paths.insert(origin.path.clone(), (fence, origin.clone())) {
            Some((other, earlier)) if other != fence && origin.conflicts_with(&earlier) => {
                let path = sanitize(&origin.path);
                let message = format!("another step has returned `{path}` at the same time");
                Err(Error::new(Code::BadProject, message)
                    .with_detail("each of them may have stored what the other has written")
                    .with_help("writing to `dg.scratch(NAME)`, which is private to an attempt"))
            }
            _ => Ok(()),
        }
    }
}

impl PathOrigin {
    /// Any number of steps may return a file that none of them changes.
    fn conflicts_with(&self, other: &PathOrigin) -> bool {
        let overlaps = self.began < other.copied && other.began < self.copied;
        let changed_during_attempts = self.changed >= self.began.min(other.began);
        // The times of files lag behind the wall clock, so a write can seem older than its attempt.
        let saw_different_versions = self.changed != other.changed;
        overlaps && (changed_during_attempts || saw_different_versions)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn conflicts(first: [i64; 3], second: [i64; 3]) -> bool {
        let origin = |[began, changed, copied]: [i64; 3]| PathOrigin {
            path: "out.npy".to_owned(),
            began,
            changed,
            copied,
        };
        let paths = ReturnedPaths::default();
        paths.claim(Fence(1), origin(first)).unwrap();
        paths.claim(Fence(1), origin(first)).unwrap();
        paths.claim(Fence(2), origin(second)).is_err()
    }

    #[test]
    fn only_overlapping_attempts_that_write_conflict() {
        assert!(conflicts([10, 15, 20], [12, 15, 22]));
        assert!(
            conflicts([10, 8, 20], [12, 9, 22]),
            "the clock of files lags behind"
        );
        assert!(
            !conflicts([10, 15, 20], [21, 25, 30]),
            "one ran after the other"
        );
        assert!(
            !conflicts([10, 1, 20], [12, 1, 22]),
            "both only read the file"
        );
    }
}
