//! The last lines of an attempt's output, as recorded in the run log on failure.

use anstream::adapter::strip_str;
use dagmar_types::limits::{LAST_LINES_BYTES_MAX, LAST_LINES_MAX};
use dagmar_types::redraw::RedrawFilter;

use super::LogStream;

/// Twice the amount shown, so that a truncated first line can be detected.
pub(super) const RETAINED_BYTES: usize = 2 * LAST_LINES_BYTES_MAX;

/// The end of an attempt's output, both streams in the order in which they were read.
#[derive(Clone, Debug, Default)]
pub struct Tail {
    bytes: Vec<u8>,
    last_stream: Option<LogStream>,
}

impl Tail {
    pub fn push(&mut self, stream: LogStream, bytes: &[u8]) {
        if !stream.is_output() {
            return;
        }

        // When the stream changes in the middle of a line, a new line starts.
        let stream_changed = self.last_stream.is_some_and(|last| last != stream);
        if stream_changed && !matches!(self.bytes.last(), None | Some(b'\n')) {
            self.bytes.push(b'\n');
        }
        self.last_stream = Some(stream);
        self.bytes
            .extend_from_slice(&bytes[bytes.len().saturating_sub(RETAINED_BYTES)..]);
        // Trim only at twice the size, so that the bytes are not moved at every push.
        if self.bytes.len() > 2 * RETAINED_BYTES {
            self.bytes.drain(..self.bytes.len() - RETAINED_BYTES);
        }
    }

    /// Returns at most [`LAST_LINES_MAX`] lines and [`LAST_LINES_BYTES_MAX`] bytes, whole lines
    /// where they fit. Invalid UTF-8 becomes U+FFFD; colour codes and other escape sequences are
    /// removed, since these lines end up in summaries and notifications. A progress bar has its
    /// final state.
    pub fn lines(&self) -> String {
        let mut filter = RedrawFilter::default();
        let mut bytes = Vec::new();
        filter.push(&self.bytes, &mut bytes);
        filter.finish(&mut bytes);

        // Line by line, so that an unterminated sequence cannot hide the error after it.
        let text = String::from_utf8_lossy(&bytes);
        let lines: Vec<String> = text
            .split('\n')
            .map(|line| strip_str(line).to_string())
            .collect();
        let stripped = lines.join("\n");
        let text = stripped.trim_end_matches(['\n', '\r']);
        last_lines(text).trim_start_matches('\n').to_owned()
    }
}

/// As many whole lines from the end of `text` as the limits allow. If the last line alone is too
/// long, returns its end.
fn last_lines(text: &str) -> &str {
    let earliest_start = text.len().saturating_sub(LAST_LINES_BYTES_MAX);
    let line_starts_from_end = text
        .rmatch_indices('\n')
        .map(|(newline, _)| newline + 1)
        .chain([0]);
    let start = line_starts_from_end
        .take(LAST_LINES_MAX)
        .filter(|start| *start >= earliest_start)
        .min()
        .unwrap_or_else(|| text.ceil_char_boundary(earliest_start));
    &text[start..]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[track_caller]
    fn check(writes: &[(LogStream, &[u8])], expected: &str) {
        let mut tail = Tail::default();
        for (stream, bytes) in writes {
            tail.push(*stream, bytes);
        }
        assert_eq!(tail.lines(), expected);
    }

    #[test]
    fn last_lines_keep_their_order_and_drop_escape_sequences() {
        use LogStream::{Stderr, Stdout};
        check(&[], "");
        check(&[(Stdout, b"one\n")], "one");
        check(&[(Stdout, b"\n\none\n\n")], "one");
        check(
            &[(Stdout, b"un"), (Stdout, b"done"), (Stderr, b"oh\n")],
            "undone\noh",
        );
        check(
            &[(Stdout, b"a\tb\x1b[31m\r\n\xffc\r\n")],
            "a\tb\r\n\u{fffd}c",
        );
        check(&[(Stderr, b"\r 0%\r50%\nerror\n")], "50%\nerror");
        check(
            &[
                (Stdout, b"\x1b]0;title\n\x1b[1;3"),
                (Stdout, b"1merror\n\x1b[0m\n"),
            ],
            "error",
        );
    }

    #[test]
    fn lines_and_bytes_are_bounded() {
        let many: String = (0..100).map(|number| format!("{number}\n")).collect();
        let last: Vec<String> = (80..100).map(|number| number.to_string()).collect();
        check(&[(LogStream::Stdout, many.as_bytes())], &last.join("\n"));
        let long = "é".repeat(LAST_LINES_BYTES_MAX);
        let end = "é".repeat(LAST_LINES_BYTES_MAX / 2);
        check(&[(LogStream::Stdout, long.as_bytes())], &end);
        let wide = "x".repeat(LAST_LINES_BYTES_MAX / 2);
        let lines = format!("{wide}1\n{wide}2\n{wide}3\n");
        check(
            &[(LogStream::Stderr, lines.as_bytes())],
            &format!("{wide}3"),
        );

        // Many small writes, as from a slow writer.
        let mut tail = Tail::default();
        for number in 0..100_000 {
            tail.push(LogStream::Stdout, format!("{number}\n").as_bytes());
        }
        assert!(tail.lines().ends_with("99998\n99999"));
        assert_eq!(tail.lines().lines().count(), LAST_LINES_MAX);
    }
}
