//! A copy of a project, reused by successive trials as long as none of them modifies its files.
//!
//! Unpacking a project for each short trial is slow. So after a trial, `restore` deletes what was
//! added, and checks by metadata that the rest is untouched. It repairs nothing: a modified copy is
//! discarded.
//!
//! If steps run as a separate Unix user, a copy belongs to that user, whose other steps can change
//! it at any moment. So it is restored with the rights of that user, through directory file
//! descriptors, and no symbolic link is followed.

use std::collections::HashMap;
use std::ffi::{CStr, CString, OsStr};
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_environment::host::remove_dir::remove_all_at;
use dagmar_environment::host::run_as::{self, RunAs, open_directory};
use dagmar_storage::hash;
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_storage::tree::{EntryKind, Tree};
use dagmar_types::ids::Digest;
use rustix::fs::{
    AtFlags, CWD, Dir, FileType, Mode, OFlags, Stat, chownat, fchmod, fchown, fgetxattr,
    flistxattr, fstat, openat, readlinkat, statat,
};
use rustix::process::{Gid, Uid, getegid, geteuid};

/// Seconds and nanoseconds by the clock of the file system.
type FileTime = (i64, i64);

/// File systems that update ctime on every change: ext4, XFS, Btrfs, ZFS and overlayfs. On others,
/// contents are compared: tmpfs, for example, misses writes through `mmap`.
const RELIABLE_CTIME_FILESYSTEMS: [u32; 5] =
    [0xEF53, 0x5846_5342, 0x9123_683E, 0x2FC1_2FC1, 0x794C_7630];

/// The extended attributes in which Linux keeps ACLs, and its limit on their size.
const ACL_NAMES: [&CStr; 2] = [c"system.posix_acl_access", c"system.posix_acl_default"];
const ACL_BYTES_MAX: usize = 64 << 10;

/// A directory with the files of a project, and their metadata at the time of unpacking.
#[derive(Debug)]
pub struct ProjectCopy {
    pub(crate) code: Digest,
    pub(crate) path: PathBuf,
    pub(crate) snapshot: Arc<Tree>,
    root: Node,
    /// When the copy was moved into place for its latest trial, which cannot have changed a file
    /// with an older ctime. None before the first move, or if the file system's ctime is
    /// unreliable.
    moved_at: Option<FileTime>,
}

#[derive(Debug)]
struct Node {
    stamp: Stamp,
    children: HashMap<CString, Node>,
    /// Empty for a file, whose ctime shows a change of its attributes.
    attributes: Attributes,
}

/// The extended attributes of a directory.
#[derive(Debug, Default, PartialEq)]
struct Attributes {
    /// The length of the list of their names.
    name_bytes: usize,
    /// By editing an ACL, a step could keep its access to a directory that root has taken back.
    acls: Vec<Vec<u8>>,
}

#[derive(Debug, PartialEq)]
struct Stamp {
    inode: u64,
    mode: u32,
    owner: (u32, u32),
    /// None for directories, whose times change with every file that a step adds.
    changes: Option<Changes>,
}

#[derive(Debug, PartialEq)]
struct Changes {
    links: u64,
    size: u64,
    modified_at: i64,
    /// No program can set this time.
    changed_at: FileTime,
}

/// Why a copy is compared with its original state.
#[derive(Clone, Copy, PartialEq)]
enum Visit {
    /// To remove what was added.
    Restore,
    /// To see whether anything but bytecode was added.
    Inspect,
    /// To take the directories away from the task user. Nothing may have been added.
    LockOut,
}

impl ProjectCopy {
    /// Takes a directory into which the project was just unpacked, and gives it to the task user.
    pub fn new(code: Digest, snapshot: Arc<Tree>, path: PathBuf) -> io::Result<ProjectCopy> {
        let user = run_as::current();
        let root = Node::read_directory(open_directory(CWD, &path)?.as_fd(), user.as_deref())?;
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
            self.moved_at = Some(ctime_of(&rustix::fs::lstat(&self.path)?));
        }
        Ok(())
    }

    /// Removes everything that a trial added. Returns whether the copy is now pristine.
    pub fn restore(&self) -> bool {
        run_as::impersonate(|| self.visit(Visit::Restore)).unwrap_or(false)
    }

    /// Whether a trial has changed nothing, and added only what Python has compiled.
    pub fn is_pristine(&self) -> bool {
        run_as::impersonate(|| self.visit(Visit::Inspect)).unwrap_or(false)
    }

    /// Makes it safe for root to add files, until `RunAs::chown_tree` returns the copy. Otherwise a
    /// running step could replace a directory with a link, and have root write anywhere.
    pub fn lock_out_task_user(&self) -> io::Result<()> {
        if run_as::current().is_none() || self.visit(Visit::LockOut)? {
            return Ok(());
        }
        Err(io::Error::other("another step has modified the directory"))
    }

    /// Returns whether the copy is pristine.
    fn visit(&self, visit: Visit) -> io::Result<bool> {
        let root = open_directory(CWD, &self.path)?;
        self.visit_directory(root.as_fd(), Path::new(""), &self.root, visit)
    }

    /// `path` is that of the directory within the project.
    fn visit_directory(
        &self,
        directory: BorrowedFd<'_>,
        path: &Path,
        expected: &Node,
        visit: Visit,
    ) -> io::Result<bool> {
        if Stamp::of(&fstat(directory)?) != expected.stamp {
            return Ok(false);
        }
        if visit == Visit::LockOut {
            fchown(directory, Some(geteuid()), Some(getegid()))?;
            // Until a moment ago, the user could still make the directory writable for all.
            if fstat(directory)?.st_mode != expected.stamp.mode {
                return Ok(false);
            }
        }
        if Attributes::of(directory) != expected.attributes {
            return Ok(false);
        }

        let mut missing = expected.children.len();
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            match expected.children.get(name) {
                None if is_dot(name) => {}
                None if visit == Visit::Inspect && name.to_str() == Ok(BYTECODE_DIR) => {}
                None if visit == Visit::Restore => remove_all_at(directory, name)?,
                Some(node) if self.visit_entry(directory, path, name, node, visit)? => {
                    missing = missing.saturating_sub(1);
                }
                _ => return Ok(false),
            }
        }
        Ok(missing == 0)
    }

    fn visit_entry(
        &self,
        parent: BorrowedFd<'_>,
        parent_path: &Path,
        name: &CStr,
        node: &Node,
        visit: Visit,
    ) -> io::Result<bool> {
        let path = || parent_path.join(OsStr::from_bytes(name.to_bytes()));
        if is_directory(node.stamp.mode) {
            let directory = open_directory(parent, name)?;
            return self.visit_directory(directory.as_fd(), &path(), node, visit);
        }

        let metadata = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if Stamp::of(&metadata) != node.stamp {
            return Ok(false);
        }
        // The clock is coarse, so a recent file may have changed and kept its ctime.
        let predates_trial = self
            .moved_at
            .is_some_and(|moved_at| ctime_of(&metadata) < moved_at);
        Ok(predates_trial || self.has_original_content(parent, name, &path())?)
    }

    fn has_original_content(
        &self,
        parent: BorrowedFd<'_>,
        name: &CStr,
        path: &Path,
    ) -> io::Result<bool> {
        match self.snapshot.get(path).map(|entry| &entry.kind) {
            Some(EntryKind::File(content)) => {
                // The name may be that of a pipe or of a huge file by now.
                let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
                let file = File::from(openat(parent, name, flags, Mode::empty())?);
                let metadata = file.metadata()?;
                let has_size = metadata.is_file() && metadata.len() == content.size;
                Ok(has_size && hash(file)? == content.hash)
            }
            Some(EntryKind::Link(target)) => {
                let found = readlinkat(parent, name, Vec::new())?;
                Ok(found.as_bytes() == target.as_os_str().as_bytes())
            }
            Some(EntryKind::EmptyDir) | None => Ok(false),
        }
    }
}

impl Node {
    /// Records a directory with its content, and gives all of it to `user`.
    fn read_directory(directory: BorrowedFd<'_>, user: Option<&RunAs>) -> io::Result<Node> {
        let mut stamp = Stamp::of(&fstat(directory)?);
        let attributes = Attributes::of(directory);
        // A change of owner sets the ctime, so files are recorded only after it. The directory is
        // closed meanwhile, or a step could change a file in between.
        if user.is_some() {
            fchmod(directory, Mode::RWXU)?;
        }

        let mut children = HashMap::new();
        for entry in Dir::read_from(directory)? {
            let entry = entry?;
            let name = entry.file_name();
            if !is_dot(name) {
                children.insert(name.to_owned(), Node::read(directory, name, user)?);
            }
        }

        if let Some(user) = user {
            fchmod(directory, Mode::from_raw_mode(stamp.mode))?;
            give_to(user, directory, c".")?;
            stamp.owner = (user.uid, user.gid);
        }
        Ok(Node {
            stamp,
            children,
            attributes,
        })
    }

    fn read(parent: BorrowedFd<'_>, name: &CStr, user: Option<&RunAs>) -> io::Result<Node> {
        let mut metadata = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        if is_directory(metadata.st_mode) {
            return Node::read_directory(open_directory(parent, name)?.as_fd(), user);
        }
        if let Some(user) = user {
            give_to(user, parent, name)?;
            metadata = statat(parent, name, AtFlags::SYMLINK_NOFOLLOW)?;
        }
        Ok(Node {
            stamp: Stamp::of(&metadata),
            children: HashMap::new(),
            attributes: Attributes::default(),
        })
    }
}

impl Stamp {
    #[allow(
        clippy::useless_conversion,
        reason = "the types depend on the architecture"
    )]
    fn of(metadata: &Stat) -> Stamp {
        let changes = (!is_directory(metadata.st_mode)).then(|| Changes {
            links: metadata.st_nlink.into(),
            size: metadata.st_size.unsigned_abs(),
            modified_at: metadata.st_mtime,
            changed_at: ctime_of(metadata),
        });
        Stamp {
            inode: metadata.st_ino,
            mode: metadata.st_mode,
            owner: (metadata.st_uid, metadata.st_gid),
            changes,
        }
    }
}

impl Attributes {
    /// Empty on a file system without extended attributes.
    fn of(directory: BorrowedFd<'_>) -> Attributes {
        let name_bytes = flistxattr(directory, &mut [0_u8; 0]).unwrap_or(0);
        let mut acls = Vec::new();
        if name_bytes > 0 {
            let mut buffer = vec![0_u8; ACL_BYTES_MAX];
            for name in ACL_NAMES {
                let length = fgetxattr(directory, name, buffer.as_mut_slice()).unwrap_or(0);
                acls.push(buffer[..length].to_vec());
            }
        }
        Attributes { name_bytes, acls }
    }
}

fn give_to(user: &RunAs, parent: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    let owner = Some(Uid::from_raw(user.uid));
    let group = Some(Gid::from_raw(user.gid));
    Ok(chownat(
        parent,
        name,
        owner,
        group,
        AtFlags::SYMLINK_NOFOLLOW,
    )?)
}

fn is_dot(name: &CStr) -> bool {
    name == c"." || name == c".."
}

fn is_directory(mode: u32) -> bool {
    FileType::from_raw_mode(mode) == FileType::Directory
}

fn ctime_of(metadata: &Stat) -> FileTime {
    (metadata.st_ctime, metadata.st_ctime_nsec as i64)
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use dagmar_storage::tree::Entry;
    use dagmar_storage::{BlobStore, code_snapshot};
    use dagmar_types::data::{FileContent, FileLocation};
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
    fn root_adds_no_files_to_a_copy_with_a_planted_link() {
        for (script, is_safe) in [
            ("true", true),
            ("ln -s /etc a/data", false),
            ("mv a ../a; ln -s ../a a", false),
            ("chmod o+w,+t a", false),
        ] {
            let directory = TempDir::new().unwrap();
            let visited = copy_after(script, directory.path()).visit(Visit::LockOut);
            assert_eq!(visited.unwrap_or(false), is_safe, "{script}");
        }
    }

    #[test]
    fn a_change_within_one_clock_tick_is_detected() {
        let directory = TempDir::new().unwrap();
        let mut copy = copy_after("cp -p b/f a/f", directory.path());
        // Take the stamps again, as if the change had left the ctime as it was.
        let root = open_directory(CWD, &copy.path).unwrap();
        copy.root = Node::read_directory(root.as_fd(), None).unwrap();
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
