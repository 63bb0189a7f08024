//! The file backend for redb, the embedded database that holds the Raft log. Closing it leaves the
//! file as of the last commit.

use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use redb::StorageBackend;

/// The file of the log, which keeps redb from ever shutting down cleanly.
///
/// After [`close`](Self::close), all writes fail, so the next open looks to redb like the one after
/// a crash, and it verifies every page. After a clean shutdown, redb would instead trust what it
/// had saved about the file, and a flipped bit there can make it panic. A clean shutdown also
/// costs fsyncs that gain nothing.
#[derive(Clone, Debug)]
pub(super) struct LogFileBackend {
    file: Arc<File>,
    /// Whether the file still has its temporary name. Nothing is acknowledged before it is renamed,
    /// so fsyncs are deferred until then.
    is_staging: Arc<AtomicBool>,
    is_closed: Arc<AtomicBool>,
    /// The operations on the file, for tests that replay part of them.
    #[cfg(test)]
    pub(super) operations: Arc<std::sync::Mutex<Vec<FileOperation>>>,
}

#[cfg(test)]
#[derive(Clone, Debug)]
pub(super) enum FileOperation {
    Write { offset: u64, data: Vec<u8> },
    SetLen(u64),
    Sync,
}

impl LogFileBackend {
    pub(super) fn create(path: &Path) -> io::Result<Self> {
        let file = File::options()
            .read(true)
            .write(true)
            .create(true)
            .truncate(true)
            .open(path)?;
        let backend = LogFileBackend::new(file);
        backend.is_staging.store(true, Ordering::Release);
        Ok(backend)
    }

    /// Makes everything written so far durable; from now on every fsync is done.
    pub(super) fn finish_staging(&self) -> io::Result<()> {
        self.is_staging.store(false, Ordering::Release);
        self.file.sync_all()
    }

    pub(super) fn open(path: &Path) -> io::Result<Self> {
        let file = File::options().read(true).write(true).open(path)?;
        Ok(LogFileBackend::new(file))
    }

    pub(super) fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
    }

    fn new(file: File) -> Self {
        LogFileBackend {
            file: Arc::new(file),
            is_staging: Arc::new(AtomicBool::new(false)),
            is_closed: Arc::new(AtomicBool::new(false)),
            #[cfg(test)]
            operations: Arc::default(),
        }
    }

    #[cfg(test)]
    fn record(&self, operation: FileOperation) {
        self.operations
            .lock()
            .expect("the lock is not poisoned")
            .push(operation);
    }

    fn check_open(&self) -> io::Result<()> {
        if self.is_closed.load(Ordering::Acquire) {
            return Err(io::Error::other("the log is closed"));
        }
        Ok(())
    }
}

impl StorageBackend for LogFileBackend {
    fn len(&self) -> io::Result<u64> {
        Ok(self.file.metadata()?.len())
    }

    fn read(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.file.read_exact_at(out, offset)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.check_open()?;
        #[cfg(test)]
        self.record(FileOperation::SetLen(len));
        self.file.set_len(len)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.check_open()?;
        #[cfg(test)]
        self.record(FileOperation::Sync);
        if self.is_staging.load(Ordering::Acquire) {
            Ok(())
        } else {
            self.file.sync_data()
        }
    }

    fn write(&self, offset: u64, data: &[u8]) -> io::Result<()> {
        self.check_open()?;
        #[cfg(test)]
        self.record(FileOperation::Write {
            offset,
            data: data.to_vec(),
        });
        self.file.write_all_at(data, offset)
    }
}
