//! Output of steps: raw for the selected step, otherwise line by line with the step's name. Lines
//! that are redrawn are printed in their final state.
//!
//! Output arrives in fragments, which can end within a line or a UTF-8 character, and those of
//! concurrent steps are interleaved. So an unfinished line is buffered for each step and stream,
//! and printed as `fit | epoch 3` once it is complete.

use std::io::{self, Write};
use std::sync::Arc;

use dagmar_run_log::watch::{LogEnd, LogFragment};
use dagmar_types::collections::SortedMap;
use dagmar_types::formatting::format_bytes;
use dagmar_types::log_text::LogStream;
use dagmar_types::redraw::RedrawFilter;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::WallTime;

use super::text::{escaped, escaped_for_terminal};

/// Longest line that is buffered; longer ones are printed in parts.
const LINE_BYTES_MAX: usize = 64 << 10;
/// Separators after a step's name: a new line, the rest of a long line, a warning from Dagmar.
const LINE: &str = "|";
const CONTINUATION: &str = "+";
const WARNING: &str = "!";

#[derive(Clone, Debug, Default)]
pub struct OutputStyle {
    /// The path of the selected step, whose output has no prefix.
    pub(crate) selected: Option<String>,
    /// Whether each line begins with the time at which it was written.
    pub(crate) has_timestamps: bool,
    /// Whether control characters are escaped, so that no step can control the terminal.
    pub(crate) is_terminal: bool,
    /// Whether every state of a redrawn line is printed, as the step wrote it.
    pub(crate) keeps_redraws: bool,
}

/// For cache hits, by dot path and attempt: the step whose output they replay.
pub type ReplayedOutput = SortedMap<(Arc<str>, u32), String>;

/// Prints fragments of output as they arrive.
pub struct OutputPrinter<W> {
    out: W,
    style: OutputStyle,
    /// The incomplete lines, by [`Self::name`] and stream. The selected step has the empty name.
    partial: SortedMap<(String, LogStream), PartialLine>,
    /// Incomplete characters at the end of raw output.
    incomplete_characters: SortedMap<LogStream, Vec<u8>>,
    /// The cache hits that have not been announced yet.
    replayed: ReplayedOutput,
}

#[derive(Default)]
struct PartialLine {
    /// Holds text back while the step may still redraw it, and then moves it to `line`.
    filter: RedrawFilter,
    line: Vec<u8>,
    /// When the first byte of the line was written.
    at: Option<WallTime>,
    /// Whether the start of this line has been printed.
    is_continued: bool,
}

impl<W: Write> OutputPrinter<W> {
    pub fn new(out: W, style: OutputStyle) -> Self {
        OutputPrinter {
            out,
            style,
            partial: SortedMap::new(),
            incomplete_characters: SortedMap::new(),
            replayed: SortedMap::new(),
        }
    }

    /// Announces the output of these attempts as cached.
    pub fn with_replayed(self, replayed: ReplayedOutput) -> Self {
        OutputPrinter { replayed, ..self }
    }

    /// Prints one fragment. Messages about the selected step, such as a gap in its log, go to `warn`,
    /// so that they are not mixed into its raw output.
    pub fn print(&mut self, fragment: &LogFragment, warn: &mut dyn FnMut(&str)) -> io::Result<()> {
        let name = self.name(fragment);
        if !fragment.bytes.is_empty()
            && let Some(from) = self
                .replayed
                .remove(&(fragment.path.clone(), fragment.attempt))
        {
            self.announce(fragment, "note", &replay_notice(&from), warn)?;
        }

        // End the current line at a gap, so that the text after the gap is not joined to it.
        if fragment.omitted_bytes > 0 {
            self.end_line(&name, fragment.stream)?;
            let omitted = format_bytes(fragment.omitted_bytes);
            self.announce(
                fragment,
                "warning",
                &format!("{omitted} of output omitted"),
                warn,
            )?;
        }

        if let Some(end) = &fragment.end {
            self.end_line(&name, LogStream::Stdout)?;
            self.end_line(&name, LogStream::Stderr)?;
            return match missing(end) {
                Some(missing) => self.announce(fragment, "warning", &missing, warn),
                None => Ok(()),
            };
        }

        self.print_text(&name, fragment)
    }

    fn print_text(&mut self, name: &str, fragment: &LogFragment) -> io::Result<()> {
        let other = match fragment.stream {
            LogStream::Stdout => LogStream::Stderr,
            LogStream::Stderr => LogStream::Stdout,
            LogStream::Metrics | LogStream::Usage => return Ok(()),
        };

        // First print any finished progress bar on the step's other stream. Otherwise the bar would
        // appear below this fragment, which was written later.
        self.append_and_print(name, other, None, |partial| {
            partial.filter.settle(&mut partial.line)
        })?;
        let keeps_redraws = self.style.keeps_redraws;
        self.append_and_print(name, fragment.stream, fragment.at, |partial| {
            if keeps_redraws {
                partial.line.extend_from_slice(&fragment.bytes);
            } else {
                partial.filter.push(&fragment.bytes, &mut partial.line);
            }
        })
    }

    /// The current state of the lines that are being redrawn, with the names of their steps.
    pub fn live_lines(&self) -> impl Iterator<Item = String> {
        self.partial.iter().flat_map(|((name, _), partial)| {
            partial.filter.live_rows().map(move |row| {
                let text = escaped(&String::from_utf8_lossy(row));
                if name.is_empty() {
                    text
                } else {
                    format!("{name} {LINE} {text}")
                }
            })
        })
    }

    pub fn writer(&mut self) -> &mut W {
        &mut self.out
    }

    /// Prints incomplete lines too.
    pub fn finish(&mut self) -> io::Result<()> {
        for (name, stream) in Vec::from_iter(self.partial.keys().cloned()) {
            self.end_line(&name, stream)?;
        }
        self.out.flush()
    }

    /// Lets `append` extend the buffered line of a stream, and prints what is then complete. `at` is
    /// when the step wrote the text; with None, the time that is already known stays.
    fn append_and_print(
        &mut self,
        name: &str,
        stream: LogStream,
        at: Option<WallTime>,
        append: impl FnOnce(&mut PartialLine),
    ) -> io::Result<()> {
        let key = (name.to_owned(), stream);
        // Take the entry out of the map while printing, which borrows all of `self`.
        let mut partial = self.partial.remove(&key).unwrap_or_default();
        if partial.line.is_empty() {
            partial.at = at.or(partial.at);
        }

        append(&mut partial);
        let text = std::mem::take(&mut partial.line);
        let is_selected = name.is_empty();
        if is_selected && !self.style.has_timestamps {
            self.print_raw(stream, &text)?;
        } else {
            // Put the text back one line at a time. Printing a line empties the buffer, so only an
            // unfinished last line remains in it.
            for part in text.split_inclusive(|byte| *byte == b'\n') {
                partial.line.extend_from_slice(part);
                if part.ends_with(b"\n") || part.len() > LINE_BYTES_MAX {
                    // A character that the end of the fragment cuts belongs to the continuation.
                    let last_chunk = part.utf8_chunks().last();
                    let cut_bytes = last_chunk.map_or(0, |chunk| chunk.invalid().len());
                    let rest = partial.line.split_off(partial.line.len() - cut_bytes);
                    self.print_line(name, &mut partial)?;
                    partial.line.extend(rest);
                    partial.at = at.or(partial.at);
                }
            }
        }
        self.partial.insert(key, partial);
        Ok(())
    }

    fn print_raw(&mut self, stream: LogStream, bytes: &[u8]) -> io::Result<()> {
        if !self.style.is_terminal {
            return self.out.write_all(bytes);
        }
        let incomplete = self.incomplete_characters.entry(stream).or_default();
        incomplete.extend_from_slice(bytes);
        let (text, rest) = escaped_for_terminal(incomplete);
        *incomplete = rest;
        self.out.write_all(text.as_bytes())
    }

    /// Prints the buffered line with its prefix, and empties the buffer.
    fn print_line(&mut self, name: &str, partial: &mut PartialLine) -> io::Result<()> {
        let separator = if partial.is_continued {
            CONTINUATION
        } else {
            LINE
        };

        self.print_prefix(name, partial.at, separator)?;
        if self.style.is_terminal {
            let (mut text, incomplete) = escaped_for_terminal(&partial.line);
            if !incomplete.is_empty() {
                text.push(char::REPLACEMENT_CHARACTER);
            }
            self.out.write_all(text.as_bytes())?;
        } else {
            self.out.write_all(&partial.line)?;
        }

        partial.is_continued = !partial.line.ends_with(b"\n");
        partial.line.clear();
        if partial.is_continued {
            self.out.write_all(b"\n")
        } else {
            Ok(())
        }
    }

    fn print_prefix(
        &mut self,
        name: &str,
        at: Option<WallTime>,
        separator: &str,
    ) -> io::Result<()> {
        if self.style.has_timestamps {
            let time = at.map_or_else(|| "-".to_owned(), WallTime::rfc3339);
            write!(self.out, "{time} ")?;
        }
        if !name.is_empty() {
            write!(self.out, "{name} ")?;
        }
        write!(self.out, "{separator} ")
    }

    /// Prints a message from Dagmar about the output of a step.
    fn announce(
        &mut self,
        fragment: &LogFragment,
        severity: &str,
        text: &str,
        warn: &mut dyn FnMut(&str),
    ) -> io::Result<()> {
        if self.is_selected(fragment) {
            self.out.flush()?;
            warn(&format!(
                "{severity}: {}: {text}",
                step_and_attempt(fragment)
            ));
            return Ok(());
        }
        self.print_prefix(&self.name(fragment), fragment.at, WARNING)?;
        writeln!(self.out, "{text}")
    }

    /// The prefix of each line; empty for the selected step.
    fn name(&self, fragment: &LogFragment) -> String {
        if self.is_selected(fragment) {
            String::new()
        } else {
            step_and_attempt(fragment)
        }
    }

    fn is_selected(&self, fragment: &LogFragment) -> bool {
        self.style.selected.as_deref() == Some(&*fragment.path)
    }

    /// Prints the incomplete line of a stream.
    fn end_line(&mut self, name: &str, stream: LogStream) -> io::Result<()> {
        self.append_and_print(name, stream, None, |partial| {
            partial.filter.finish(&mut partial.line)
        })?;
        match self.partial.remove(&(name.to_owned(), stream)) {
            Some(mut partial) if !partial.line.is_empty() => self.print_line(name, &mut partial),
            _ => Ok(()),
        }
    }
}

pub fn replay_notice(from: &str) -> String {
    format!("cached output of {}", escaped(from))
}

/// The step's name, with the number of the attempt unless it is the first.
fn step_and_attempt(fragment: &LogFragment) -> String {
    let name = escaped(&format_step_path(&fragment.path));
    if fragment.attempt == 1 {
        name
    } else {
        format!("{name}:{}", fragment.attempt)
    }
}

/// Describes output that is missing; None if all of it is there.
fn missing(end: &LogEnd) -> Option<String> {
    match end {
        LogEnd {
            dropped_bytes: 1.., ..
        } => Some(format!(
            "{} of output dropped",
            format_bytes(end.dropped_bytes)
        )),
        LogEnd {
            is_truncated: true, ..
        } => Some("log may be truncated: the worker or its supervisor was lost".to_owned()),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::NOON;

    use super::*;

    type TestFragment<'a> = (&'a str, u32, LogStream, &'a str);

    fn printed_as(style: OutputStyle, fragments: &[TestFragment<'_>]) -> String {
        let mut printer = OutputPrinter::new(Vec::new(), style);
        for (path, attempt, stream, text) in fragments {
            let bytes = text.as_bytes().to_vec();
            let path = (*path).into();
            let attempt = *attempt;
            let stream = *stream;
            let end = text.is_empty().then_some(LogEnd {
                dropped_bytes: 32_949_999,
                is_truncated: false,
            });
            let omitted = if text.starts_with("the end") {
                70_000_000
            } else {
                0
            };

            let fragment = LogFragment {
                path,
                attempt,
                stream,
                at: Some(NOON),
                omitted_bytes: omitted,
                bytes,
                end,
            };
            printer.print(&fragment, &mut |_| {}).unwrap();
        }
        printer.finish().unwrap();
        String::from_utf8(printer.out).unwrap()
    }

    fn printed(selected: Option<&str>, fragments: &[TestFragment<'_>]) -> String {
        let selected = selected.map(str::to_owned);
        printed_as(
            OutputStyle {
                selected,
                ..OutputStyle::default()
            },
            fragments,
        )
    }

    #[test]
    fn output_of_one_step_is_raw() {
        let fragments = [
            ("a", 1, LogStream::Stdout, "one\ntw"),
            ("a", 1, LogStream::Stderr, "o\n"),
        ];
        assert_eq!(printed(Some("a"), &fragments), "one\ntwo\n");
    }

    #[test]
    fn lines_of_several_steps_are_whole_and_named() {
        let fragments = [
            ("a", 1, LogStream::Stdout, "one\ntw"),
            ("m.3.w", 2, LogStream::Stdout, "other\n"),
            ("a", 1, LogStream::Stderr, "error\n"),
            ("a", 1, LogStream::Stdout, "o\nrest"),
        ];
        assert_eq!(
            printed(None, &fragments),
            "a | one\nm[3].w:2 | other\na | error\na | two\na | rest\n"
        );
    }

    #[test]
    fn the_end_of_an_attempt_reports_missing_output() {
        let fragments = [
            ("a", 1, LogStream::Stdout, "half"),
            ("a", 1, LogStream::Stdout, ""),
            ("a", 1, LogStream::Stdout, "again\n"),
        ];
        let expected = "a | half\na ! 32.9 MB of output dropped\na | again\n";
        assert_eq!(printed(None, &fragments), expected);
        assert_eq!(printed(Some("a"), &fragments), "halfagain\n");
    }

    #[test]
    fn a_gap_is_reported_in_place() {
        let fragments = [
            ("a", 1, LogStream::Stderr, "an err"),
            ("a", 1, LogStream::Stdout, "cut he"),
            ("a", 1, LogStream::Stdout, "the end\n"),
            ("a", 1, LogStream::Stderr, "or\n"),
        ];
        let expected = "a | cut he\na ! 70.0 MB of output omitted\na | the end\na | an error\n";
        assert_eq!(printed(None, &fragments), expected);
        assert_eq!(printed(Some("a"), &fragments), "an errcut hethe end\nor\n");
    }

    #[test]
    fn a_progress_bar_is_one_line_in_its_place() {
        let fragments = [
            ("a", 1, LogStream::Stderr, "\r 0%"),
            ("b", 1, LogStream::Stderr, "1/2\r"),
            ("a", 1, LogStream::Stderr, "\r100%\n"),
            ("a", 1, LogStream::Stdout, "saved\n"),
            ("b", 1, LogStream::Stderr, "2/2\r"),
        ];
        assert_eq!(printed(None, &fragments), "a | 100%\na | saved\nb | 2/2\n");
        assert_eq!(printed(Some("b"), &fragments), "a | 100%\na | saved\n2/2\n");
    }

    #[test]
    fn a_long_line_is_continued() {
        let long = "x".repeat(LINE_BYTES_MAX + 1);
        let fragments = [
            ("a", 1, LogStream::Stdout, long.as_str()),
            ("a", 1, LogStream::Stdout, "end\nnext\n"),
        ];
        assert_eq!(
            printed(None, &fragments),
            format!("a | {long}\na + end\na | next\n")
        );
    }

    #[test]
    fn lines_can_have_timestamps() {
        let fragments = [
            ("a", 1, LogStream::Stdout, "one\ntw"),
            ("a", 1, LogStream::Stdout, "o\n"),
        ];
        let style = |selected: Option<&str>| OutputStyle {
            selected: selected.map(str::to_owned),
            has_timestamps: true,
            ..OutputStyle::default()
        };

        let time = "2025-11-20T12:02:11.869Z";
        let expected = format!("{time} a | one\n{time} a | two\n");
        assert_eq!(printed_as(style(None), &fragments), expected);

        let expected = format!("{time} | one\n{time} | two\n");
        assert_eq!(printed_as(style(Some("a")), &fragments), expected);
    }

    #[test]
    fn no_output_controls_the_terminal() {
        let fragments = [
            ("a", 1, LogStream::Stdout, "tab\t\u{1b}[2Jé\r\n"),
            ("a", 1, LogStream::Stderr, "\u{9b}2J\n"),
        ];
        for (selected, expected) in [
            (Some("a".to_owned()), "tab\t\\u{1b}[2Jé\n\\u{9b}2J\n"),
            (None, "a | tab\t\\u{1b}[2Jé\na | \\u{9b}2J\n"),
        ] {
            let style = OutputStyle {
                selected,
                is_terminal: true,
                ..OutputStyle::default()
            };
            assert_eq!(printed_as(style, &fragments), expected);
        }

        assert_eq!(
            printed(Some("a"), &fragments),
            "tab\t\u{1b}[2Jé\r\n\u{9b}2J\n"
        );
    }

    #[test]
    fn a_character_split_across_fragments_stays_intact() {
        let style = OutputStyle {
            selected: Some("a".to_owned()),
            is_terminal: true,
            ..Default::default()
        };
        let mut printer = OutputPrinter::new(Vec::new(), style);
        for bytes in "aß".as_bytes().chunks(2) {
            let fragment = LogFragment {
                path: "a".into(),
                attempt: 1,
                stream: LogStream::Stdout,
                at: None,
                omitted_bytes: 0,
                bytes: bytes.to_vec(),
                end: None,
            };
            printer.print(&fragment, &mut |_| {}).unwrap();
        }
        assert_eq!(printer.out, "aß".as_bytes());
    }

    #[test]
    fn a_long_line_is_split_between_characters() {
        let long = "x".repeat(LINE_BYTES_MAX);
        let line = format!("{long}ß\n");
        for is_terminal in [false, true] {
            let style = OutputStyle {
                is_terminal,
                ..OutputStyle::default()
            };
            let mut printer = OutputPrinter::new(Vec::new(), style);
            for bytes in line.as_bytes().chunks(LINE_BYTES_MAX + 1) {
                printer
                    .append_and_print("a", LogStream::Stdout, None, |partial| {
                        partial.line.extend_from_slice(bytes)
                    })
                    .unwrap();
            }
            assert_eq!(printer.out, format!("a | {long}\na + ß\n").as_bytes());
        }
    }
}
