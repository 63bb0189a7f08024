//! Decides which of Python's bytecode files are left out of a trace.
//!
//! Python keeps the compiled form of `a.py` in `__pycache__/a.cpython-312.pyc`. These files come
//! and go, and normally hold nothing that the source does not, so the source counts instead. But
//! Python can also run bytecode of an older source, and then that file is an input. The import
//! hooks of a traced step mostly prevent this, but `python -I` and pytest's loader bypass them.
//!
//! Other files in `__pycache__`, such as Numba's compiled functions, are traced like any file.

use std::fs;
use std::io::{self, Read};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use dagmar_storage::regular_file;
use dagmar_storage::trace::{BYTECODE_DIR, TracedPath, is_bytecode_file};
use dagmar_types::collections::SortedMap;

use crate::report::{Access, Found};

/// The flags of a bytecode file say how Python compares it with its source (PEP 552).
const BY_TIMESTAMP: u32 = 0;
const BY_HASH: u32 = 3;

/// Removes the accesses to bytecode on which the result of the step does not depend.
pub fn remove_derived(accesses: &mut SortedMap<TracedPath, Access>, project: &Path) {
    let mut derived = Vec::new();
    for (path, access) in &*accesses {
        if is_derived(path.as_path(), access, accesses, project) {
            derived.push(path.clone());
        }
    }
    for path in derived {
        accesses.remove(&path);
    }
}

fn is_derived(
    path: &Path,
    access: &Access,
    accesses: &SortedMap<TracedPath, Access>,
    project: &Path,
) -> bool {
    if path.ends_with(BYTECODE_DIR) {
        // Python creates the directory whenever it needs it.
        return matches!(access.before, Found::Absent | Found::Directory);
    }
    if !is_bytecode_file(path) {
        return false;
    }
    if !access.was_read() || !matches!(access.before, Found::File { .. }) {
        return true;
    }

    // A source that the step has never looked at is not in the trace, and cannot stand in.
    let Some(source) = source_of(path) else {
        return false;
    };
    let Some(source_access) = accesses.get(&TracedPath::new(&source)) else {
        return false;
    };
    if Found::at(path) != access.before {
        // The bytecode was replaced. If the step's Python has rejected it, it has read the source.
        return source_access.was_read();
    }

    let is_installed =
        !source.starts_with(project) || source.iter().any(|name| name == "site-packages");
    !may_hide_edit(path, &source, is_installed).unwrap_or(true)
}

/// Maps `DIRECTORY/__pycache__/a.cpython-312.pyc` to `DIRECTORY/a.py`.
fn source_of(bytecode: &Path) -> Option<PathBuf> {
    let (module, _tag) = bytecode.file_name()?.to_str()?.split_once('.')?;
    Some(bytecode.parent()?.with_file_name(format!("{module}.py")))
}

/// Whether Python accepts this bytecode, although it may come from another version of the source.
fn may_hide_edit(bytecode: &Path, source: &Path, is_installed: bool) -> io::Result<bool> {
    let mut file = regular_file::open(bytecode)?;
    let mut header = [[0; 4]; 4];
    file.read_exact(header.as_flattened_mut())?;
    let [_magic, flags, source_mtime, source_size] = header.map(u32::from_le_bytes);
    if flags != BY_TIMESTAMP {
        return Ok(flags != BY_HASH);
    }

    let source = fs::metadata(source)?;
    if source_mtime != source.mtime() as u32 || source_size != source.len() as u32 {
        // Python notices this difference, and compiles the source.
        return Ok(false);
    }

    // The ctime also reveals an edit that kept the mtime. It says nothing about installed packages,
    // whose files are linked or unpacked long after they were compiled (see guarantee C23).
    let edited_at = if is_installed {
        (source.mtime(), source.mtime_nsec())
    } else {
        (source.ctime(), source.ctime_nsec())
    };
    let compiled = file.metadata()?;
    Ok(edited_at >= (compiled.mtime(), compiled.mtime_nsec()))
}

#[cfg(test)]
mod tests {
    use std::fs::File;
    use std::time::{Duration, UNIX_EPOCH};

    use super::*;

    const UNCHECKED: u32 = 1;
    const FAR_FUTURE: u64 = 4_000_000_000;

    fn write(path: &Path, content: &[u8], mtime: u64) {
        fs::write(path, content).unwrap();
        let time = UNIX_EPOCH + Duration::from_secs(mtime);
        File::open(path).unwrap().set_modified(time).unwrap();
    }

    #[test]
    fn bytecode_may_hide_an_edit_unless_python_checks_it_or_it_is_newer() {
        let dir = tempfile::TempDir::new().unwrap();
        let source = dir.path().join("a.py");
        let bytecode = dir.path().join("a.pyc");
        write(&source, b"x = 1", 100);

        for ([flags, mtime, size], compiled_at, is_installed, expected) in [
            ([BY_HASH, 100, 5], 99, false, false),
            ([UNCHECKED, 0, 0], FAR_FUTURE, true, true),
            ([BY_TIMESTAMP, 99, 5], 99, false, false),
            ([BY_TIMESTAMP, 100, 4], 99, false, false),
            ([BY_TIMESTAMP, 100, 5], 100, true, true),
            ([BY_TIMESTAMP, 100, 5], 101, true, false),
            ([BY_TIMESTAMP, 100, 5], 101, false, true),
            ([BY_TIMESTAMP, 100, 5], FAR_FUTURE, false, false),
        ] {
            let header = [0, flags, mtime, size].map(u32::to_le_bytes);
            write(&bytecode, header.as_flattened(), compiled_at);
            let actual = may_hide_edit(&bytecode, &source, is_installed).unwrap();
            assert_eq!(actual, expected, "{header:?} {compiled_at} {is_installed}");
        }
    }
}
