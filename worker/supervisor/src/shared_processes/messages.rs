//! The protocol between the supervisor and a shared process, which runs many tasks at once.
//!
//! Messages identify each of those tasks by its fence.
//!
//! The supervisor first sends one byte, with the file of a [`LoopProbe`] attached. Then it sends
//! items as to any resident process. To cancel one, it sends the two strings `cancel` or `timeout`, and the fence
//! in the same framing.
//!
//! A message from the process is `kind u8 | fence u64 | length u16 | payload`, in the byte order of
//! the host. `sdk/python/src/dagmar/runtime/concurrency/connection.py` is the other side.

use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::buffer::spare_capacity;
use rustix::fs::MemfdFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags};

use crate::descriptors::send_files;
use crate::limits::{DRAIN_BYTES_MAX, READ_BYTES};
use crate::protocol::{Stream, Usage};

/// The payload is the exit code, and the usage of the process so far.
const FINISHED: u8 = 0;
const LOADED: u8 = 1;
const STDOUT: u8 = 2;
const STDERR: u8 = 3;

#[derive(Debug, PartialEq, Eq)]
pub struct Message {
    pub(crate) fence: u64,
    pub(crate) body: Body,
}

#[derive(Debug, PartialEq, Eq)]
pub enum Body {
    /// The import and the constructor have succeeded.
    Loaded,
    Output {
        stream: Stream,
        bytes: Vec<u8>,
    },
    Finished {
        code: u8,
        usage: Usage,
    },
    /// The step's own code has written to the socket.
    Invalid,
}

impl Message {
    /// Removes the first message from `bytes`. None if it has not arrived completely.
    fn take_from(bytes: &mut &[u8]) -> Option<Message> {
        let (kind, rest) = bytes.split_first()?;
        let (fence, rest) = rest.split_first_chunk()?;
        let (length, rest) = rest.split_first_chunk()?;
        let (payload, rest) = rest.split_at_checked(u16::from_ne_bytes(*length).into())?;
        *bytes = rest;

        let output = |stream| Body::Output {
            stream,
            bytes: payload.to_vec(),
        };
        let body = match (*kind, payload) {
            (LOADED, []) => Body::Loaded,
            (STDOUT, _) => output(Stream::Stdout),
            (STDERR, _) => output(Stream::Stderr),
            (FINISHED, [code, usage @ ..]) => match Usage::from_ne_bytes(usage) {
                Some(usage) => Body::Finished { code: *code, usage },
                None => Body::Invalid,
            },
            _ => Body::Invalid,
        };
        Some(Message {
            fence: u64::from_ne_bytes(*fence),
            body,
        })
    }
}

/// Holds the start of a message until the rest arrives.
#[derive(Default)]
pub struct Inbox(Vec<u8>);

impl Inbox {
    pub fn receive(&mut self, socket: BorrowedFd<'_>) -> Vec<Message> {
        let buffer = &mut self.0;
        // The limit keeps a process that never stops writing from holding up the supervisor.
        while buffer.len() < DRAIN_BYTES_MAX {
            buffer.reserve(READ_BYTES);
            match rustix::net::recv(socket, spare_capacity(buffer), RecvFlags::DONTWAIT) {
                Ok((1.., _)) | Err(Errno::INTR) => {}
                Ok(_) | Err(_) => break,
            }
        }

        let mut rest = buffer.as_slice();
        let messages = std::iter::from_fn(|| Message::take_from(&mut rest)).collect();
        let consumed = buffer.len() - rest.len();
        buffer.drain(..consumed);
        messages
    }
}

/// Shared memory in which a process notes the item whose code its event loop is running. A process
/// that is stuck in that code could not answer a question.
///
/// It holds two words: whether there is such an item, and its fence.
pub struct LoopProbe(OwnedFd);

impl LoopProbe {
    const BYTES: usize = 2 * size_of::<u64>();

    /// Creates the memory, and sends it to a new process.
    pub fn send_to(socket: BorrowedFd<'_>) -> Result<LoopProbe, Errno> {
        let file = rustix::fs::memfd_create("dagmar-loop", MemfdFlags::CLOEXEC)?;
        rustix::fs::ftruncate(&file, LoopProbe::BYTES as u64)?;
        let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
        send_files(socket, &[0], &[file.as_fd()], flags)?;
        Ok(LoopProbe(file))
    }

    pub fn current_item(&self) -> Option<u64> {
        let mut bytes = [0; LoopProbe::BYTES];
        rustix::io::pread(&self.0, &mut bytes, 0).ok()?;
        let ([has_item, fence], _) = bytes.as_chunks() else {
            return None;
        };
        (u64::from_ne_bytes(*has_item) != 0).then_some(u64::from_ne_bytes(*fence))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fork_server::socket_pair;

    #[test]
    fn a_message_can_be_split_anywhere() {
        let bytes = [
            &[STDERR][..],
            &7_u64.to_ne_bytes(),
            &2_u16.to_ne_bytes(),
            b"hi",
        ]
        .concat();
        let (socket, peer) = socket_pair().unwrap();
        let mut inbox = Inbox::default();
        for split in 1..bytes.len() {
            rustix::io::write(&peer, &bytes[..split]).unwrap();
            assert_eq!(inbox.receive(socket.as_fd()), []);

            rustix::io::write(&peer, &bytes[split..]).unwrap();
            let body = Body::Output {
                stream: Stream::Stderr,
                bytes: b"hi".to_vec(),
            };
            assert_eq!(inbox.receive(socket.as_fd()), [Message { fence: 7, body }]);
        }
    }
}
