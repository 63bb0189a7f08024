//! The time of this coordinator's latest signature, kept in case its clock goes back.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use dagmar_common::error::Error;
use dagmar_common::time::WallTime;

use dagmar_storage::files;

const FILE: &str = "authority.latest";

/// Revocations are never dated before this time, so they cover everything signed earlier.
pub struct Latest {
    path: PathBuf,
    at: Mutex<WallTime>,
}

impl Latest {
    pub fn open(data: &Path) -> Result<Latest, Error> {
        let path = data.join(FILE);
        let text = files::read_if_exists(&path)?.unwrap_or_default();
        let at = String::from_utf8_lossy(&text).trim().parse().map_or(WallTime(0), WallTime);
        Ok(Latest { path, at: Mutex::new(at) })
    }

    /// Records the time. Call it before signing.
    pub fn note(&self, now: WallTime) -> Result<(), Error> {
        let mut at = self.at.lock().unwrap_or_else(PoisonError::into_inner);
        if *at < now {
            files::replace(&self.path, format!("{}\n", now.0).as_bytes())?;
            *at = now;
        }
        Ok(())
    }

    /// The given time, or a later one that this coordinator has already seen.
    pub fn or(&self, now: WallTime) -> WallTime {
        now.max(*self.at.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
