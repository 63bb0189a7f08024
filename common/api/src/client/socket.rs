//! Addresses of Unix sockets, whose paths may be longer than an address can hold.
//!
//! A path of more than 107 bytes is replaced by `/proc/self/fd/N/NAME`, where `N` is an open
//! descriptor of the socket's directory.

use std::fs::File;
use std::io;
use std::os::fd::AsRawFd;
use std::path::{Path, PathBuf};

/// Length of `sun_path` without the final zero byte.
const ADDRESS_BYTES_MAX: usize = 107;

/// A path to a socket that fits into an address, valid as long as this value lives.
pub struct SocketPath {
    path: PathBuf,
    /// The socket's directory. A long path is shortened by going through this descriptor.
    _directory: Option<File>,
}

impl SocketPath {
    pub fn new(socket: &Path) -> io::Result<SocketPath> {
        let (parent, name) = match (socket.parent(), socket.file_name()) {
            (Some(parent), Some(name)) if socket.as_os_str().len() > ADDRESS_BYTES_MAX => {
                (parent, name)
            }
            _ => {
                return Ok(SocketPath {
                    path: socket.to_owned(),
                    _directory: None,
                });
            }
        };

        let directory = File::open(parent)?;
        let path = Path::new("/proc/self/fd")
            .join(directory.as_raw_fd().to_string())
            .join(name);
        Ok(SocketPath {
            path,
            _directory: Some(directory),
        })
    }

    pub fn path(&self) -> &Path {
        &self.path
    }
}
