//! Tells a new hard link to an input from a change of that input.
//!
//! The tracer notes the inode, size and times of each file that a step uses. A difference after the
//! step normally means that somebody has changed the file meanwhile. But a new hard link also
//! changes one of the times, and uv makes one to every file of a library whenever it installs that
//! library in another environment.

use std::collections::HashMap;

use dagmar_storage::hash_memo::FileStamp;
use dagmar_storage::trace::{FileHashes, FileState, TracedPath};
use dagmar_types::collections::SortedMap;

use crate::observe::file_before;
use crate::report::{Access, Found};

/// Sets `hash_before` wherever the hash is known: because the worker remembers it, or because the
/// tracer has hashed the same file under another name.
pub fn add_earlier_hashes(accesses: &mut SortedMap<TracedPath, Access>, hashes: &FileHashes) {
    let mut from_tracer = HashMap::new();
    for access in accesses.values() {
        if let Found::File { stamp, .. } = access.before
            && let Some(hash) = access.hash_before
        {
            from_tracer.insert(stamp, hash);
        }
    }

    for access in accesses.values_mut() {
        if let Found::File { stamp, .. } = access.before
            && access.hash_before.is_none()
        {
            access.hash_before = from_tracer
                .get(&stamp)
                .copied()
                .or_else(|| hashes.remembered(stamp));
        }
    }
}

/// Whether a file with this state and metadata is the one that the step first found, apart from its
/// links. Without a hash from that time, an edit that restored the modification time is as likely.
pub fn is_only_relinked(access: &Access, state: &FileState, stamp_now: FileStamp) -> bool {
    matches!(access.before, Found::File { stamp, .. } if stamp.equals_except_ctime(stamp_now))
        && file_before(access).as_ref() == Some(state)
}
