//! Reads the small files of a returned directory, which the Python SDK has copied into one file.
//!
//! Creating and deleting a copy of each would take longer than storing it. The SDK
//! (`runtime/staging.py`) therefore writes them one after another, each as a [`Header`], its path
//! and its content. The step controls these bytes, so they are not trusted.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, BufRead, BufReader, Read, Seek, SeekFrom};
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};

use dagmar_environment::task::secrets::mask_path;
use dagmar_storage::tree::{PACKED_FILE_BYTES_MAX, TreeWriter};
use dagmar_supervisor::masks::Masks;
use dagmar_types::data::is_plain_path;
use dagmar_types::error::{Code, Error};

const HEADER_BYTES: usize = 7;
const BUFFER_BYTES: usize = 256 << 10;

/// Stored in this order, in little-endian.
struct Header {
    path_bytes: u16,
    size: u32,
    is_executable: bool,
}

impl Header {
    fn read(reader: &mut impl Read) -> io::Result<Header> {
        let mut bytes = [0; HEADER_BYTES];
        reader.read_exact(&mut bytes)?;
        Ok(Header {
            path_bytes: u16::from_le_bytes([bytes[0], bytes[1]]),
            size: u32::from_le_bytes([bytes[2], bytes[3], bytes[4], bytes[5]]),
            is_executable: bytes[6] != 0,
        })
    }
}

pub struct SmallFiles {
    file: File,
    /// Where the content of each added file starts, by its name in the tree.
    offsets: HashMap<PathBuf, u64>,
}

impl SmallFiles {
    pub fn new(file: File) -> SmallFiles {
        SmallFiles {
            file,
            offsets: HashMap::new(),
        }
    }

    /// Adds all files to a tree.
    pub fn add_to(
        &mut self,
        writer: &mut TreeWriter<'_>,
        masks: Option<&Masks>,
    ) -> Result<(), Error> {
        let mut reader = BufReader::with_capacity(BUFFER_BYTES, &self.file);
        let mut content = Vec::new();
        let mut offset = 0;
        while !reader.fill_buf().map_err(read_error)?.is_empty() {
            let header = Header::read(&mut reader).map_err(read_error)?;
            let mut path = vec![0; header.path_bytes.into()];
            reader.read_exact(&mut path).map_err(read_error)?;
            let path = PathBuf::from(OsString::from_vec(path));
            let size = u64::from(header.size);
            let is_valid = size <= PACKED_FILE_BYTES_MAX
                && is_plain_path(&path)
                && path.iter().all(|name| name != ".dagmar");
            if !is_valid {
                return Err(invalid());
            }

            content.resize(header.size as usize, 0);
            reader.read_exact(&mut content).map_err(read_error)?;
            let name = mask_path(masks, &path);
            offset += HEADER_BYTES as u64 + u64::from(header.path_bytes);
            self.offsets.insert(name.clone(), offset);
            offset += size;
            writer.add_small(name, &content, header.is_executable)?;
        }
        Ok(())
    }

    /// A file whose next bytes are the content of `name`. None if that was not added.
    pub fn reopen(&self, name: &Path) -> io::Result<Option<File>> {
        let Some(offset) = self.offsets.get(name) else {
            return Ok(None);
        };
        let mut file = self.file.try_clone()?;
        file.seek(SeekFrom::Start(*offset))?;
        Ok(Some(file))
    }
}

fn read_error(error: io::Error) -> Error {
    if error.kind() == io::ErrorKind::UnexpectedEof {
        return invalid();
    }
    Error::storage(
        "read the copy of a directory in",
        Path::new("$DAGMAR_SCRATCH"),
        &error,
    )
}

fn invalid() -> Error {
    let message = "the copy of a returned directory is damaged";
    Error::new(Code::BadProject, message).with_help("leaving `$DAGMAR_SCRATCH/.dagmar` unchanged")
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use dagmar_storage::BlobStore;
    use dagmar_storage::tree::PackSize;

    use super::*;

    fn record(path: &str, content: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::new();
        bytes.extend((path.len() as u16).to_le_bytes());
        bytes.extend((content.len() as u32).to_le_bytes());
        bytes.push(0);
        bytes.extend(path.as_bytes());
        bytes.extend(content);
        bytes
    }

    fn add(bytes: &[u8]) -> Result<SmallFiles, Error> {
        let directory = tempfile::tempdir().unwrap();
        let store = BlobStore::open(directory.path()).unwrap();
        let mut blobs = store.writer().unwrap();
        let mut file = tempfile::tempfile().unwrap();
        file.write_all(bytes).unwrap();
        file.rewind().unwrap();

        let mut files = SmallFiles::new(file);
        files.add_to(&mut TreeWriter::new(&mut blobs, PackSize::DATA), None)?;
        Ok(files)
    }

    #[test]
    fn a_file_can_be_read_again() {
        let files = add(&[record("a", b"one"), record("b/c", b"two")].concat()).unwrap();
        for (name, expected) in [("b/c", b"two"), ("a", b"one")] {
            let mut content = [0; 3];
            let mut file = files.reopen(Path::new(name)).unwrap().unwrap();
            file.read_exact(&mut content).unwrap();
            assert_eq!(&content, expected);
        }
        assert!(files.reopen(Path::new("other")).unwrap().is_none());
    }

    #[test]
    fn forged_and_truncated_records_are_refused() {
        let mut cases = vec![record("a", &vec![0; PACKED_FILE_BYTES_MAX as usize + 1])];
        for path in ["", "../a", "/a", "a/.dagmar/b"] {
            cases.push(record(path, b"text"));
        }
        let whole = record("a", b"text");
        for length in 1..whole.len() {
            cases.push(whole[..length].to_vec());
        }
        for bytes in cases {
            assert_eq!(add(&bytes).err(), Some(invalid()));
        }
    }
}
