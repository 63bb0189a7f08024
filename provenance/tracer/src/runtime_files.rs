//! The files that runtimes keep for their own bookkeeping, and that are left out of a trace.
//!
//! Each needs a reason why it cannot change a result. Files that are merely unimportant, such as
//! logs, are for the user to name under `cache.ignore`.

use std::ffi::OsStr;
use std::io::{self, Read};
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use dagmar_storage::regular_file::{self, FLAGS, open_outside_proc};
use dagmar_storage::trace::TracedPath;
use dagmar_types::collections::SortedMap;

use crate::report::Access;

const SQLITE_HEADER: [u8; 16] = *b"SQLite format 3\0";

/// Whether a Java machine publishes its counters or its debugging socket at this path. Like /proc,
/// these files only describe running processes. Java always puts them directly into /tmp.
pub fn is_java_process_file(path: &Path) -> bool {
    let path = path.as_os_str().as_bytes();
    path.starts_with(b"/tmp/hsperfdata_") || path.starts_with(b"/tmp/.java_pid")
}

/// Whether a path is in the default place where CUDA, Triton or `torch.compile` keeps compiled
/// kernels. Each finds them by a hash of their source, and compiles the same again if they are gone.
pub fn is_kernel_cache(path: &Path) -> bool {
    path.components().any(|component| {
        let name = component.as_os_str().as_bytes();
        name == b".nv" || name == b".triton" || name.starts_with(b"torchinductor_")
    })
}

/// Whether a file is the shared memory of SQLite's write-ahead log. Every reader changes it, and it
/// holds nothing that the log does not, which is in the trace.
pub fn is_sqlite_index(path: &TracedPath, accesses: &SortedMap<TracedPath, Access>) -> bool {
    let Some(database) = path.as_path().as_os_str().as_bytes().strip_suffix(b"-shm") else {
        return false;
    };
    let log = TracedPath::new(OsStr::from_bytes(&[database, b"-wal"].concat()));
    let database = Path::new(OsStr::from_bytes(database));
    accesses.contains_key(&log) && header_of(database).is_ok_and(|header| header == SQLITE_HEADER)
}

fn header_of(path: &Path) -> io::Result<[u8; 16]> {
    let mut file = regular_file::checked(open_outside_proc(path, FLAGS)?.into())?;
    let mut header = [0; 16];
    file.read_exact(&mut header)?;
    Ok(header)
}
