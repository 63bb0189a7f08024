//! Large blobs whose upload can continue after an interruption.
//!
//! Each uploader has its own partial file of a blob, so nobody can spoil the upload of another. It
//! becomes a blob only if the whole file has the hash.

use std::fs::{self, File, TryLockError};
use std::io::{self, Seek};
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_storage::{BlobStore, files};

/// A partial blob that has not grown for this long is deleted.
const RETENTION: Duration = Duration::from_secs(24 * 3_600);

fn directory(store: &BlobStore) -> PathBuf {
    store.root().with_file_name("uploads")
}

fn path_of(store: &BlobStore, uploader: &str, blob: Digest) -> PathBuf {
    directory(store).join(format!("{blob}-{}", Digest::of(uploader.as_bytes())))
}

/// How many bytes of a blob have arrived from this uploader.
pub fn offset(store: &BlobStore, uploader: &str, blob: Digest) -> u64 {
    fs::metadata(path_of(store, uploader, blob)).map_or(0, |metadata| metadata.len())
}

pub fn remove_expired(store: &BlobStore) -> Result<(), Error> {
    let Ok(entries) = fs::read_dir(directory(store)) else {
        return Ok(());
    };
    for entry in entries.flatten() {
        let modified = entry.metadata().and_then(|metadata| metadata.modified());
        if modified.is_ok_and(|at| at.elapsed().is_ok_and(|age| age > RETENTION)) {
            files::remove_if_exists(&entry.path())?;
        }
    }
    Ok(())
}

/// A partial blob, locked for one upload.
#[derive(Debug)]
pub struct PartialBlob<'a> {
    store: &'a BlobStore,
    blob: Digest,
    path: PathBuf,
    file: File,
    length: u64,
}

impl<'a> PartialBlob<'a> {
    /// Continues at `offset`. Fails with [`Code::Busy`] if another upload has the file, or has had
    /// it since the offset was queried.
    pub fn open(
        store: &'a BlobStore,
        uploader: &str,
        blob: Digest,
        offset: u64,
    ) -> Result<Self, Error> {
        remove_expired(store)?;
        files::create_private_dir(&directory(store))?;
        let path = path_of(store, uploader, blob);
        let file = lock_and_truncate(&path, offset)
            .map_err(|error| Error::storage("write", &path, &error))?
            .ok_or_else(|| {
                Error::new(
                    Code::Busy,
                    format!("cannot continue blob {blob} at byte {offset}"),
                )
                .with_detail("another upload of the same blob has interfered")
                .with_help("send the whole blob with PutBlobs")
            })?;
        Ok(PartialBlob {
            store,
            blob,
            path,
            file,
            length: offset,
        })
    }

    pub fn append(&mut self, blob: Digest, offset: u64, bytes: &[u8]) -> Result<(), Error> {
        if (blob, offset) != (self.blob, self.length) {
            let message = format!("expected the part of blob {} at {}", self.blob, self.length);
            return Err(Error::new(Code::Usage, message));
        }
        if let Err(error) = self.file.write_all_at(bytes, offset) {
            // The disk may be full, so free the space of the partial file.
            files::remove_if_exists(&self.path)?;
            return Err(Error::storage("write", &self.path, &error));
        }
        self.length += bytes.len() as u64;
        Ok(())
    }

    /// Moves the blob into the store, or discards it if it has another hash.
    pub fn commit(self) -> Result<(), Error> {
        let to_error = |error| Error::storage("read", &self.path, &error);
        let mut content = self.file.try_clone().map_err(to_error)?;
        content.rewind().map_err(to_error)?;
        let mut writer = self.store.writer()?;
        let adopted = writer.adopt_file(content, &self.path);

        // `adopt_file` may have made a hard link. Remove the partial file's name before the commit,
        // or a later upload could open that name and change the stored blob. The file is removed
        // even if adopting it has failed.
        files::remove_if_exists(&self.path)?;
        let (actual, _) = adopted?;
        if actual != self.blob {
            let message = format!("blob {} does not match its hash", self.blob);
            return Err(Error::new(Code::Damaged, message)
                .with_detail(format!("its content has the hash {actual}")));
        }
        writer.commit_durably()
    }
}

/// Opens and locks a partial file, and cuts it to `offset`. None if another upload has interfered.
fn lock_and_truncate(path: &Path, offset: u64) -> io::Result<Option<File>> {
    let mut options = File::options();
    let file = options
        .read(true)
        .write(true)
        .create(true)
        .truncate(false)
        .open(path)?;
    match file.try_lock() {
        Err(TryLockError::WouldBlock) => return Ok(None),
        locked => locked?,
    }

    // Between the `open` and the lock, another upload may have committed this file as a blob. Then
    // `path` no longer names it, and it must not be changed.
    let metadata = file.metadata()?;
    let is_partial = fs::metadata(path).is_ok_and(|named| named.ino() == metadata.ino());
    if !is_partial || metadata.len() < offset {
        return Ok(None);
    }
    file.set_len(offset)?;
    Ok(Some(file))
}

#[cfg(test)]
mod tests {
    use std::time::SystemTime;

    use tempfile::TempDir;

    use super::*;

    fn store_with_part(dir: &TempDir, part: &[u8]) -> (BlobStore, Digest) {
        let store = BlobStore::open(&dir.path().join("blobs")).unwrap();
        let blob = Digest::of(b"one two");
        PartialBlob::open(&store, "anna", blob, 0)
            .unwrap()
            .append(blob, 0, part)
            .unwrap();
        (store, blob)
    }

    #[test]
    fn only_its_uploader_continues_a_blob_and_only_once() {
        let dir = TempDir::new().unwrap();
        let (store, blob) = store_with_part(&dir, b"one ");
        assert_eq!(
            ["anna", "bert"].map(|name| offset(&store, name, blob)),
            [4, 0]
        );
        assert_eq!(
            PartialBlob::open(&store, "bert", blob, 4).unwrap_err().code,
            Code::Busy
        );

        let mut partial = PartialBlob::open(&store, "anna", blob, 4).unwrap();
        assert_eq!(
            PartialBlob::open(&store, "anna", blob, 0).unwrap_err().code,
            Code::Busy
        );
        assert_eq!(
            partial.append(blob, 5, b"wo").unwrap_err().code,
            Code::Usage
        );

        partial.append(blob, 4, b"two").unwrap();
        partial.commit().unwrap();
        assert_eq!(store.content(blob).unwrap(), b"one two");
        assert_eq!(offset(&store, "anna", blob), 0);
    }

    #[test]
    fn a_corrupt_part_is_discarded() {
        let dir = TempDir::new().unwrap();
        let (store, blob) = store_with_part(&dir, b"onE ");
        let mut partial = PartialBlob::open(&store, "anna", blob, 4).unwrap();
        partial.append(blob, 4, b"two").unwrap();
        assert_eq!(partial.commit().unwrap_err().code, Code::Damaged);
        assert_eq!(
            (store.list().unwrap(), offset(&store, "anna", blob)),
            (vec![], 0)
        );
    }

    #[test]
    fn an_abandoned_part_expires() {
        let dir = TempDir::new().unwrap();
        let (store, blob) = store_with_part(&dir, b"one ");
        remove_expired(&store).unwrap();
        let file = File::open(path_of(&store, "anna", blob)).unwrap();
        file.set_modified(SystemTime::now() - 2 * RETENTION)
            .unwrap();
        remove_expired(&store).unwrap();
        assert_eq!(offset(&store, "anna", blob), 0);
    }
}
