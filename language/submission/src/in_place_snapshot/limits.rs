//! How much of a project a run in place records.
//!
//! A run in the working tree takes a snapshot before it starts, and these limits bound the time and
//! space for that. Exceeding one leaves files out of the record, but does not fail the run.

use dagmar_daemon::config::parse_size;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::limits::{
    PROJECT_BYTES_MAX, PROJECT_FILES_MAX, SNAPSHOT_FILE_BYTES_MAX, SNAPSHOT_HASHED_BYTES_MAX,
};

pub const FILES_VARIABLE: &str = "DAGMAR_SNAPSHOT_MAX_FILES";
pub const SIZE_VARIABLE: &str = "DAGMAR_SNAPSHOT_MAX_SIZE";
pub const FILE_SIZE_VARIABLE: &str = "DAGMAR_SNAPSHOT_MAX_FILE_SIZE";
pub const HASHED_SIZE_VARIABLE: &str = "DAGMAR_SNAPSHOT_MAX_HASHED_SIZE";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SnapshotLimits {
    /// Zero turns snapshots off.
    pub(crate) files: usize,
    /// The total size of the files that are stored.
    pub(crate) stored_bytes: u64,
    /// A larger file is recorded by its hash.
    pub(crate) file_bytes: u64,
    /// The total size of the files that are recorded by their hash.
    pub(crate) hashed_bytes: u64,
}

impl Default for SnapshotLimits {
    fn default() -> Self {
        SnapshotLimits {
            files: PROJECT_FILES_MAX,
            stored_bytes: PROJECT_BYTES_MAX,
            file_bytes: SNAPSHOT_FILE_BYTES_MAX,
            hashed_bytes: SNAPSHOT_HASHED_BYTES_MAX,
        }
    }
}

impl SnapshotLimits {
    pub fn from_environment() -> Result<Self, Error> {
        let default = SnapshotLimits::default();
        let count = |text: &str| text.parse().map_err(|_| "expected a number such as 50000");
        Ok(SnapshotLimits {
            files: read(FILES_VARIABLE, count)?.unwrap_or(default.files),
            stored_bytes: read(SIZE_VARIABLE, parse_size)?.unwrap_or(default.stored_bytes),
            file_bytes: read(FILE_SIZE_VARIABLE, parse_size)?.unwrap_or(default.file_bytes),
            hashed_bytes: read(HASHED_SIZE_VARIABLE, parse_size)?.unwrap_or(default.hashed_bytes),
        })
    }
}

fn read<T>(
    name: &str,
    parse: impl Fn(&str) -> Result<T, &'static str>,
) -> Result<Option<T>, Error> {
    let Some(value) = std::env::var_os(name).filter(|value| !value.is_empty()) else {
        return Ok(None);
    };
    let text = value.to_string_lossy();
    parse(&text).map(Some).map_err(|expected| {
        Error::new(
            Code::Usage,
            format!("invalid {name} \"{}\": {expected}", sanitize(&text)),
        )
    })
}
