//! The time of this coordinator's latest signature, kept in case its clock goes back.

use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use dagmar_common::error::Error;
use dagmar_common::time::WallTime;
use dagmar_storage::files;

const FILE: &str = "authority.latest";

/// Revocations are never dated before this time, so they cover everything signed earlier.
pub struct SigningHighWaterMark {
    path: PathBuf,
    signed_at: Mutex<WallTime>,
}

impl SigningHighWaterMark {
    pub fn open(data_dir: &Path) -> Result<SigningHighWaterMark, Error> {
        let path = data_dir.join(FILE);
        let text = files::read_if_exists(&path)?.unwrap_or_default();
        let signed_at = String::from_utf8_lossy(&text).trim().parse().map_or(WallTime(0), WallTime);
        Ok(SigningHighWaterMark { path, signed_at: Mutex::new(signed_at) })
    }

    /// Records the time. Call it before signing.
    pub fn record(&self, now: WallTime) -> Result<(), Error> {
        let mut signed_at = self.signed_at.lock().unwrap_or_else(PoisonError::into_inner);
        if *signed_at < now {
            files::replace(&self.path, format!("{}\n", now.0).as_bytes())?;
            *signed_at = now;
        }
        Ok(())
    }

    /// The given time, or a later one that this coordinator has already seen.
    pub fn at_least(&self, now: WallTime) -> WallTime {
        now.max(*self.signed_at.lock().unwrap_or_else(PoisonError::into_inner))
    }
}
