//! The tail of each attempt's output, for reports with a size limit.

use std::collections::VecDeque;

use dagmar_common::record::follow::LogFragment;

/// Maximum bytes retained per attempt.
const BYTES_MAX: usize = 64 << 10;

/// The last chunks of the attempt whose output is being read.
#[derive(Default)]
pub struct Tail {
    pieces: VecDeque<LogFragment>,
    bytes: usize,
    omitted: u64,
}

impl Tail {
    /// Adds a chunk. If it starts another attempt, returns the tail of the previous one.
    pub fn take(&mut self, piece: LogFragment) -> Vec<LogFragment> {
        let is_next =
            |last: &LogFragment| (&last.path, last.attempt) != (&piece.path, piece.attempt);
        let ended = if self.pieces.back().is_some_and(is_next) { self.end() } else { Vec::new() };
        self.bytes += piece.bytes.len();
        self.pieces.push_back(piece);
        while self.bytes > BYTES_MAX && self.pieces.len() > 1 {
            let Some(first) = self.pieces.pop_front() else { break };
            self.bytes -= first.bytes.len();
            self.omitted += first.omitted + first.bytes.len() as u64;
        }
        ended
    }

    /// Returns the tail. Its first chunk has the number of omitted bytes.
    pub fn end(&mut self) -> Vec<LogFragment> {
        let Tail { mut pieces, omitted, .. } = std::mem::take(self);
        if let Some(first) = pieces.front_mut() {
            first.omitted += omitted;
        }
        pieces.into()
    }
}

#[cfg(test)]
mod tests {
    use dagmar_common::record::follow::Stream;

    use super::*;

    #[test]
    fn the_end_of_each_attempt_is_kept() {
        let piece = |path: &str, length| LogFragment {
            path: path.into(),
            attempt: 1,
            stream: Stream::Stdout,
            at: None,
            omitted: 0,
            bytes: vec![b'x'; length],
            end: None,
        };
        let mut tail = Tail::default();
        for length in [BYTES_MAX, 10, 20] {
            assert_eq!(tail.take(piece("a", length)), []);
        }
        let ended = tail.take(piece("b", 5));
        let sizes = |pieces: &[LogFragment]| {
            pieces.iter().map(|one| (one.omitted, one.bytes.len())).collect::<Vec<_>>()
        };
        assert_eq!(sizes(&ended), [(BYTES_MAX as u64, 10), (0, 20)]);
        assert_eq!(sizes(&tail.end()), [(0, 5)]);
        assert_eq!(tail.end(), []);
    }
}
