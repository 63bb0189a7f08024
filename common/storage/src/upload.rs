//! Uploads: a client's blobs on their way into a store.
//!
//! The code that produces blobs writes to a [`BlobSink`], and need not know the destination. This
//! module has the sink for a local store, which commits in batches so that an interrupted upload
//! keeps most of its work, and the sink for dry runs.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use crate::tree::BlobSink;
use crate::{BlobStore, BlobWriter, hash};

/// A batch is committed when it reaches this size. Larger batches need fewer fsyncs, but an
/// interrupted upload loses its last batch.
const BATCH_BYTES: u64 = 64 << 20;

/// Receives the number of bytes that have just been stored, or found to be stored already. During
/// other long work it receives 0.
pub type OnProgress<'a> = &'a (dyn Fn(u64) + Sync);

/// Writes the blobs of an upload.
pub type WriteBlobs<'a> = &'a mut dyn FnMut(&mut dyn BlobSink) -> Result<(), Error>;

/// Stores blobs durably in a local store, in batches.
pub fn into_store(
    store: &BlobStore,
    on_progress: OnProgress<'_>,
    write: WriteBlobs<'_>,
) -> Result<(), Error> {
    let mut sink = StoreSink {
        store,
        on_progress,
        batch: store.writer()?,
        batch_bytes: 0,
    };
    write(&mut sink)?;
    sink.commit()
}

/// Copies those of the `blobs` that the sink does not have yet.
pub fn copy_blobs(
    from: &BlobStore,
    blobs: &[Digest],
    sink: &mut dyn BlobSink,
) -> Result<(), Error> {
    for blob in sink.missing(blobs)? {
        let file = from.read(blob)?;
        let path = from.path(blob);
        let metadata = file
            .metadata()
            .map_err(|error| Error::storage("read", &path, &error))?;
        sink.put_hashed(blob, metadata.len(), file, &path)?;
    }
    Ok(())
}

/// Returns the hash of a file and the number of bytes hashed. Bytes that are appended during the
/// call, as to a log, are left out.
pub fn hash_file(
    file: &File,
    path: &Path,
    on_read: impl FnMut(u64),
) -> Result<(Digest, u64), Error> {
    let to_error = |error| Error::storage("read", path, &error);
    let length = file.metadata().map_err(to_error)?.len();
    let mut reader = MeteredReader {
        inner: file.take(length),
        on_read,
    };
    let blob = hash(&mut reader).map_err(to_error)?;
    // Some bytes remain unread if the file has shrunk.
    let unread_bytes = reader.inner.limit();
    Ok((blob, length - unread_bytes))
}

struct MeteredReader<R, F> {
    inner: R,
    on_read: F,
}

impl<R: Read, F: FnMut(u64)> Read for MeteredReader<R, F> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.inner.read(buffer)?;
        (self.on_read)(count as u64);
        Ok(count)
    }
}

struct StoreSink<'a> {
    store: &'a BlobStore,
    on_progress: OnProgress<'a>,
    batch: BlobWriter<'a>,
    batch_bytes: u64,
}

impl StoreSink<'_> {
    fn add_to_batch(&mut self, bytes: u64) -> Result<(), Error> {
        self.batch_bytes += bytes;
        if self.batch_bytes < BATCH_BYTES {
            return Ok(());
        }
        self.batch_bytes = 0;
        let full_batch = std::mem::replace(&mut self.batch, self.store.writer()?);
        full_batch.commit_durably()
    }

    fn commit(self) -> Result<(), Error> {
        if self.batch.blobs().next().is_some() {
            self.batch.commit_durably()
        } else {
            Ok(())
        }
    }
}

impl BlobSink for StoreSink<'_> {
    /// Also restarts the retention period of the blobs that exist. Their contents are not verified:
    /// a reader that finds a corrupt blob removes it, and the next upload stores it again.
    fn missing(&mut self, blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        let mut missing = Vec::new();
        for &blob in blobs {
            let exists = self.store.renew(blob);
            if !exists {
                missing.push(blob);
            }
        }
        Ok(missing)
    }

    fn put_bytes(&mut self, blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        let size = bytes.len() as u64;
        self.batch.put_bytes(blob, bytes)?;
        (self.on_progress)(size);
        self.add_to_batch(size)
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        let reader = MeteredReader {
            inner: file,
            on_read: self.on_progress,
        };
        let (blob, size) = self.batch.add_open_file(reader, path)?;
        self.add_to_batch(size)?;
        Ok((blob, size))
    }
}

/// A sink that stores nothing and lacks nothing, to compute the references of a dry run.
pub struct HashOnly<'a>(pub OnProgress<'a>);

impl BlobSink for HashOnly<'_> {
    fn missing(&mut self, _blobs: &[Digest]) -> Result<Vec<Digest>, Error> {
        Ok(Vec::new())
    }

    fn put_bytes(&mut self, _blob: Digest, bytes: Vec<u8>) -> Result<(), Error> {
        (self.0)(bytes.len() as u64);
        Ok(())
    }

    fn put_file(&mut self, file: File, path: &Path) -> Result<(Digest, u64), Error> {
        hash_file(&file, path, self.0)
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::error::Code;
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn a_failed_upload_keeps_its_complete_batches() {
        let dir = TempDir::new().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let batch = vec![1; BATCH_BYTES as usize];
        let rest = vec![2];
        let blobs = [Digest::of(&batch), Digest::of(&rest)];
        let uploaded = into_store(&store, &|_| {}, &mut |sink| {
            sink.put_bytes(blobs[0], batch.clone())?;
            sink.put_bytes(blobs[1], rest.clone())?;
            Err(Error::new(Code::Interrupted, "stopped"))
        });
        assert_eq!(uploaded.unwrap_err().code, Code::Interrupted);
        assert_eq!(store.list().unwrap(), blobs[..1]);
    }
}
