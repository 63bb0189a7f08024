//! A store of blobs: one file for each, named by the SHA-256 of its content.

mod cache;

use std::collections::BTreeSet;
use std::fs::{self, File, TryLockError};
use std::io::{self, ErrorKind, Read, Seek, Write};
use std::path::{Path, PathBuf};
use std::sync::atomic::AtomicU64;
use std::time::{Duration, SystemTime};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use sha2::{Digest as _, Sha256};
use tempfile::TempDir;

use self::cache::Cache;
use crate::files;

/// The beginning of the names of directories with blobs that are still arriving.
const ARRIVING: &str = "new-";
const READ_BYTES: usize = 64 << 10;
/// The age at which a blob that no run names is removed.
pub const OLD_AFTER: Duration = Duration::from_secs(8 * 24 * 3600);

/// A directory of blobs. A blob appears in it complete, and never changes. Several processes can
/// share the directory.
#[derive(Debug)]
pub struct Store {
    root: PathBuf,
    cache: Option<Cache>,
}

impl Store {
    /// Opens the directory, and removes blobs that a process did not receive before it died.
    pub fn open(root: &Path) -> Result<Store, Error> {
        let fault = |error| Error::storage("open", root, &error);
        fs::create_dir_all(root).map_err(fault)?;
        for entry in fs::read_dir(root).map_err(fault)? {
            let entry = entry.map_err(fault)?;
            if entry.file_type().is_ok_and(|kind| kind.is_symlink()) {
                return Err(Error::link_in_state(&entry.path()));
            }
            let is_arriving = entry.file_name().to_string_lossy().starts_with(ARRIVING);
            // An intake that is alive holds a lock on its directory.
            if is_arriving && lock(&entry.path()).is_ok_and(|lock| lock.is_some()) {
                let _ = fs::remove_dir_all(entry.path());
            }
        }
        Ok(Store { root: root.to_owned(), cache: None })
    }

    /// Opens a directory of copies. Beyond `bytes_max` those that were used longest ago are
    /// removed.
    pub fn open_cache(root: &Path, bytes_max: u64) -> Result<Store, Error> {
        let cache = Some(Cache { bytes_max, grown: AtomicU64::new(0) });
        Ok(Store { cache, ..Store::open(root)? })
    }

    pub fn root(&self) -> &Path {
        &self.root
    }

    pub fn path(&self, blob: Digest) -> PathBuf {
        self.root.join(blob.to_string())
    }

    /// Whether a blob is stored. Only [`read`](Self::read) finds damage.
    pub fn has(&self, blob: Digest) -> bool {
        self.path(blob).exists()
    }

    /// Those of the blobs that are there, each with its bytes.
    pub fn sizes(&self, blobs: &[Digest]) -> Vec<(Digest, u64)> {
        let size = |blob: &Digest| Some((*blob, fs::metadata(self.path(*blob)).ok()?.len()));
        blobs.iter().filter_map(size).collect()
    }

    /// Whether a blob is stored and somebody who needs it can rely on that: it then counts as new.
    pub fn renew(&self, blob: Digest) -> bool {
        let file = File::open(self.path(blob));
        file.and_then(|file| file.set_modified(SystemTime::now())).is_ok()
    }

    /// The time at which a blob was stored or renewed last; None if it is not there.
    pub fn used(&self, blob: Digest) -> Option<SystemTime> {
        fs::metadata(self.path(blob)).and_then(|found| found.modified()).ok()
    }

    /// The blobs that nobody has stored or renewed since this time.
    pub fn older_than(&self, time: SystemTime) -> Result<Vec<Digest>, Error> {
        let fault = |error| Error::storage("read", &self.root, &error);
        let mut found = Vec::new();
        for entry in fs::read_dir(&self.root).map_err(fault)? {
            let entry = entry.map_err(fault)?;
            let blob = entry.file_name().to_str().and_then(Digest::from_hex);
            let at = entry.metadata().and_then(|found| found.modified());
            found.extend(blob.filter(|_| at.is_ok_and(|at| at < time)));
        }
        Ok(found)
    }

    /// Removes blobs; those that are not there are no error.
    pub fn remove(&self, blobs: &[Digest]) -> Result<(), Error> {
        for path in blobs.iter().map(|blob| self.path(*blob)) {
            match fs::remove_file(&path) {
                Err(error) if error.kind() != ErrorKind::NotFound => {
                    return Err(Error::storage("remove", &path, &error));
                }
                _ => {}
            }
        }
        Ok(())
    }

    /// Opens a blob after a check of its whole content. A damaged one is removed, so that it can be
    /// stored again.
    pub fn read(&self, blob: Digest) -> Result<File, Error> {
        let fault = |error: io::Error| self.unread(blob, &error);
        let mut file = File::open(self.path(blob)).map_err(fault)?;
        if hash(&file).map_err(fault)? != blob {
            return Err(self.damaged(blob));
        }
        file.rewind().map_err(fault)?;
        self.touch(blob);
        Ok(file)
    }

    /// The whole content of a blob.
    pub fn content(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        let mut content = Vec::new();
        let read = self.read(blob)?.read_to_end(&mut content);
        read.map(|_| content).map_err(|error| self.unread(blob, &error))
    }

    /// The content of a blob that is text.
    pub fn text(&self, blob: Digest) -> Result<String, Error> {
        let mut text = String::new();
        let read = self.read(blob)?.read_to_string(&mut text);
        read.map(|_| text).map_err(|error| self.unread(blob, &error))
    }

    /// Begins to receive blobs.
    pub fn intake(&self) -> Result<Intake<'_>, Error> {
        loop {
            let directory = TempDir::with_prefix_in(ARRIVING, &self.root)
                .map_err(|error| Error::storage("write into", &self.root, &error))?;
            // A process that opens the store right now may take the directory for a leftover.
            if let Ok(Some(lock)) = lock(directory.path())
                && directory.path().exists()
            {
                let whole = BTreeSet::new();
                return Ok(Intake { store: self, directory, open: None, whole, _lock: lock });
            }
        }
    }

    /// Writes a blob to a new file, and checks it on the way. A damaged one is removed, so that it
    /// can be stored again.
    pub fn copy(&self, blob: Digest, to: &Path) -> Result<(), Error> {
        let from = self.path(blob);
        let source = File::open(&from).map_err(|error| self.unread(blob, &error))?;
        let mut target = File::create(to).map_err(|e| Error::storage("write", to, &e))?;
        let found = hash_into(source, &mut target);
        let found = found.map_err(|error| Error::storage("write", to, &error))?;
        self.touch(blob);
        if found == blob { Ok(()) } else { Err(self.damaged(blob)) }
    }

    fn unread(&self, blob: Digest, error: &io::Error) -> Error {
        match error.kind() {
            ErrorKind::NotFound => Error::new(Code::NotFound, format!("there is no blob {blob}"))
                .with_help(SEND_AGAIN)
                .with_help(PUT_AGAIN),
            _ => Error::storage("read", &self.path(blob), error),
        }
    }

    fn damaged(&self, blob: Digest) -> Error {
        let path = self.path(blob);
        if let Err(error) = fs::remove_file(&path) {
            return Error::storage("remove the damaged blob", &path, &error);
        }
        Error::new(Code::Damaged, format!("blob {blob} was damaged on disk"))
            .at(path.display().to_string())
            .with_help(SEND_AGAIN)
            .with_help(PUT_AGAIN)
    }
}

/// The ways to get back a blob that is lost.
pub(crate) const SEND_AGAIN: &str = "the same run again    sends the files of the project again";
pub(crate) const PUT_AGAIN: &str =
    "dagmar retry RUN --step NAME    with the step that has put the file";

/// Locks a directory; None if a process holds the lock.
fn lock(directory: &Path) -> io::Result<Option<File>> {
    let file = File::open(directory)?;
    match file.try_lock() {
        Ok(()) => Ok(Some(file)),
        Err(TryLockError::WouldBlock) => Ok(None),
        Err(TryLockError::Error(error)) => Err(error),
    }
}

/// Blobs on their way into a store, piece by piece. Only [`keep`](Self::keep) stores them.
pub struct Intake<'a> {
    store: &'a Store,
    directory: TempDir,
    open: Option<Partial>,
    whole: BTreeSet<Digest>,
    _lock: File,
}

struct Partial {
    blob: Digest,
    path: PathBuf,
    file: File,
    hash: Sha256,
}

impl Intake<'_> {
    /// Adds a piece. The pieces of a blob follow one another, and the last one completes the check.
    pub fn take(&mut self, blob: Digest, bytes: &[u8], is_last: bool) -> Result<(), Error> {
        let mut partial = match self.open.take() {
            Some(partial) if partial.blob == blob => partial,
            Some(partial) => return Err(cut(partial.blob)),
            None => self.begin(blob)?,
        };
        let written = partial.file.write_all(bytes);
        written.map_err(|error| Error::storage("write", &partial.path, &error))?;
        partial.hash.update(bytes);
        if !is_last {
            self.open = Some(partial);
            return Ok(());
        }
        let found = Digest(partial.hash.finalize().into());
        if found != blob {
            let message = format!("blob {blob} arrived with other content");
            return Err(Error::new(Code::Damaged, message)
                .with_detail(format!("its content has the hash {found}")));
        }
        self.whole.insert(blob);
        Ok(())
    }

    fn begin(&self, blob: Digest) -> Result<Partial, Error> {
        let path = self.directory.path().join(blob.to_string());
        let file = File::create(&path).map_err(|e| Error::storage("create", &path, &e))?;
        Ok(Partial { blob, path, file, hash: Sha256::new() })
    }

    /// Forgets the pieces of a blob whose rest does not come.
    pub fn give_up(&mut self, blob: Digest) {
        self.open.take_if(|partial| partial.blob == blob);
    }

    /// Adds a copy of a file, and returns its hash and its size.
    pub fn take_file(&mut self, from: &Path) -> Result<(Digest, u64), Error> {
        let source = File::open(from).map_err(|error| Error::storage("read", from, &error))?;
        self.take_open(source, from)
    }

    /// The same for the open file `from`.
    pub fn take_open(&mut self, source: File, from: &Path) -> Result<(Digest, u64), Error> {
        let path = self.directory.path().join("file");
        let fault = |error| Error::storage("copy into the catalog", from, &error);
        let mut copy = File::create(&path).map_err(fault)?;
        let blob = hash_into(source, &mut copy).map_err(fault)?;
        let size = copy.metadata().map_err(fault)?.len();
        fs::rename(&path, self.directory.path().join(blob.to_string())).map_err(fault)?;
        self.whole.insert(blob);
        Ok((blob, size))
    }

    /// The blobs that have arrived.
    pub fn whole(&self) -> impl Iterator<Item = Digest> + use<'_> {
        self.whole.iter().copied()
    }

    /// Makes everything that has arrived durable, and keeps it.
    pub fn keep_durably(self) -> Result<(), Error> {
        self.files().iter().try_for_each(|path| files::sync(path))?;
        let store = self.store;
        self.keep()?;
        files::sync(&store.root)
    }

    /// The files that have arrived. To survive a power failure they are synced before `keep`.
    pub fn files(&self) -> Vec<PathBuf> {
        self.whole.iter().map(|blob| self.directory.path().join(blob.to_string())).collect()
    }

    /// Moves all blobs into the store.
    pub fn keep(self) -> Result<(), Error> {
        if let Some(partial) = &self.open {
            return Err(cut(partial.blob));
        }
        let mut bytes = 0;
        for blob in &self.whole {
            let path = self.store.path(*blob);
            bytes +=
                fs::metadata(self.directory.path().join(blob.to_string())).map_or(0, |it| it.len());
            let moved = fs::rename(self.directory.path().join(blob.to_string()), &path);
            moved.map_err(|error| Error::storage("write", &path, &error))?;
        }
        self.store.grew(bytes);
        Ok(())
    }
}

fn cut(blob: Digest) -> Error {
    Error::new(Code::Damaged, format!("blob {blob} ends too early"))
}

/// Hashes everything that can be read.
pub fn hash(content: impl Read) -> io::Result<Digest> {
    hash_into(content, &mut io::sink())
}

/// Copies everything that can be read, and hashes it on the way.
pub(crate) fn hash_into(mut content: impl Read, copy: &mut dyn Write) -> io::Result<Digest> {
    let mut hash = Sha256::new();
    let mut bytes = vec![0; READ_BYTES];
    loop {
        match content.read(&mut bytes)? {
            0 => return Ok(Digest(hash.finalize().into())),
            read => {
                hash.update(&bytes[..read]);
                copy.write_all(&bytes[..read])?;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn content(store: &Store, blob: Digest) -> Result<String, Code> {
        let mut text = String::new();
        let mut file = store.read(blob).map_err(|error| error.code)?;
        file.read_to_string(&mut text).unwrap();
        Ok(text)
    }

    #[test]
    fn blobs_arrive_in_pieces_and_appear_together() {
        let dir = TempDir::new().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let (one, two) = (Digest::of(b"one and two"), Digest::of(b""));
        let mut intake = store.intake().unwrap();
        intake.take(one, b"one ", false).unwrap();
        intake.take(one, b"and two", true).unwrap();
        intake.take(two, b"", true).unwrap();
        assert_eq!((intake.files().len(), store.has(one)), (2, false));
        intake.keep().unwrap();
        assert_eq!(content(&store, one), Ok("one and two".to_owned()));
        assert_eq!(content(&store, two), Ok(String::new()));
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn files_are_copied_in_and_out_and_checked_on_the_way() {
        let dir = TempDir::new().unwrap();
        let store = Store::open(&dir.path().join("store")).unwrap();
        let (from, to) = (dir.path().join("from"), dir.path().join("to"));
        fs::write(&from, "text").unwrap();
        let mut intake = store.intake().unwrap();
        // Another process that opens the store leaves this intake alone.
        Store::open(store.root()).unwrap();
        let (blob, size) = intake.take_file(&from).unwrap();
        assert_eq!((blob, size), (Digest::of(b"text"), 4));
        intake.keep_durably().unwrap();
        store.copy(blob, &to).unwrap();
        assert_eq!(fs::read_to_string(&to).unwrap(), "text");
        fs::write(store.path(blob), "texT").unwrap();
        assert_eq!(store.copy(blob, &to).unwrap_err().code, Code::Damaged);
        assert_eq!(store.copy(blob, &to).unwrap_err().code, Code::NotFound);
        // The rest of a process that died.
        fs::create_dir(store.root().join("new-1-0")).unwrap();
        Store::open(store.root()).unwrap();
        assert_eq!(fs::read_dir(store.root()).unwrap().count(), 0);
    }

    #[test]
    fn a_cache_forgets_what_was_used_longest_ago() {
        let dir = TempDir::new().unwrap();
        let store = Store::open_cache(dir.path(), 100).unwrap();
        let blobs = [1, 2, 3, 4].map(|number| {
            let bytes = [number; 40];
            let mut intake = store.intake().unwrap();
            intake.take(Digest::of(&bytes), &bytes, true).unwrap();
            intake.keep().unwrap();
            Digest::of(&bytes)
        });
        let there = || blobs.map(|blob| store.has(blob));
        assert_eq!(there(), [true; 4], "all of them are in use");
        for (blob, hours) in blobs.iter().zip([2, 3, 1, 0]) {
            let file = File::open(store.path(*blob)).unwrap();
            file.set_modified(SystemTime::now() - Duration::from_secs(hours * 3_600)).unwrap();
        }
        store.touch(blobs[1]);
        store.grew(40);
        assert_eq!(there(), [false, true, false, true]);
    }

    #[test]
    fn a_blob_with_other_content_is_never_stored() {
        let dir = TempDir::new().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let (one, two) = (Digest::of(b"one"), Digest::of(b"two"));
        let mut intake = store.intake().unwrap();
        assert_eq!(intake.take(one, b"two", true).unwrap_err().code, Code::Damaged);
        intake.keep().unwrap();
        let mut intake = store.intake().unwrap();
        intake.take(one, b"o", false).unwrap();
        assert_eq!(intake.take(two, b"two", true).unwrap_err().code, Code::Damaged);
        let mut intake = store.intake().unwrap();
        intake.take(one, b"o", false).unwrap();
        assert_eq!(intake.keep().unwrap_err().code, Code::Damaged);
        assert!(!store.has(one) && !store.has(two));
    }

    #[test]
    fn a_blob_that_was_damaged_on_disk_is_never_read_and_can_be_stored_again() {
        let dir = TempDir::new().unwrap();
        let store = Store::open(dir.path()).unwrap();
        let blob = Digest::of(b"text");
        for _ in 0..2 {
            let mut intake = store.intake().unwrap();
            intake.take(blob, b"text", true).unwrap();
            intake.keep().unwrap();
            assert_eq!(content(&store, blob), Ok("text".to_owned()));
            fs::write(store.path(blob), "texT").unwrap();
            assert_eq!(content(&store, blob), Err(Code::Damaged));
            assert_eq!(content(&store, blob), Err(Code::NotFound));
        }
    }
}
