//! Keeps only the end of each attempt's output, so that the HTML report of a run stays small.

use std::collections::VecDeque;

use dagmar_run_log::watch::LogFragment;

/// Maximum bytes retained per attempt.
const BYTES_MAX: usize = 64 << 10;

/// The last chunks of the attempt whose output is being read.
#[derive(Default)]
pub struct Tail {
    chunks: VecDeque<LogFragment>,
    bytes: usize,
    omitted: u64,
}

impl Tail {
    /// Adds a chunk. If it starts another attempt, returns the tail of the previous one. The chunks
    /// of different attempts must not be interleaved.
    pub fn push(&mut self, chunk: LogFragment) -> Vec<LogFragment> {
        let is_other_attempt =
            |last: &LogFragment| (&last.path, last.attempt) != (&chunk.path, chunk.attempt);
        let ended = if self.chunks.back().is_some_and(is_other_attempt) {
            self.finish()
        } else {
            Vec::new()
        };

        self.bytes += chunk.bytes.len();
        self.chunks.push_back(chunk);
        // Keep the newest chunk even if it exceeds the limit alone, or the tail would be empty.
        while self.bytes > BYTES_MAX && self.chunks.len() > 1 {
            let Some(first) = self.chunks.pop_front() else {
                break;
            };
            self.bytes -= first.bytes.len();
            self.omitted += first.omitted_bytes + first.bytes.len() as u64;
        }
        ended
    }

    /// Returns the tail. Its first chunk has the number of omitted bytes.
    pub fn finish(&mut self) -> Vec<LogFragment> {
        let Tail {
            mut chunks,
            omitted,
            ..
        } = std::mem::take(self);
        if let Some(first) = chunks.front_mut() {
            first.omitted_bytes += omitted;
        }
        chunks.into()
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::log_text::LogStream;

    use super::*;

    #[test]
    fn the_end_of_each_attempt_is_kept() {
        let chunk = |path: &str, length| LogFragment {
            path: path.into(),
            attempt: 1,
            stream: LogStream::Stdout,
            at: None,
            omitted_bytes: 0,
            bytes: vec![b'x'; length],
            end: None,
        };

        let mut tail = Tail::default();
        for length in [BYTES_MAX, 10, 20] {
            assert_eq!(tail.push(chunk("a", length)), []);
        }
        let ended = tail.push(chunk("b", 5));
        let sizes = |chunks: &[LogFragment]| {
            chunks
                .iter()
                .map(|chunk| (chunk.omitted_bytes, chunk.bytes.len()))
                .collect::<Vec<_>>()
        };

        assert_eq!(sizes(&ended), [(BYTES_MAX as u64, 10), (0, 20)]);
        assert_eq!(sizes(&tail.finish()), [(0, 5)]);
        assert_eq!(tail.finish(), []);
    }
}
