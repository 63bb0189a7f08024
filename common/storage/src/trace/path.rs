//! The paths and directory entries in a trace.
//!
//! They are stored as bytes, because Unix paths need not be UTF-8.

use std::cmp::Ordering;
use std::ffi::OsStr;
use std::fmt;
use std::os::unix::ffi::OsStrExt;
use std::path::Path;

use bincode::de::Decoder;
use bincode::error::DecodeError;
use bincode::{Decode, Encode};
use dagmar_types::data::display_path;
use dagmar_types::inputs::{ChangeKind, InputChange};

use super::FileState;

// No file name contains a slash or a zero byte, so these suffixes are unambiguous.
const DIRECTORY_MARK: &[u8] = b"/";
const LINK_MARK: &[u8] = b"\0l";
const SPECIAL_MARK: &[u8] = b"\0s";

/// A path in which only the last component can be a symbolic link. It is relative inside the
/// project, empty for the project itself, and absolute outside, so `project.join(path)` finds it in
/// any workspace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, Encode)]
pub struct TracedPath(Vec<u8>);

/// The name of an entry in a directory, followed by a mark of its type unless it is a regular file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Encode, Decode)]
pub struct EntryName(Vec<u8>);

/// The type of a directory entry. It is part of a listing, because a command such as `find -type f`
/// depends on it without ever looking at the files.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryType {
    File,
    Directory,
    Link,
    /// A socket, a pipe or a device.
    Special,
}

impl EntryType {
    /// The type of a path that exists.
    pub fn of(state: &FileState) -> Self {
        match state {
            FileState::Directory => EntryType::Directory,
            FileState::Link(_) => EntryType::Link,
            FileState::Special => EntryType::Special,
            _ => EntryType::File,
        }
    }
}

impl TracedPath {
    pub fn change(&self, kind: ChangeKind) -> InputChange {
        InputChange::of_file(self.as_path(), kind)
    }

    /// `path` must be in normal form: no `.`, no `..` and no redundant slashes.
    pub fn new(path: impl AsRef<Path>) -> Self {
        TracedPath(path.as_ref().as_os_str().as_bytes().to_vec())
    }

    /// The form of an absolute path for a step that runs in `project`.
    pub fn within(project: &Path, path: &Path) -> Self {
        TracedPath::new(path.strip_prefix(project).unwrap_or(path))
    }

    pub fn as_path(&self) -> &Path {
        Path::new(OsStr::from_bytes(&self.0))
    }

    pub fn is_in_project(&self) -> bool {
        !self.0.starts_with(b"/")
    }

    pub fn join(&self, name: &EntryName) -> TracedPath {
        TracedPath::new(self.as_path().join(name.as_os_str()))
    }
}

/// A directory sorts directly before its content, as in a tree.
impl Ord for TracedPath {
    fn cmp(&self, other: &Self) -> Ordering {
        // Skip the common prefix a word at a time: each attempt sorts thousands of library files,
        // whose paths differ only near the end.
        const WORD_BYTES: usize = 8;
        let (our_words, _) = self.0.as_chunks::<WORD_BYTES>();
        let (their_words, _) = other.0.as_chunks::<WORD_BYTES>();
        let words = our_words.iter().zip(their_words);
        let skipped = words.take_while(|(ours, theirs)| ours == theirs).count() * WORD_BYTES;
        // In plain byte order, `a.txt` would come between `a` and `a/b`.
        let rank = |byte: &u8| if *byte == b'/' { 0 } else { *byte };
        self.0[skipped..]
            .iter()
            .map(rank)
            .cmp(other.0[skipped..].iter().map(rank))
    }
}

impl PartialOrd for TracedPath {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

/// Rejects paths that are not in normal form. Traces of imported runs are untrusted, and a path
/// such as `../x` would pass [`TracedPath::is_in_project`].
impl<C> Decode<C> for TracedPath {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let bytes: Vec<u8> = Decode::decode(decoder)?;
        let names = bytes.strip_prefix(b"/").unwrap_or(&bytes);
        let is_name = |name: &[u8]| !matches!(name, b"" | b"." | b"..") && !name.contains(&0);
        if names.is_empty() || names.split(|byte| *byte == b'/').all(is_name) {
            Ok(TracedPath(bytes))
        } else {
            Err(DecodeError::Other("a path is not in normal form"))
        }
    }
}

bincode::impl_borrow_decode!(TracedPath);

impl fmt::Display for TracedPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if self.0.is_empty() {
            f.write_str(".")
        } else {
            f.write_str(&display_path(self.as_path()))
        }
    }
}

impl EntryName {
    pub fn new(name: &OsStr, entry_type: EntryType) -> Self {
        let mark: &[u8] = match entry_type {
            EntryType::File => &[],
            EntryType::Directory => DIRECTORY_MARK,
            EntryType::Link => LINK_MARK,
            EntryType::Special => SPECIAL_MARK,
        };
        EntryName([name.as_bytes(), mark].concat())
    }

    /// The name without the mark of its type.
    pub fn as_bytes(&self) -> &[u8] {
        [DIRECTORY_MARK, LINK_MARK, SPECIAL_MARK]
            .into_iter()
            .find_map(|mark| self.0.strip_suffix(mark))
            .unwrap_or(&self.0)
    }

    pub fn as_os_str(&self) -> &OsStr {
        OsStr::from_bytes(self.as_bytes())
    }

    pub fn is_directory(&self) -> bool {
        self.0.ends_with(DIRECTORY_MARK)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn paths_sort_as_in_a_tree_whatever_their_common_prefix() {
        for length in 0..20 {
            let sorted = [
                "a",
                "a/b",
                "a/long-name/a",
                "a/long-name.py",
                "a-b",
                "ab",
                "b",
            ]
            .map(|rest| TracedPath::new("p".repeat(length) + rest));
            for (i, left) in sorted.iter().enumerate() {
                for (j, right) in sorted.iter().enumerate() {
                    assert_eq!(left.cmp(right), i.cmp(&j), "{left} and {right}");
                }
            }
        }
    }
}
