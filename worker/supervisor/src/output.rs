//! Reads the stdout and stderr of one task, and turns them into events for the worker daemon.
//!
//! [`TaskOutput`] masks secrets and limits the size of the log: of a long output, it keeps the
//! start and the end, and only counts the bytes in between.

use std::collections::VecDeque;
use std::os::fd::OwnedFd;

use rustix::buffer::spare_capacity;
use rustix::io::Errno;

use crate::clock;
use crate::limits::{READ_BYTES, TAIL_BYTES};
use crate::masks::Masks;
use crate::protocol::{Event, OutputHeader, Stream};

/// The reading end of a task's stdout or stderr.
pub struct Pipe {
    /// None once the stream is closed.
    file: Option<OwnedFd>,
    /// Whether the pipe is in the loop's queue of readable pipes.
    pub(crate) queued: bool,
}

/// Result of reading a pipe.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PipeState {
    /// There may be more data.
    More,
    Empty,
    Closed,
}

impl Pipe {
    pub fn new(file: OwnedFd) -> Self {
        Pipe {
            file: Some(file),
            queued: false,
        }
    }

    pub fn file(&self) -> Option<&OwnedFd> {
        self.file.as_ref()
    }

    pub fn is_closed(&self) -> bool {
        self.file.is_none()
    }

    /// Passes about `budget` bytes on to `consume`.
    pub fn read(
        &mut self,
        mut budget: usize,
        buffer: &mut Vec<u8>,
        mut consume: impl FnMut(&[u8]),
    ) -> PipeState {
        while budget > 0 {
            let Some(file) = &self.file else {
                return PipeState::Closed;
            };
            buffer.clear();
            buffer.reserve(READ_BYTES);
            match rustix::io::read(file, spare_capacity(buffer)) {
                Ok(length @ 1..) => {
                    consume(buffer);
                    budget = budget.saturating_sub(length);
                }
                Err(Errno::AGAIN) => return PipeState::Empty,
                Err(Errno::INTR) => {}
                Ok(0) | Err(_) => {
                    self.file = None;
                    return PipeState::Closed;
                }
            }
        }
        PipeState::More
    }
}

/// Sends the first `limit` bytes of each stream as they are read. Once a stream exceeds that, the
/// newest [`TAIL_BYTES`] of output are held back, and sent when the task ends. This tail holds both
/// streams, so that their chunks stay in the order in which they were read.
pub struct TaskOutput {
    fence: u64,
    /// Bytes of each stream that are sent before any are left out.
    limit: u64,
    /// The size of the head so far, by stream.
    head_bytes: [u64; 2],
    /// Bytes left out between head and tail, by stream.
    omitted: [u64; 2],
    /// Bytes of both streams that were sent.
    position: u64,
    tail: VecDeque<Chunk>,
    tail_bytes: usize,
    masks: Option<Masks>,
}

struct Chunk {
    header: OutputHeader,
    bytes: Vec<u8>,
}

impl Chunk {
    /// Includes the header, so that a tail of many tiny chunks is bounded too.
    fn memory_size(&self) -> usize {
        size_of::<Chunk>() + self.bytes.len()
    }

    fn event(&self) -> Event<'_> {
        Event::Output {
            header: self.header,
            bytes: &self.bytes,
        }
    }
}

impl TaskOutput {
    pub fn new(fence: u64, limit: u64, masks: Option<Masks>) -> Self {
        TaskOutput {
            fence,
            limit,
            head_bytes: [0; 2],
            omitted: [0; 2],
            position: 0,
            tail: VecDeque::new(),
            tail_bytes: 0,
            masks,
        }
    }

    pub fn masks(&self) -> Option<&Masks> {
        self.masks.as_ref()
    }

    /// Bytes of both streams that were read and left out.
    pub fn omitted(&self) -> u64 {
        self.omitted.iter().sum()
    }

    pub fn push(&mut self, stream: Stream, bytes: &[u8], send: impl FnMut(&Event<'_>)) {
        // Secrets are masked first, before a cut between head and tail can split one.
        match &mut self.masks {
            None => self.push_masked(stream, bytes, send),
            Some(masks) => {
                let masked = masks.mask_chunk(stream, bytes);
                if !masked.is_empty() {
                    self.push_masked(stream, &masked, send);
                }
            }
        }
    }

    fn push_masked(&mut self, stream: Stream, bytes: &[u8], mut send: impl FnMut(&Event<'_>)) {
        let fence = self.fence;
        let at_us = clock::wall_us();
        let mut header = OutputHeader {
            fence,
            stream,
            at_us,
            omitted: 0,
            position: 0,
        };
        if self.tail.is_empty() && self.fits_in_head(stream, bytes) {
            self.head_bytes[stream as usize] += bytes.len() as u64;
            self.assign_position(&mut header, bytes);
            return send(&Event::Output { header, bytes });
        }

        let chunk = Chunk {
            header,
            bytes: bytes.to_vec(),
        };
        self.tail_bytes += chunk.memory_size();
        self.tail.push_back(chunk);
        self.trim_tail(send);
    }

    /// Evicts chunks that are too old for the tail. Those of a stream that is below its limit are
    /// still sent, so a flood on stdout does not cost the messages on stderr.
    fn trim_tail(&mut self, mut send: impl FnMut(&Event<'_>)) {
        while let Some(oldest_size) = self.tail.front().map(Chunk::memory_size)
            && self.tail_bytes - oldest_size >= TAIL_BYTES
            && let Some(mut chunk) = self.tail.pop_front()
        {
            self.tail_bytes -= oldest_size;
            let stream = chunk.header.stream;
            let length = chunk.bytes.len() as u64;
            if self.fits_in_head(stream, &chunk.bytes) {
                self.head_bytes[stream as usize] += length;
                self.assign_position(&mut chunk.header, &chunk.bytes);
                send(&chunk.event());
            } else {
                self.omitted[stream as usize] += length;
            }
        }
    }

    /// Sends the end of the output, which was held back.
    pub fn finish(&mut self, mut send: impl FnMut(&Event<'_>)) {
        if let Some(mut masks) = self.masks.take() {
            for stream in [Stream::Stdout, Stream::Stderr] {
                let pending = masks.finish(stream);
                if !pending.is_empty() {
                    self.push_masked(stream, &pending, &mut send);
                }
            }
        }

        // Only the first chunk of each stream's tail reports the gap before it.
        let mut omitted = self.omitted;
        for mut chunk in std::mem::take(&mut self.tail) {
            chunk.header.omitted = std::mem::take(&mut omitted[chunk.header.stream as usize]);
            self.assign_position(&mut chunk.header, &chunk.bytes);
            send(&chunk.event());
        }
    }

    /// Gives a chunk that is sent now its position.
    fn assign_position(&mut self, header: &mut OutputHeader, bytes: &[u8]) {
        header.position = self.position;
        self.position += bytes.len() as u64;
    }

    fn fits_in_head(&self, stream: Stream, bytes: &[u8]) -> bool {
        let head_bytes = self.head_bytes[stream as usize];
        let omitted = self.omitted[stream as usize];
        omitted == 0 && head_bytes.saturating_add(bytes.len() as u64) <= self.limit
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One sent chunk: stream, gap before it, bytes.
    type Sent = (Stream, u64, Vec<u8>);

    /// Sends chunks through an output with a limit of 1,000 bytes a stream. Returns what comes out,
    /// and how many bytes are left out.
    fn sent(chunks: impl Iterator<Item = (Stream, Vec<u8>)>) -> (Vec<Sent>, u64) {
        let mut output = TaskOutput::new(7, 1_000, None);
        let mut sent = Vec::new();
        let mut send = |event: &Event<'_>| {
            let Event::Output {
                header: head,
                bytes,
            } = event
            else {
                panic!("{event:?}")
            };
            sent.push((head.stream, head.omitted, bytes.to_vec()));
        };

        for (stream, bytes) in chunks {
            output.push(stream, &bytes, &mut send);
        }
        output.finish(&mut send);
        (sent, output.omitted())
    }

    fn number(chunk: &[u8]) -> u32 {
        u32::from_le_bytes(*chunk.first_chunk().unwrap())
    }

    #[test]
    fn nothing_is_omitted_while_the_rest_fits_in_the_tail() {
        let (sent, omitted) =
            sent((0..5_000_u32).map(|number| (Stream::Stdout, number.to_le_bytes().into())));
        assert!(sent.iter().map(|(_, _, bytes)| number(bytes)).eq(0..5_000));
        assert_eq!(omitted, 0);
    }

    #[test]
    fn a_noisy_stream_keeps_head_and_tail_and_the_other_stream_is_complete() {
        let count = 3 * TAIL_BYTES as u32 / 1_000;
        let (sent, omitted) = sent((0..count).map(|number| {
            let (stream, length) = if number % 50 == 1 {
                (Stream::Stderr, 4)
            } else {
                (Stream::Stdout, 1_000)
            };
            let mut bytes = number.to_le_bytes().to_vec();
            bytes.resize(length, 0);
            (stream, bytes)
        }));
        let numbers: Vec<u32> = sent.iter().map(|(_, _, bytes)| number(bytes)).collect();
        assert!(numbers.is_sorted(), "both streams keep their order");
        assert_eq!((numbers[0], numbers.last().copied()), (0, Some(count - 1)));

        let errors = numbers.iter().filter(|number| **number % 50 == 1);
        assert!(errors.copied().eq((1..count).step_by(50)));
        let gaps: Vec<u64> = sent
            .iter()
            .map(|(_, gap, _)| *gap)
            .filter(|gap| *gap > 0)
            .collect();
        assert_eq!(gaps, [omitted]);
        assert_eq!(numbers.len() as u64 + omitted / 1_000, u64::from(count));
        assert!(
            omitted < 2_200 * 1_000,
            "the end is about {TAIL_BYTES} bytes long: {omitted}"
        );
    }
}
