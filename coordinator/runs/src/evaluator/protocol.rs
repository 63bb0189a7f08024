//! What the daemon and a child send each other over their socket. Both are the same build.
//!
//! The child sends [`Message::Ready`] once. Then, for each job, the daemon sends a [`Header`] and the
//! job, and the child sends messages until one of them ends the job.

use std::fs::File;
use std::io::{self, IoSlice, IoSliceMut, Read, Write};
use std::mem::MaybeUninit;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;

use bincode::config::{self, Configuration};
use bincode::enc::write::SizeWriter;
use bincode::{Decode, Encode};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use rustix::io::retry_on_intr;
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer,
    SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};

use crate::evaluator::jobs::JobKind;

const CONFIG: Configuration = config::standard();

#[derive(Clone, Copy, Encode, Decode)]
pub struct Limits {
    /// The address space for the job, in addition to what the child had before its first job.
    pub(crate) memory_bytes: u64,
    pub(crate) cpu_seconds: u64,
    pub(crate) result_bytes: usize,
    /// Whether the kernel kills the child when the thread that started it ends. This must be false
    /// for a child that other threads will reuse.
    pub(crate) dies_with_parent_thread: bool,
}

#[derive(Encode, Decode)]
pub struct Header {
    pub(crate) kind: JobKind,
    pub(crate) limits: Limits,
}

/// From the child to the daemon.
#[derive(Encode, Decode)]
pub enum Message {
    Ready,
    /// The daemon answers with the open file, or ends the child.
    Open(Digest),
    Prefetch(Vec<Digest>),
    /// The output of the job follows.
    Succeeded,
    ResultTooLarge,
    Failed(Error),
}

/// Encodes straight into the socket, so that a job costs the daemon no copy of its input.
pub fn write(to: &mut impl Write, value: &impl Encode) -> io::Result<()> {
    bincode::encode_into_std_write(value, to, CONFIG)
        .map(drop)
        .map_err(io::Error::other)
}

pub fn read<T: Decode<()>>(from: &mut impl Read) -> io::Result<T> {
    bincode::decode_from_std_read(from, CONFIG).map_err(io::Error::other)
}

pub fn encoded_size(value: &impl Encode) -> io::Result<usize> {
    let mut counter = SizeWriter::default();
    bincode::encode_into_writer(value, &mut counter, CONFIG).map_err(io::Error::other)?;
    Ok(counter.bytes_written)
}

pub fn send_file(socket: &UnixStream, file: &File) -> io::Result<()> {
    let descriptors = [file.as_fd()];
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = SendAncillaryBuffer::new(&mut space);
    control.push(SendAncillaryMessage::ScmRights(&descriptors));
    // A stream socket passes a descriptor only together with at least one byte of data.
    retry_on_intr(|| {
        sendmsg(
            socket,
            &[IoSlice::new(&[0])],
            &mut control,
            SendFlags::NOSIGNAL,
        )
    })?;
    Ok(())
}

pub fn receive_file(socket: &UnixStream) -> io::Result<File> {
    let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
    let mut control = RecvAncillaryBuffer::new(&mut space);
    let mut byte = [0];
    retry_on_intr(|| {
        recvmsg(
            socket,
            &mut [IoSliceMut::new(&mut byte)],
            &mut control,
            RecvFlags::CMSG_CLOEXEC,
        )
    })?;
    let descriptor = control.drain().find_map(|message| match message {
        RecvAncillaryMessage::ScmRights(mut descriptors) => descriptors.next(),
        _ => None,
    });
    descriptor
        .map(File::from)
        .ok_or_else(|| io::ErrorKind::UnexpectedEof.into())
}
