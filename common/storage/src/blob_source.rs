//! Read access to blobs, wherever they are stored.
//!
//! The readers of trees, traces and large values take a [`BlobSource`], so the same code works on a
//! local store and on one that must download a blob first. Only `open_blob` is required. The other
//! methods are hooks with which a source batches requests, and limits memory and disk use.

use std::collections::HashMap;
use std::fs::File;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::os::unix::fs::FileExt as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use dagmar_types::data::{BucketObject, FileContent};
use dagmar_types::error::{Code, Error};
use dagmar_types::host_environment::HostEnvironment;
use dagmar_types::ids::Digest;
use dagmar_types::limits::VALUES_BYTES_MAX;

use crate::disk_space::{Disk, Footprint};
use crate::{LoadBudget, regular_file};

/// The content of a blob, in order. The last piece comes only after the whole has been verified.
pub type BlobPieces = Box<dyn Iterator<Item = Result<Bytes, Error>> + Send>;

pub trait BlobSource {
    /// Opens a blob whose content has been verified.
    fn open_blob(&self, blob: Digest) -> Result<File, Error>;

    /// Reads a blob without making a local copy of it. Returns None if this source would rather
    /// open it as a file. The expected size tells the source how much memory to set aside.
    fn stream_blob(&self, _blob: Digest, _size: u64) -> Result<Option<BlobPieces>, Error> {
        Ok(None)
    }

    /// The path of a verified blob, for another program to read. Returns None if this source has
    /// no file that is certain to stay.
    fn locate_blob(&self, _blob: Digest) -> Result<Option<PathBuf>, Error> {
        Ok(None)
    }

    /// Opens a blob that will be read into memory as a whole. A source that serves many callers may
    /// wait for that memory, or refuse.
    fn open_for_loading(&self, blob: Digest) -> Result<File, Error> {
        self.open_blob(blob)
    }

    /// Called repeatedly while a record is decoded, with the total memory that it needs so far. A
    /// source that serves many callers may refuse.
    fn hold_for_decoding(&self, _bytes: usize) -> Result<(), Error> {
        Ok(())
    }

    /// What the trees and traces from this source may take in memory together. None: no limit.
    fn load_budget(&self) -> Option<&Arc<LoadBudget>> {
        None
    }

    /// Reads a part of a blob into memory. A source may skip verification, for which it would have
    /// to read the whole blob.
    fn read_part(&self, blob: Digest, range: Range<u64>) -> Result<Vec<u8>, Error> {
        read_range(&self.open_blob(blob)?, range)
            .map_err(|error| Error::storage("read", Path::new(&blob.to_string()), &error))
    }

    /// Gives a downloaded blob the new name `to`, which saves a copy. Returns false if the source
    /// has no file that it can give away.
    fn give_away(&self, _content: &FileContent, _to: &Path) -> bool {
        false
    }

    /// Announces blobs that will be opened, so that a remote source can fetch them together.
    fn prefetch(&self, _blobs: &[Digest]) -> Result<(), Error> {
        Ok(())
    }

    /// Reads a blob of at most the size of a value. Without the limit, a forged reference could
    /// make the caller load a blob of any size.
    fn read_blob(&self, blob: Digest) -> Result<Vec<u8>, Error> {
        let read = regular_file::read(self.open_for_loading(blob)?, VALUES_BYTES_MAX as u64);
        read.map_err(|error| match error.kind() {
            ErrorKind::FileTooLarge => Error::new(
                Code::BadProject,
                format!("blob {blob} is too large for a value"),
            ),
            _ => Error::storage("read", Path::new(&blob.to_string()), &error),
        })
    }

    /// Reads the environment of a step. None if the blob is lost, or holds something else: a run
    /// can be inspected without it.
    fn read_environment(&self, blob: Digest) -> Result<Option<HostEnvironment>, Error> {
        match self.read_blob(blob) {
            Ok(bytes) => Ok(serde_json::from_slice(&bytes)
                .ok()
                .as_ref()
                .and_then(HostEnvironment::from_json)),
            Err(error)
                if matches!(
                    error.code,
                    Code::NotFound | Code::Damaged | Code::BadProject
                ) =>
            {
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Fails unless `files` fit on the disk of `dir`. `blobs` are the sizes of the blobs that hold
    /// them, for which a remote source needs space, too.
    fn make_room(
        &self,
        dir: &Path,
        files: Footprint,
        _blobs: &HashMap<Digest, u64>,
    ) -> Result<(), Error> {
        Disk::measure(dir)?.check(files)
    }

    /// Writes objects of users' buckets to files. The default fails, because most sources have no
    /// right to read those buckets.
    fn download(&self, downloads: &[Download]) -> Result<(), Error> {
        let Some(Download { object, .. }) = downloads.first() else {
            return Ok(());
        };
        Err(Error::new(
            Code::NotFound,
            format!("{} is not in the catalog", object.url),
        )
        .with_detail("inputs in buckets are pinned, not copied"))
    }
}

pub(crate) fn read_range(file: &File, range: Range<u64>) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; (range.end - range.start) as usize];
    file.read_exact_at(&mut bytes, range.start)?;
    Ok(bytes)
}

/// An object, and the existing, empty file that receives it.
#[derive(Clone, Debug)]
pub struct Download {
    pub(crate) object: Arc<BucketObject>,
    pub(crate) size: u64,
    pub(crate) to: PathBuf,
}

/// A source without blobs, for callers that have no catalog.
pub struct NoBlobs;

impl BlobSource for NoBlobs {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        Err(Error::new(
            Code::NotFound,
            format!("cannot read blob {blob}: no catalog is available"),
        ))
    }
}
