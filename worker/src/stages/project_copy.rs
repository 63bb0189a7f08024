//! A copy of a project, reused by successive trials as long as none of them modifies its files.
//!
//! Unpacking a project for each short trial is slow. So after a trial, `restore` deletes what was
//! added, and checks by metadata that the rest is untouched. It repairs nothing: a modified copy is
//! discarded.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::{self, Metadata};
use std::io;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_common::ids::Digest;
use dagmar_storage::code_snapshot;
use dagmar_storage::tree::Tree;

use crate::remove_dir::remove_all;

/// Seconds and nanoseconds by the clock of the file system.
type FileTime = (i64, i64);

/// File systems that update ctime on every change: ext4, XFS, Btrfs, ZFS and overlayfs. On others,
/// contents are compared: tmpfs, for example, misses writes through `mmap`.
const RELIABLE_CTIME_FILESYSTEMS: [u32; 5] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0x794C_7630];

/// A directory with the files of a project, and their metadata at the time of unpacking.
#[derive(Debug)]
pub struct ProjectCopy {
    pub code: Digest,
    pub path: PathBuf,
    pub snapshot: Arc<Tree>,
    root: Node,
    /// When the copy was moved into place for its latest trial, which cannot have changed a file
    /// with an older ctime. None before the first move, or if the file system's ctime is
    /// unreliable.
    moved_at: Option<FileTime>,
}

#[derive(Debug)]
struct Node {
    stamp: Stamp,
    children: HashMap<OsString, Node>,
}

#[derive(Debug, PartialEq)]
struct Stamp {
    inode: u64,
    mode: u32,
    owner: (u32, u32),
    /// The link count and ctime, which no program can set. None for directories, whose ctime
    /// changes with every file that a step adds.
    changes: Option<(u64, FileTime)>,
}

impl ProjectCopy {
    /// Takes a directory into which the project was just unpacked.
    pub fn new(code: Digest, snapshot: Arc<Tree>, path: PathBuf) -> io::Result<ProjectCopy> {
        let root = Node::read(&path, &fs::symlink_metadata(&path)?)?;
        Ok(ProjectCopy {
            code,
            path,
            snapshot,
            root,
            moved_at: None,
        })
    }

    pub fn move_to(&mut self, path: PathBuf) -> io::Result<()> {
        fs::rename(&self.path, &path)?;
        self.path = path;
        if RELIABLE_CTIME_FILESYSTEMS.contains(&(rustix::fs::statfs(&self.path)?.f_type as u32)) {
            self.moved_at = Some(ctime_of(&fs::symlink_metadata(&self.path)?));
        }
        Ok(())
    }

    /// Removes everything that a trial added. Returns whether the copy is now pristine.
    pub fn restore(&self) -> bool {
        let metadata = fs::symlink_metadata(&self.path);
        let is_same = metadata.is_ok_and(|metadata| Stamp::of(&metadata) == self.root.stamp);
        is_same && self.restore_dir(&self.path, &self.root).unwrap_or(false)
    }

    fn restore_dir(&self, dir: &Path, expected: &Node) -> io::Result<bool> {
        let mut missing = expected.children.len();
        for entry in fs::read_dir(dir)? {
            let entry = entry?;
            let metadata = entry.metadata()?;
            let Some(node) = expected.children.get(&entry.file_name()) else {
                remove_all(&entry.path())?;
                continue;
            };

            let is_intact = if Stamp::of(&metadata) != node.stamp {
                false
            } else if metadata.is_dir() {
                self.restore_dir(&entry.path(), node)?
            } else {
                // The clock is coarse, so a recent file may have changed and kept its ctime.
                let predates_trial = self
                    .moved_at
                    .is_some_and(|moved_at| ctime_of(&metadata) < moved_at);
                predates_trial || self.has_original_content(&entry.path())
            };

            if !is_intact {
                return Ok(false);
            }
            missing = missing.saturating_sub(1);
        }
        Ok(missing == 0)
    }

    fn has_original_content(&self, file: &Path) -> bool {
        file.strip_prefix(&self.path)
            .is_ok_and(|name| code_snapshot::is_unmodified_copy(&self.snapshot, name, file))
    }
}

impl Node {
    fn read(path: &Path, metadata: &Metadata) -> io::Result<Node> {
        let mut children = HashMap::new();
        if metadata.is_dir() {
            for entry in fs::read_dir(path)? {
                let entry = entry?;
                children.insert(
                    entry.file_name(),
                    Node::read(&entry.path(), &entry.metadata()?)?,
                );
            }
        }

        Ok(Node {
            stamp: Stamp::of(metadata),
            children,
        })
    }
}

impl Stamp {
    fn of(metadata: &Metadata) -> Stamp {
        let changes = (!metadata.is_dir()).then(|| (metadata.nlink(), ctime_of(metadata)));
        Stamp {
            inode: metadata.ino(),
            mode: metadata.mode(),
            owner: (metadata.uid(), metadata.gid()),
            changes,
        }
    }
}

fn ctime_of(metadata: &Metadata) -> FileTime {
    (metadata.ctime(), metadata.ctime_nsec())
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use dagmar_common::data::{FileContent, FileLocation};
    use dagmar_storage::BlobStore;
    use dagmar_storage::tree::Entry;
    use tempfile::TempDir;

    use super::*;

    /// A copy with two files of one name and size, after a step has run this script in it.
    fn copy_after(script: &str, directory: &Path) -> ProjectCopy {
        let store = BlobStore::open(&directory.join("blobs")).unwrap();
        let mut writer = store.writer().unwrap();
        let entries = [("a/f", b"1\n"), ("b/f", b"2\n")].map(|(path, text)| {
            let hash = Digest::of(text);
            let location = FileLocation::Blob;
            writer.append(hash, text, true).unwrap();
            Entry::file(
                path,
                FileContent {
                    hash,
                    size: 2,
                    is_executable: false,
                    location,
                },
            )
        });
        writer.commit().unwrap();
        let snapshot = Arc::new(Tree::new(entries.to_vec()).unwrap());
        let path = directory.join("new");
        code_snapshot::unpack(&store, &snapshot, &path).unwrap();
        let mut copy = ProjectCopy::new(Digest::of(b""), snapshot, path).unwrap();
        copy.move_to(directory.join("step")).unwrap();
        let status = Command::new("sh")
            .args(["-ec", script])
            .current_dir(&copy.path)
            .status();
        assert!(status.unwrap().success(), "{script}");
        copy
    }

    #[test]
    fn restore_removes_files_that_a_step_added() {
        let directory = TempDir::new().unwrap();
        let script = "mkdir -p a/x/y ../kept; touch .z a/x/y/z b/z ../kept/z; ln -s ../kept link";
        let copy = copy_after(script, directory.path());
        assert!(copy.restore());
        let names = |dir| fs::read_dir(copy.path.join(dir)).unwrap().count();
        assert_eq!(["", "a", "b", "../kept"].map(names), [2, 1, 1, 1]);
    }

    #[test]
    fn a_modified_project_copy_is_not_reused() {
        let scripts = [
            "echo 3 > a/f",
            "cp -p b/f a/f",
            "rm a/f",
            "rm -r a",
            "mv a c; mv b a; mv c b",
            "mv a ../a; ln -s ../a a",
            "chmod +x a/f",
            "chmod +t a",
            "chmod +t .",
            "ln a/f ../outside",
            "cd ..; mv step other; ln -s other step",
        ];
        for script in scripts {
            assert!(
                !copy_after(script, TempDir::new().unwrap().path()).restore(),
                "{script}"
            );
        }
    }

    #[test]
    fn a_change_within_one_clock_tick_is_detected() {
        let directory = TempDir::new().unwrap();
        let mut copy = copy_after("cp -p b/f a/f", directory.path());
        // Take the stamps again, as if the change had left the ctime as it was.
        copy.root = Node::read(&copy.path, &copy.path.metadata().unwrap()).unwrap();
        assert!(!copy.restore());
    }

    #[test]
    fn contents_are_compared_on_tmpfs() {
        let directory = Path::new("/dev/shm").join(format!("dagmar-copy-{}", std::process::id()));
        if fs::create_dir(&directory).is_ok() {
            let copy = copy_after("true", &directory);
            let actual = (copy.moved_at, copy.restore());
            fs::remove_dir_all(&directory).unwrap();
            assert_eq!(actual, (None, true));
        }
    }
}
