//! Output of steps: raw for the selected step, otherwise line by line with the step's name.

use std::collections::BTreeMap;
use std::io::{self, Write};

use dagmar_common::record::follow::{LogEnd, LogFragment, Stream};
use dagmar_common::record::words;
use dagmar_common::time::WallTime;

use super::text::{escaped, escaped_for_terminal};
use crate::reference::bracketed;

/// Longest line that is buffered; longer ones are printed in parts.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Separators after a step's name: a new line, the rest of a long line, a warning from Dagmar.
const LINE: &str = "|";
const CONTINUATION: &str = "+";
const WARNING: &str = "!";

#[derive(Clone, Debug, Default)]
pub struct OutputStyle {
    /// The path of the selected step, whose output has no prefix.
    pub asked: Option<String>,
    /// Whether each line begins with the time at which it was written.
    pub has_times: bool,
    /// Whether control characters are escaped, so that no step can control the terminal.
    pub is_terminal: bool,
}

/// Prints pieces of output as they arrive.
pub struct OutputPrinter<W> {
    out: W,
    style: OutputStyle,
    /// Incomplete lines of each step and stream.
    partial: BTreeMap<(String, Stream), PartialLine>,
    /// Incomplete characters at the end of raw output.
    cut: BTreeMap<Stream, Vec<u8>>,
}

#[derive(Default)]
struct PartialLine {
    line: Vec<u8>,
    /// When the first byte of the line was written.
    at: Option<WallTime>,
    /// Whether the start of this line has been printed.
    is_continued: bool,
}

impl<W: Write> OutputPrinter<W> {
    pub fn new(out: W, style: OutputStyle) -> Self {
        OutputPrinter { out, style, partial: BTreeMap::new(), cut: BTreeMap::new() }
    }

    /// Prints one chunk. Gaps in raw output are reported to `warn`, so that the output stays
    /// unchanged.
    pub fn print(&mut self, piece: &LogFragment, warn: &mut dyn FnMut(&str)) -> io::Result<()> {
        let name = self.name(piece);
        if piece.omitted > 0 {
            self.end_line(&name, piece.stream)?;
            let omitted = words::format_bytes(piece.omitted);
            self.warn(piece, &format!("{omitted} of output left out here"), warn)?;
        }
        if let Some(end) = &piece.end {
            self.end_line(&name, Stream::Stdout)?;
            self.end_line(&name, Stream::Stderr)?;
            return match missing(end) {
                Some(missing) => self.warn(piece, &missing, warn),
                None => Ok(()),
            };
        }
        if self.is_selected(piece) && !self.style.has_times {
            return self.print_raw(piece);
        }
        let mut partial = self.partial.remove(&(name.clone(), piece.stream)).unwrap_or_default();
        for part in piece.bytes.split_inclusive(|byte| *byte == b'\n') {
            if partial.line.is_empty() {
                partial.at = piece.at;
            }
            partial.line.extend_from_slice(part);
            if partial.line.ends_with(b"\n") || partial.line.len() > LINE_BYTES_MAX {
                self.print_line(&name, &mut partial)?;
            }
        }
        self.partial.insert((name, piece.stream), partial);
        Ok(())
    }

    pub fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }

    /// Prints incomplete lines too.
    pub fn finish(&mut self) -> io::Result<()> {
        for ((name, _), mut partial) in std::mem::take(&mut self.partial) {
            if !partial.line.is_empty() {
                self.print_line(&name, &mut partial)?;
            }
        }
        self.out.flush()
    }

    fn print_raw(&mut self, piece: &LogFragment) -> io::Result<()> {
        if !self.style.is_terminal {
            return self.out.write_all(&piece.bytes);
        }
        let cut = self.cut.entry(piece.stream).or_default();
        cut.extend_from_slice(&piece.bytes);
        let (text, rest) = escaped_for_terminal(cut);
        *cut = rest;
        self.out.write_all(text.as_bytes())
    }

    fn print_line(&mut self, name: &str, partial: &mut PartialLine) -> io::Result<()> {
        let separator = if partial.is_continued { CONTINUATION } else { LINE };
        self.print_prefix(name, partial.at, separator)?;
        if self.style.is_terminal {
            self.out.write_all(escaped_for_terminal(&partial.line).0.as_bytes())?;
        } else {
            self.out.write_all(&partial.line)?;
        }
        partial.is_continued = !partial.line.ends_with(b"\n");
        partial.line.clear();
        if partial.is_continued { self.out.write_all(b"\n") } else { Ok(()) }
    }

    fn print_prefix(
        &mut self,
        name: &str,
        at: Option<WallTime>,
        separator: &str,
    ) -> io::Result<()> {
        if self.style.has_times {
            let time = at.map_or_else(|| "-".to_owned(), WallTime::rfc3339);
            write!(self.out, "{time} ")?;
        }
        if !name.is_empty() {
            write!(self.out, "{name} ")?;
        }
        write!(self.out, "{separator} ")
    }

    fn warn(
        &mut self,
        piece: &LogFragment,
        text: &str,
        warn: &mut dyn FnMut(&str),
    ) -> io::Result<()> {
        if self.is_selected(piece) {
            self.out.flush()?;
            warn(&format!("warning: {}: {text}", step_and_attempt(piece)));
            return Ok(());
        }
        self.print_prefix(&self.name(piece), piece.at, WARNING)?;
        writeln!(self.out, "{text}")
    }

    /// The prefix of each line; empty for the selected step.
    fn name(&self, piece: &LogFragment) -> String {
        if self.is_selected(piece) { String::new() } else { step_and_attempt(piece) }
    }

    fn is_selected(&self, piece: &LogFragment) -> bool {
        self.style.asked.as_deref() == Some(&*piece.path)
    }

    /// Prints the incomplete line of a stream.
    fn end_line(&mut self, name: &str, stream: Stream) -> io::Result<()> {
        match self.partial.remove(&(name.to_owned(), stream)) {
            Some(mut partial) if !partial.line.is_empty() => self.print_line(name, &mut partial),
            _ => Ok(()),
        }
    }
}

/// The step's name, with the number of the attempt unless it is the first.
fn step_and_attempt(piece: &LogFragment) -> String {
    let name = escaped(&bracketed(&piece.path));
    if piece.attempt == 1 { name } else { format!("{name}:{}", piece.attempt) }
}

/// Describes output that is missing; None if all of it is there.
fn missing(end: &LogEnd) -> Option<String> {
    match end {
        LogEnd { dropped: 1.., .. } => {
            Some(format!("{} of output dropped", words::format_bytes(end.dropped)))
        }
        LogEnd { is_cut: true, .. } => Some(
            "cut off: its worker or its supervisor was lost, and the end may be missing".to_owned(),
        ),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use dagmar_fixtures::NOON;

    type Piece<'a> = (&'a str, u32, Stream, &'a str);

    fn printed_as(style: OutputStyle, pieces: &[Piece<'_>]) -> String {
        let mut printer = OutputPrinter::new(Vec::new(), style);
        for (path, attempt, stream, text) in pieces {
            let bytes = text.as_bytes().to_vec();
            let (path, attempt, stream) = ((*path).into(), *attempt, *stream);
            let end = text.is_empty().then_some(LogEnd { dropped: 32_949_999, is_cut: false });
            let omitted = if text.starts_with("the end") { 70_000_000 } else { 0 };
            let piece = LogFragment { path, attempt, stream, at: Some(NOON), omitted, bytes, end };
            printer.print(&piece, &mut |_| {}).unwrap();
        }
        printer.finish().unwrap();
        String::from_utf8(printer.out).unwrap()
    }

    fn printed(asked: Option<&str>, pieces: &[Piece<'_>]) -> String {
        let asked = asked.map(str::to_owned);
        printed_as(OutputStyle { asked, ..OutputStyle::default() }, pieces)
    }

    #[test]
    fn output_of_one_step_is_raw() {
        let pieces = [("a", 1, Stream::Stdout, "one\ntw"), ("a", 1, Stream::Stderr, "o\n")];
        assert_eq!(printed(Some("a"), &pieces), "one\ntwo\n");
    }

    #[test]
    fn lines_of_several_steps_are_whole_and_named() {
        let pieces = [
            ("a", 1, Stream::Stdout, "one\ntw"),
            ("m.3.w", 2, Stream::Stdout, "other\n"),
            ("a", 1, Stream::Stderr, "error\n"),
            ("a", 1, Stream::Stdout, "o\nrest"),
        ];
        assert_eq!(
            printed(None, &pieces),
            "a | one\nm[3].w:2 | other\na | error\na | two\na | rest\n"
        );
    }

    #[test]
    fn the_end_of_an_attempt_reports_missing_output() {
        let pieces = [
            ("a", 1, Stream::Stdout, "half"),
            ("a", 1, Stream::Stdout, ""),
            ("a", 1, Stream::Stdout, "again\n"),
        ];
        let expected = "a | half\na ! 32.9 MB of output dropped\na | again\n";
        assert_eq!(printed(None, &pieces), expected);
        assert_eq!(printed(Some("a"), &pieces), "halfagain\n");
    }

    #[test]
    fn a_gap_is_reported_in_place() {
        let pieces = [
            ("a", 1, Stream::Stderr, "an err"),
            ("a", 1, Stream::Stdout, "cut he"),
            ("a", 1, Stream::Stdout, "the end\n"),
            ("a", 1, Stream::Stderr, "or\n"),
        ];
        let expected =
            "a | cut he\na ! 70.0 MB of output left out here\na | the end\na | an error\n";
        assert_eq!(printed(None, &pieces), expected);
        assert_eq!(printed(Some("a"), &pieces), "an errcut hethe end\nor\n");
    }

    #[test]
    fn a_long_line_is_continued() {
        let long = "x".repeat(LINE_BYTES_MAX + 1);
        let pieces =
            [("a", 1, Stream::Stdout, long.as_str()), ("a", 1, Stream::Stdout, "end\nnext\n")];
        assert_eq!(printed(None, &pieces), format!("a | {long}\na + end\na | next\n"));
    }

    #[test]
    fn lines_can_have_timestamps() {
        let pieces = [("a", 1, Stream::Stdout, "one\ntw"), ("a", 1, Stream::Stdout, "o\n")];
        let style = |asked: Option<&str>| OutputStyle {
            asked: asked.map(str::to_owned),
            has_times: true,
            is_terminal: false,
        };
        let time = "2025-11-20T12:02:11.869Z";
        let expected = format!("{time} a | one\n{time} a | two\n");
        assert_eq!(printed_as(style(None), &pieces), expected);
        let expected = format!("{time} | one\n{time} | two\n");
        assert_eq!(printed_as(style(Some("a")), &pieces), expected);
    }

    #[test]
    fn no_output_controls_the_terminal() {
        let pieces = [
            ("a", 1, Stream::Stdout, "tab\t\u{1b}[2Jé\r\n"),
            ("a", 1, Stream::Stderr, "\u{9b}2J\n"),
        ];
        for (asked, expected) in [
            (Some("a".to_owned()), "tab\t\\u{1b}[2Jé\n\\u{9b}2J\n"),
            (None, "a | tab\t\\u{1b}[2Jé\na | \\u{9b}2J\n"),
        ] {
            let style = OutputStyle { asked, has_times: false, is_terminal: true };
            assert_eq!(printed_as(style, &pieces), expected);
        }
        assert_eq!(printed(Some("a"), &pieces), "tab\t\u{1b}[2Jé\r\n\u{9b}2J\n");
    }

    #[test]
    fn a_character_that_arrives_in_two_pieces_is_whole() {
        let style =
            OutputStyle { asked: Some("a".to_owned()), is_terminal: true, ..Default::default() };
        let mut printer = OutputPrinter::new(Vec::new(), style);
        for bytes in "aß".as_bytes().chunks(2) {
            let piece = LogFragment {
                path: "a".into(),
                attempt: 1,
                stream: Stream::Stdout,
                at: None,
                omitted: 0,
                bytes: bytes.to_vec(),
                end: None,
            };
            printer.print(&piece, &mut |_| {}).unwrap();
        }
        assert_eq!(printer.out, "aß".as_bytes());
    }
}
