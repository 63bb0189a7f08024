//! Refusal of data from pre-release builds, whose formats are not supported.
//!
//! Each envelope of such a build is refused when it is read. A directory also holds files without
//! an envelope, and cleanup would delete what it cannot read. So a directory is checked as a whole
//! before anything is written to it.

use std::fs::File;
use std::io::Read;
use std::path::{Path, PathBuf};

use dagmar_common::envelope::PRERELEASE_MAGIC;
use dagmar_common::error::{Code, Error, shell_quote};

/// Most files start with their envelope. The watermark file of a Raft log has two slots, and the
/// first may still be all zeros, so enough is read to reach the second.
const PROBED_BYTES: u64 = 1 << 10;

/// Whether these first bytes of a file come from a pre-release build.
pub fn is_prerelease(bytes: &[u8]) -> bool {
    // Skip an empty first slot; see `PROBED_BYTES`.
    let start = bytes.iter().position(|byte| *byte != 0).unwrap_or_default();
    bytes[start..].starts_with(&PRERELEASE_MAGIC)
}

/// False for a file that cannot be read: its regular reader reports that.
pub fn is_prerelease_file(file: &Path) -> bool {
    let mut bytes = Vec::new();
    // Opening a FIFO would block.
    file.is_file()
        && File::open(file)
            .and_then(|file| file.take(PROBED_BYTES).read_to_end(&mut bytes))
            .is_ok()
        && is_prerelease(&bytes)
}

/// The error for `subject`, such as "the backup FILE".
pub fn error(subject: &str) -> Error {
    Error::new(
        Code::Older,
        format!("{subject} was written by a pre-release build of Dagmar"),
    )
    .with_detail("this version cannot read that format; nothing was changed")
    .with_help("read it with the build that wrote it")
}

/// Refuses a directory if a pre-release build wrote one of these files in it.
pub fn check_directory(
    directory: &Path,
    files: impl IntoIterator<Item = PathBuf>,
) -> Result<(), Error> {
    let Some(file) = files.into_iter().find(|file| is_prerelease_file(file)) else {
        return Ok(());
    };
    let name = directory.display().to_string();
    let from = shell_quote(&name);
    let to = shell_quote(&format!("{}.old", name.trim_end_matches('/')));
    Err(error(&name)
        .at(file.display().to_string())
        .with_help(format!(
            "mv {from} {to}    to keep the old data and start from scratch"
        )))
}
