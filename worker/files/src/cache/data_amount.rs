//! Measures how much data a file holds, for the advice about side files.
//!
//! A record of runs, such as a tracking database, gains data whenever a step runs. A database whose
//! tables a step builds anew does not, if the inputs are the same. The size of a database cannot
//! show the difference, because it grows by whole pages and keeps the unused ones.

use std::fs::File;
use std::io::Read;
use std::os::unix::fs::FileExt;

// These are from https://www.sqlite.org/fileformat.html.
const SQLITE_MAGIC: &[u8] = b"SQLite format 3\0";
const TABLE_LEAF_PAGE: u8 = 13;

/// A file counts as text if this many of its first bytes contain no zero.
const HEAD_BYTES: u64 = 4096;
/// A database with more pages is not measured.
const PAGES_MAX: u64 = 1 << 18;

/// The rows of an SQLite database, or the bytes of a text. None for any other file.
pub fn measure(file: &File) -> Option<u64> {
    let size = file.metadata().ok()?.len();
    let mut head = Vec::new();
    file.take(HEAD_BYTES).read_to_end(&mut head).ok()?;
    match head.strip_prefix(SQLITE_MAGIC) {
        // The page size follows the magic string. The value 1 stands for 65,536.
        Some([0, 1, ..]) => count_rows(file, size, 1 << 16),
        Some([high, low, ..]) => count_rows(file, size, u16::from_be_bytes([*high, *low]).into()),
        _ => (!head.contains(&0)).then_some(size),
    }
}

/// Reads only the headers of pages, so that a step's file is never opened as a database.
fn count_rows(file: &File, size: u64, page_bytes: u64) -> Option<u64> {
    let pages = size.checked_div(page_bytes)?;
    if pages > PAGES_MAX {
        return None;
    }
    let mut rows = 0;
    // The first page has the header of the file and the schema.
    for page in 1..pages {
        let mut header = [0; 5];
        file.read_exact_at(&mut header, page * page_bytes).ok()?;
        if let [TABLE_LEAF_PAGE, _, _, high, low] = header {
            rows += u64::from(u16::from_be_bytes([high, low]));
        }
    }
    Some(rows)
}
