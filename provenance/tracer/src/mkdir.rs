//! Recognizes `mkdir -p`, which cannot announce that its calls are no tests.
//!
//! It makes the same system calls as a plain `mkdir`. But POSIX defines that its caller learns
//! nothing about which directories were there.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::{fs, io};

use crate::tracee::Tracee;

/// The absolute operands of a process that has just become `mkdir -p`. Empty for any other program,
/// and with other options, since `-v` prints what was missing.
pub fn ensured_directories(thread: Tracee) -> io::Result<Vec<PathBuf>> {
    let command_line = fs::read(thread.proc_path("cmdline"))?;
    let mut words = command_line
        .split(|byte| *byte == 0)
        .filter(|word| !word.is_empty())
        .map(OsStr::from_bytes);
    let program = words.next().map(Path::new).and_then(Path::file_name);
    if program != Some(OsStr::new("mkdir")) {
        return Ok(Vec::new());
    }
    let has_parents = words
        .next()
        .is_some_and(|option| option == "-p" || option == "--parents");
    if !has_parents || words.clone().any(|word| word.as_bytes().starts_with(b"-")) {
        return Ok(Vec::new());
    }

    let directory = thread.descriptor(libc::AT_FDCWD)?;
    Ok(words.map(|operand| directory.join(operand)).collect())
}
