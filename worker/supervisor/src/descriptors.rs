//! Passes open files to another process, over a Unix socket.

use std::io::{IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};

use rustix::io::Errno;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

/// Sends up to four files, which can only travel with at least one byte. Returns how many of the
/// bytes were sent.
pub fn send_files(
    socket: impl AsFd,
    bytes: &[u8],
    files: &[BorrowedFd<'_>],
    flags: SendFlags,
) -> Result<usize, Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(4))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    if !files.is_empty() {
        control.push(SendAncillaryMessage::ScmRights(files));
    }
    sendmsg(socket, &[IoSlice::new(bytes)], &mut control, flags)
}

/// Fills `bytes`, and returns the files that came with them. None unless there are two.
pub fn receive_two_files(
    socket: impl AsFd,
    bytes: &mut [u8],
) -> Result<Option<[OwnedFd; 2]>, Errno> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(2))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let flags = RecvFlags::WAITALL | RecvFlags::CMSG_CLOEXEC;
    recvmsg(socket, &mut [IoSliceMut::new(bytes)], &mut control, flags)?;
    let Some(RecvAncillaryMessage::ScmRights(files)) = control.drain().next() else {
        return Ok(None);
    };
    Ok(Vec::from_iter(files).try_into().ok())
}
