//! The streams in the log of an attempt, and pieces of them.

use crate::time::WallTime;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum LogStream {
    Stdout,
    Stderr,
    /// Lines with a [`crate::step_metrics::MetricRecord`] each.
    Metrics,
    /// Such lines from the worker, with what the attempt has used over time. They are no results.
    Usage,
}

impl LogStream {
    /// Whether the step has printed it. Other streams do not count in the offsets of the output.
    pub fn is_output(self) -> bool {
        matches!(self, LogStream::Stdout | LogStream::Stderr)
    }
}

/// Consecutive bytes of one stream, as a worker stores them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogText<B> {
    pub stream: LogStream,
    /// When the bytes were written; None if that is unknown.
    pub at: Option<WallTime>,
    /// Bytes of this stream that were left out right before these.
    pub omitted_bytes: u64,
    pub bytes: B,
}

impl<'a> LogText<&'a [u8]> {
    /// A text without a gap before it.
    pub fn new(stream: LogStream, at: Option<WallTime>, bytes: &'a [u8]) -> Self {
        LogText {
            stream,
            at,
            omitted_bytes: 0,
            bytes,
        }
    }

    /// The part after the first `skipped` bytes; None if nothing is left.
    pub fn skip(self, skipped: usize) -> Option<Self> {
        let bytes = self.bytes.get(skipped..).filter(|rest| !rest.is_empty())?;
        let omitted_bytes = if skipped == 0 { self.omitted_bytes } else { 0 };
        Some(LogText {
            omitted_bytes,
            bytes,
            ..self
        })
    }

    pub fn to_vec(self) -> LogText<Vec<u8>> {
        let LogText {
            stream,
            at,
            omitted_bytes,
            bytes,
        } = self;
        LogText {
            stream,
            at,
            omitted_bytes,
            bytes: bytes.to_vec(),
        }
    }
}
