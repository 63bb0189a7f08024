//! Syncing a directory, without which the names in it are not durable.

use std::fs::File;
use std::path::Path;

use super::error::StoreError;

pub(super) fn sync(directory: &Path) -> Result<(), StoreError> {
    File::open(directory)
        .and_then(|directory| directory.sync_all())
        .map_err(StoreError::io("fsync", directory))
}

/// Makes a directory's own entry durable by syncing its parent.
pub(super) fn sync_parent(directory: &Path) -> Result<(), StoreError> {
    let parent = directory
        .parent()
        .filter(|parent| !parent.as_os_str().is_empty());
    parent.map_or(Ok(()), sync)
}
