//! Reduces output that redraws itself, such as a progress bar, to its final state.
//!
//! For example, of `10%\r50%\r100%` only `100%` remains. The filter is a minimal terminal emulator:
//! plain text passes straight through until a carriage return, and from then on lines are held back
//! for as long as the program may still overwrite them.

use std::mem::take;

const ESCAPE: u8 = 0x1b;
/// An escape sequence ends after this length, whatever follows.
const SEQUENCE_BYTES_MAX: usize = 32;
/// Beyond these limits, rows are final.
const ROWS_MAX: usize = 16;
const ROW_BYTES_MAX: usize = 16 << 10;

/// Filters one stream. Text after `\r` replaces its line, and cursor-up returns to an earlier line
/// that was redrawn, as in the nested bars of tqdm. All other output passes unchanged.
#[derive(Debug, Default)]
pub struct RedrawFilter {
    /// The lines that may still change; empty while plain text is passing.
    rows: Vec<Row>,
    /// The index of the current row. It is valid whenever there are rows, and 0 otherwise.
    cursor: usize,
    /// Whether the next text replaces the row, because it follows `\r`.
    follows_carriage_return: bool,
    /// Whether the row has been drawn since the cursor entered it.
    has_drawn_current_row: bool,
    /// How many bytes of the current line have already been passed on as plain text.
    plain_bytes: usize,
    /// An incomplete escape sequence.
    sequence: Vec<u8>,
}

#[derive(Debug, Default)]
struct Row {
    text: Vec<u8>,
    /// Whether the row was ever overwritten or erased after a `\r`, which makes it a bar.
    is_redrawn: bool,
}

impl RedrawFilter {
    /// Appends the text that is final to `out`. If `out` still ends with the unfinished line of an
    /// earlier call, that line can be replaced.
    pub fn push(&mut self, mut bytes: &[u8], out: &mut Vec<u8>) {
        while let Some((&byte, rest)) = bytes.split_first() {
            if self.rows.is_empty() && byte != b'\r' {
                let end = bytes
                    .iter()
                    .position(|byte| *byte == b'\r')
                    .unwrap_or(bytes.len());
                self.pass(&bytes[..end], out);
                bytes = &bytes[end..];
                continue;
            }

            bytes = rest;
            match byte {
                b'\r' => self.carriage_return(out),
                b'\n' => self.line_feed(out),
                _ if byte == ESCAPE || !self.sequence.is_empty() => self.escape(byte, out),
                _ => self.draw(byte, out),
            }
        }
    }

    /// Makes all rows final, because the stream has ended or plain text follows.
    pub fn finish(&mut self, out: &mut Vec<u8>) {
        // The empty row that the last line feed has opened must not become a blank line.
        if self
            .rows
            .last()
            .is_some_and(|row| !row.is_redrawn && row.text.is_empty())
        {
            self.rows.pop();
        }
        self.release(self.rows.len(), out);
        self.sequence.clear();
        self.follows_carriage_return = false;
        self.has_drawn_current_row = false;
    }

    /// Makes finished bars final, because the program has gone on to other output.
    pub fn settle(&mut self, out: &mut Vec<u8>) {
        // A finished bar ends with a line feed, which leaves the cursor on a new row below it.
        let is_below_other_rows = self.cursor > 0 && self.cursor + 1 == self.rows.len();
        if is_below_other_rows && !self.has_drawn_current_row {
            self.finish(out);
        }
    }

    /// The current state of the lines that may still change.
    pub fn live_rows(&self) -> impl Iterator<Item = &[u8]> {
        self.rows
            .iter()
            .map(|row| row.text.trim_ascii_end())
            .filter(|text| !text.is_empty())
    }

    fn pass(&mut self, text: &[u8], out: &mut Vec<u8>) {
        out.extend_from_slice(text);
        self.plain_bytes = match text.iter().rposition(|byte| *byte == b'\n') {
            Some(end) => text.len() - end - 1,
            None => self.plain_bytes + text.len(),
        };
    }

    fn carriage_return(&mut self, out: &mut Vec<u8>) {
        if self.rows.is_empty() {
            // The current line was passed on as plain text, but may now be overwritten. Take back
            // as much of it as is still in `out`.
            let held = self.plain_bytes.min(out.len());
            self.plain_bytes -= held;
            self.rows.push(Row {
                text: out.split_off(out.len() - held),
                is_redrawn: false,
            });
        }
        self.follows_carriage_return = true;
        self.sequence.clear();
    }

    fn line_feed(&mut self, out: &mut Vec<u8>) {
        self.follows_carriage_return = false;
        self.has_drawn_current_row = false;
        self.sequence.clear();
        if let [
            Row {
                text,
                is_redrawn: false,
            },
        ] = &mut self.rows[..]
        {
            // Nothing was redrawn: the `\r` was part of a Windows line ending, which passes as is.
            let line = [take(text), b"\r\n".to_vec()].concat();
            self.rows.clear();
            return self.pass(&line, out);
        }

        self.cursor += 1;
        if self.cursor == self.rows.len() {
            self.rows.push(Row::default());
        }
        self.release(self.rows.len().saturating_sub(ROWS_MAX), out);
    }

    fn escape(&mut self, byte: u8, out: &mut Vec<u8>) {
        self.sequence.push(byte);
        let is_complete = match self.sequence[..] {
            [ESCAPE] | [ESCAPE, b'['] => false,
            // An ANSI control sequence ends with a byte from `@` to `~`.
            [ESCAPE, b'[', ..] => (0x40..=0x7e).contains(&byte),
            _ => true,
        };

        if !is_complete && self.sequence.len() < SEQUENCE_BYTES_MAX {
            return;
        }
        let sequence = take(&mut self.sequence);
        match &sequence[..] {
            // Cursor up.
            [ESCAPE, b'[', count @ .., b'A'] => {
                let count = std::str::from_utf8(count)
                    .ok()
                    .and_then(|text| text.parse().ok());
                self.cursor = self.cursor.saturating_sub(count.unwrap_or(1));
                self.has_drawn_current_row = false;
            }
            // Erase in line.
            [ESCAPE, b'[', .., b'K'] if self.follows_carriage_return => self.clear_row(out),
            // Drop the colours of a bar, because a redraw may remove the sequence that resets them.
            _ if self.follows_carriage_return || self.has_drawn_current_row => {}
            _ => {
                self.finish(out);
                self.pass(&sequence, out);
            }
        }
    }

    fn draw(&mut self, byte: u8, out: &mut Vec<u8>) {
        if self.follows_carriage_return {
            self.clear_row(out);
        } else if !self.has_drawn_current_row || self.rows[self.cursor].text.len() >= ROW_BYTES_MAX
        {
            // This is not a bar: the line has not started with `\r`, or is too long for one.
            self.finish(out);
            return self.pass(&[byte], out);
        }
        self.rows[self.cursor].text.push(byte);
    }

    fn clear_row(&mut self, out: &mut Vec<u8>) {
        // A nested bar moves the cursor back up to its parent after each update. If a row is drawn
        // twice while the cursor stays in it, it is not nested, so the rows above it are final.
        if self.has_drawn_current_row {
            self.release(self.cursor, out);
        }
        // The caller has already taken the start of this line from `out`. That text can no longer
        // be replaced, so the bar gets a new line.
        if self.plain_bytes > 0 {
            self.pass(b"\n", out);
        }

        self.rows[self.cursor] = Row {
            text: Vec::new(),
            is_redrawn: true,
        };
        self.follows_carriage_return = false;
        self.has_drawn_current_row = true;
    }

    /// Makes the first rows final. A bar that has erased itself leaves no line.
    fn release(&mut self, count: usize, out: &mut Vec<u8>) {
        for row in self.rows.drain(..count) {
            let text = row.text.trim_ascii_end();
            if !row.is_redrawn || !text.is_empty() {
                out.extend_from_slice(text);
                out.push(b'\n');
                self.plain_bytes = 0;
            }
        }
        self.cursor = self.cursor.saturating_sub(count);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The result must not depend on how the stream is split.
    #[track_caller]
    fn check(written: &str, expected: &str) {
        for size in 1..=written.len() {
            let mut filter = RedrawFilter::default();
            let mut out = Vec::new();
            for chunk in written.as_bytes().chunks(size) {
                filter.push(chunk, &mut out);
            }
            filter.finish(&mut out);
            assert_eq!(
                String::from_utf8(out).unwrap(),
                expected,
                "in chunks of {size}"
            );
        }
    }

    #[test]
    fn plain_text_is_unchanged() {
        for text in [
            "one\n\ntwo",
            "one \r\n\r\ntwo\r\n",
            "\x1b[31mred\x1b[K\x1b[A\n",
        ] {
            check(text, text);
        }
    }

    #[test]
    fn a_redrawn_line_has_its_last_state() {
        check("start\n\r 0%\r 50%\r100%\nend\n", "start\n100%\nend\n");
        check("1/3\r2/3\r3/3\r", "3/3\n");
        check("1/3\r2/3\r3/3\r\n\nend", "3/3\n\nend");
        check(
            "\r\x1b[2K\x1b[32m1\x1b[0m\r\x1b[2K\x1b[32m2\x1b[0m\n",
            "2\n",
        );
        check("\ra 0%\ra 100%\n\rb 0%\rb 100%\n", "a 100%\nb 100%\n");
    }

    #[test]
    fn an_erased_bar_makes_room_for_a_message() {
        check("\r50%\r   \rsaved\n\r50%\r100%\n", "saved\n100%\n");
        check("\r50%\r   \r", "");
    }

    #[test]
    fn nested_bars_have_one_line_each() {
        let inner = |text: &str| format!("\n\r{text}\x1b[A");
        let frames = format!(
            "\router 0{}{}\router 1{}",
            inner("0"),
            inner("1"),
            inner("inner 1")
        );
        check(
            &format!("{frames}Traceback\n"),
            "outer 1\ninner 1\nTraceback\n",
        );
        check(
            &format!("{frames}{}\router 2\n", inner("       ")),
            "outer 2\n",
        );
    }

    #[test]
    fn a_finished_bar_is_final_once_the_next_one_moves() {
        let mut filter = RedrawFilter::default();
        let mut out = Vec::new();
        filter.push(b"\ra 100%\n\rb 0%", &mut out);
        assert_eq!(
            Vec::from_iter(filter.live_rows()),
            [&b"a 100%"[..], b"b 0%"]
        );
        filter.push(b"\rb 1%", &mut out);
        assert_eq!(
            (&out[..], filter.live_rows().count()),
            (&b"a 100%\n"[..], 1)
        );
    }
}
