//! How a coordinator reads the blobs of a namespace.
//!
//! Without a shared store, they are files in its directory. With one, there are two cases. What the
//! coordinator interprets, such as listings, values and traces, is cached within its disk budget.
//! What it only passes on, such as an artifact, is streamed and never touches its disk.
//!
//! These methods block, so they must be called outside the async runtime.

use std::collections::HashMap;
use std::fs::File;
use std::io::{Seek as _, Write as _};
use std::ops::Range;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use dagmar_daemon::budgets::allowance::{self, Allowance};
use dagmar_daemon::budgets::disk_budget::DiskReservation;
use dagmar_daemon::budgets::free_space;
use dagmar_daemon::tasks;
use dagmar_storage::disk_space::{Disk, Footprint};
use dagmar_storage::transfer::{self, CHUNK_BYTES, Stored};
use dagmar_storage::{BlobPieces, BlobSource, SharedStore};
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_bytes;
use dagmar_types::ids::Digest;
use dagmar_types::limits::LOADED_BYTES_MAX;
use futures_util::{StreamExt as _, stream};
use rustix::fs::{MemfdFlags, memfd_create};
use tokio::sync::mpsc;

use super::ClusterBlobs;

const CONCURRENT_PREFETCHES: usize = 16;

impl ClusterBlobs {
    /// The most memory that a streamed blob takes, with the chunks that are downloaded ahead.
    pub const STREAM_BYTES_MAX: u64 = 6 * CHUNK_BYTES;

    /// Opens a blob, and fetches it from the shared store if the local copy is missing or corrupt.
    ///
    /// Garbage collection relies on this: if the listing of a directory were reported as lost by
    /// mistake, the files that it names would count as unreferenced and be deleted.
    pub fn open_file(&self, blob: Digest) -> Result<File, Error> {
        let Some(shared) = &self.shared else {
            return self.local.read(blob);
        };
        if let Ok(file) = self.local.read(blob) {
            self.disk.touch(&self.local.path(blob));
            return Ok(file);
        }

        let store = &shared.store;
        match self.runtime.block_on(transfer::get_verified(store, blob))? {
            Stored::Whole(bytes) => self.keep(blob, bytes.len() as u64, || one_piece(&bytes)),
            Stored::Chunked(list) => self.keep(blob, list.size(), || self.pieces(store, blob)),
            Stored::Oversized { size } => self.keep(blob, size, || self.pieces(store, blob)),
        }
    }

    /// Puts a blob into a file: in the cache if that has room, and otherwise in memory, so that a
    /// full disk keeps nobody from reading or removing runs.
    fn keep(
        &self,
        blob: Digest,
        size: u64,
        pieces: impl Fn() -> BlobPieces,
    ) -> Result<File, Error> {
        if let Some(reservation) = self.disk.reserve_for_cache(size) {
            match self.write_to_cache(blob, pieces(), reservation) {
                // The disk has failed, or has filled up since the reservation was made.
                Err(error) if error.code == Code::Storage => tracing::debug!("{error}"),
                written => return written,
            }
        }

        if size > LOADED_BYTES_MAX as u64 {
            let size = format_bytes(size);
            let message =
                format!("blob {blob} of {size} does not fit into the coordinator's cache");
            return Err(Error::new(Code::Storage, message).with_help("raise `--cache-size`"));
        }
        allowance::before_loading(size)?;
        let to_error = |error| Error::storage("load", Path::new(&blob.to_string()), &error);
        let created = memfd_create("blob", MemfdFlags::CLOEXEC);
        let mut file = File::from(created.map_err(|errno| to_error(errno.into()))?);
        for piece in pieces() {
            file.write_all(&piece?).map_err(to_error)?;
        }
        file.rewind().map_err(to_error)?;
        Ok(file)
    }

    fn write_to_cache(
        &self,
        blob: Digest,
        pieces: BlobPieces,
        reservation: DiskReservation,
    ) -> Result<File, Error> {
        let mut writer = self.local.writer()?;
        for piece in pieces {
            writer.append(blob, &piece?, false)?;
        }
        writer.append(blob, &[], true)?;
        writer.commit()?;

        // Open the file before the budget may delete it. If another thread has done so already,
        // that is an error of the disk, and must not look as if the blob were lost.
        let path = self.local.path(blob);
        let opened = File::open(&path);
        reservation.into_cached(&path);
        opened.map_err(|error| Error::storage("read", &path, &error))
    }

    /// Streams a blob from the shared store. Nothing is downloaded until a piece is asked for.
    fn pieces(&self, store: &SharedStore, blob: Digest) -> BlobPieces {
        // A task does the reading, because the consumer may be inside another runtime, where it
        // cannot call `block_on`. Each request carries the channel for its answer.
        let (requests, mut pending) = mpsc::unbounded_channel::<crossbeam_channel::Sender<_>>();
        let store = store.clone();
        tasks::spawn_on(&self.runtime, async move {
            let mut pieces = transfer::read(&store, blob);
            while let Some(answer) = pending.recv().await {
                // The consumer is waiting for this, so it cannot have gone.
                let _ = answer.send(pieces.next().await);
            }
        });

        Box::new(std::iter::from_fn(move || {
            let (answer, answered) = crossbeam_channel::bounded(1);
            // If the task has ended, `answer` is dropped here, which the next line reports.
            drop(requests.send(answer));
            answered.recv().unwrap_or_else(|_| {
                Some(Err(Error::new(
                    Code::Unreachable,
                    "the coordinator is stopping",
                )))
            })
        }))
    }

    /// Counts the copies that an earlier process has cached against the budget.
    pub(super) fn adopt_cached_copies(&self) -> Result<(), Error> {
        for (blob, size) in self.local.sizes(&self.local.list()?) {
            self.disk.add_cached(&self.local.path(blob), size);
        }
        self.disk.trim();
        Ok(())
    }
}

fn one_piece(bytes: &Bytes) -> BlobPieces {
    Box::new(std::iter::once(Ok(bytes.clone())))
}

impl BlobSource for ClusterBlobs {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        self.open_file(blob)
    }

    fn stream_blob(&self, blob: Digest, size: u64) -> Result<Option<BlobPieces>, Error> {
        let Some(shared) = &self.shared else {
            return Ok(None);
        };
        if self.local.contains(blob) {
            return Ok(None);
        }
        if let Some(allowance) = Allowance::current() {
            allowance.hold_blocking(size.min(Self::STREAM_BYTES_MAX) as usize)?;
        }
        Ok(Some(self.pieces(&shared.store, blob)))
    }

    fn locate_blob(&self, blob: Digest) -> Result<Option<PathBuf>, Error> {
        // A cached copy can be deleted at any time.
        if self.shared.is_some() {
            return Ok(None);
        }
        self.local.locate(blob).map(Some)
    }

    fn open_for_loading(&self, blob: Digest) -> Result<File, Error> {
        let file = self.open_file(blob)?;
        let metadata = file
            .metadata()
            .map_err(|error| Error::storage("read", &self.local.path(blob), &error))?;
        allowance::before_loading(metadata.len())?;
        Ok(file)
    }

    fn hold_for_decoding(&self, bytes: usize) -> Result<(), Error> {
        allowance::while_decoding(bytes)
    }

    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        match &self.shared {
            Some(shared) => self.runtime.block_on(shared.store.read_part(blob, range)),
            None => self.local.read_part(blob, range),
        }
    }

    fn prefetch(&self, blobs: &[Digest]) -> Result<(), Error> {
        let Some(shared) = &self.shared else {
            return Ok(());
        };
        let missing = blobs
            .iter()
            .copied()
            .filter(|blob| !self.local.contains(*blob));
        let get = |blob| async move { (blob, transfer::get_verified(&shared.store, blob).await) };
        let mut downloads = stream::iter(missing)
            .map(get)
            .buffer_unordered(CONCURRENT_PREFETCHES);

        // A blob that is large, or that the cache cannot take, is fetched when it is opened.
        while let Some((blob, stored)) = self.runtime.block_on(downloads.next()) {
            let Stored::Whole(bytes) = stored? else {
                continue;
            };
            let Some(reservation) = self.disk.reserve_for_cache(bytes.len() as u64) else {
                break;
            };
            if self
                .write_to_cache(blob, one_piece(&bytes), reservation)
                .is_err()
            {
                break;
            }
        }
        Ok(())
    }

    fn make_room(
        &self,
        dir: &Path,
        files: Footprint,
        _: &HashMap<Digest, u64>,
    ) -> Result<(), Error> {
        let disk = Disk::measure(dir)?;
        if disk.is_same(&Disk::measure(self.local.root())?) {
            free_space::check_room(dir, files.bytes)?;
        }
        disk.check(files)
    }
}
