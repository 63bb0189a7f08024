//! The content of one file, for a reader that goes through it once from start to end.
//!
//! A coordinator passes on files that are larger than its disk, so it cannot open them as local
//! files. It gets them in pieces instead. Such content is verified only when its end has been read,
//! so a reader must discard what it has written if a read fails.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use bytes::Bytes;
use dagmar_types::data::FileContent;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;

use super::invalid;
use crate::BlobPieces;

pub struct ContentStream {
    size: u64,
    origin: Origin,
}

enum Origin {
    File(File),
    Pieces(PieceReader),
}

impl ContentStream {
    /// Reads an open file. `path` is used in error messages, here and in the other methods.
    pub fn from_file(file: File, path: &Path) -> Result<ContentStream, Error> {
        let metadata = file
            .metadata()
            .map_err(|error| Error::storage("read", path, &error))?;
        Ok(ContentStream {
            size: metadata.len(),
            origin: Origin::File(file),
        })
    }

    pub(super) fn from_pieces(pieces: BlobPieces, content: &FileContent) -> ContentStream {
        let reader = PieceReader {
            pieces,
            hash: content.hash,
            unread: Bytes::new(),
            expected_bytes: content.size,
        };
        ContentStream {
            size: content.size,
            origin: Origin::Pieces(reader),
        }
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Reads the next `bytes_max` bytes, or fewer at the end.
    pub fn read_part(&mut self, bytes_max: u64, path: &Path) -> Result<Vec<u8>, Error> {
        let mut part = Vec::new();
        let read = match &mut self.origin {
            Origin::File(file) => file.take(bytes_max).read_to_end(&mut part),
            Origin::Pieces(pieces) => pieces.take(bytes_max).read_to_end(&mut part),
        };
        read.map_err(|error| original_error(error, "read", path))?;
        Ok(part)
    }

    /// Writes the content to a file, as a reflink where that is possible.
    pub fn copy_to(&mut self, mut to: &File, path: &Path) -> Result<(), Error> {
        let copied = match &mut self.origin {
            Origin::File(file) => io::copy(file, &mut to),
            Origin::Pieces(pieces) => io::copy(pieces, &mut to),
        };
        copied.map_err(|error| original_error(error, "write", path))?;
        Ok(())
    }
}

/// Unwraps an error of the store, whose code tells the caller whether to try again.
fn original_error(error: io::Error, action: &str, path: &Path) -> Error {
    error
        .downcast::<Error>()
        .unwrap_or_else(|error| Error::storage(action, path, &error))
}

struct PieceReader {
    pieces: BlobPieces,
    hash: Digest,
    /// The rest of the current piece.
    unread: Bytes,
    /// How much the later pieces must add up to, according to an untrusted listing.
    expected_bytes: u64,
}

impl PieceReader {
    fn next_piece(&mut self) -> Result<Bytes, Error> {
        let wrong_size = || invalid(format!("file {} has the wrong size", self.hash));
        let piece = self.pieces.next().ok_or_else(wrong_size)??;
        let rest = self.expected_bytes.checked_sub(piece.len() as u64);
        self.expected_bytes = rest.ok_or_else(wrong_size)?;

        // With this piece, the reader will take the file for complete. The hash has been checked
        // only if the blob really ends here.
        if self.expected_bytes == 0 && self.pieces.next().transpose()?.is_some() {
            return Err(wrong_size());
        }
        Ok(piece)
    }
}

impl Read for PieceReader {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        while self.unread.is_empty() && self.expected_bytes > 0 {
            self.unread = self.next_piece().map_err(io::Error::other)?;
        }
        let length = buffer.len().min(self.unread.len());
        buffer[..length].copy_from_slice(&self.unread.split_to(length));
        Ok(length)
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::data::FileLocation;

    use super::*;

    #[test]
    fn only_a_blob_of_the_listed_size_can_be_read_to_that_size() {
        for size in 1..=5 {
            let content = FileContent {
                hash: Digest::of(b"abcd"),
                size,
                is_executable: false,
                location: FileLocation::Blob,
            };
            let pieces = ["ab", "cd"].map(|piece| Ok(Bytes::from(piece)));
            let mut stream = ContentStream::from_pieces(Box::new(pieces.into_iter()), &content);
            let read = stream.read_part(size, Path::new("file"));
            assert_eq!(read.is_ok(), size == 4, "{size}");
        }
    }
}
