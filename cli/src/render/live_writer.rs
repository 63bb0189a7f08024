//! Lines that are redrawn in place, below the output that is final.
//!
//! These "live" lines are the progress bars of steps, such as those of tqdm. Final text scrolls as
//! usual, while the live lines are erased before each write and drawn again afterwards.

use std::io::{self, Write};

use super::text::{truncate, width};
use super::{Screen, progress};

/// A caller sets this variable to `1` if it is not a terminal but understands `\r`.
const REDRAW_VARIABLE: &str = "DAGMAR_REDRAW";
/// `\r` can redraw only one line, so up to this many live lines are joined into one.
const JOINED_LINES_MAX: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RedrawMode {
    Never,
    Terminal(Screen),
    /// Only `\r` is understood, as in Jupyter.
    CarriageReturn,
}

impl RedrawMode {
    pub fn of(screen: Screen) -> Self {
        if screen.is_live {
            RedrawMode::Terminal(screen)
        } else if std::env::var_os(REDRAW_VARIABLE).is_some_and(|value| value == "1") {
            RedrawMode::CarriageReturn
        } else {
            RedrawMode::Never
        }
    }
}

/// The first lines that fit into a third of a screen, without wrapping.
pub fn fitted(lines: impl IntoIterator<Item = String>, screen: &Screen) -> Vec<String> {
    lines
        .into_iter()
        .take(screen.height.div_ceil(3))
        .map(|line| truncate(&line, screen.width - 1))
        .collect()
}

/// A writer that erases the live lines before anything else is written or flushed.
pub struct LiveWriter<W> {
    out: W,
    mode: RedrawMode,
    drawn: Vec<String>,
    /// Whether the output ends in an unfinished line. Nothing is drawn then, because erasing the
    /// live lines would also remove the unfinished one.
    is_within_line: bool,
}

impl<W: Write> LiveWriter<W> {
    pub fn new(out: W, mode: RedrawMode) -> Self {
        LiveWriter {
            out,
            mode,
            drawn: Vec::new(),
            is_within_line: false,
        }
    }

    /// Replaces the live lines, and shows everything that has been written.
    pub fn draw(&mut self, lines: Vec<String>) -> io::Result<()> {
        self.erase()?;
        match self.mode {
            RedrawMode::Terminal(screen) if !self.is_within_line => {
                self.drawn = fitted(lines, &screen);
                for line in &self.drawn {
                    writeln!(self.out, "{line}")?;
                }
            }
            RedrawMode::CarriageReturn if !self.is_within_line && !lines.is_empty() => {
                let line = lines[..lines.len().min(JOINED_LINES_MAX)].join("  ");
                self.out.write_all(line.as_bytes())?;
                self.drawn = vec![line];
            }
            _ => {}
        }
        self.out.flush()
    }

    fn erase(&mut self) -> io::Result<()> {
        let drawn = std::mem::take(&mut self.drawn);
        let Some(first_line) = drawn.first() else {
            return Ok(());
        };
        match self.mode {
            RedrawMode::Never => Ok(()),
            RedrawMode::Terminal(screen) => self
                .out
                .write_all(progress::erase(&drawn, &screen).as_bytes()),
            // This mode draws a single line, which is overwritten with spaces.
            RedrawMode::CarriageReturn => write!(self.out, "\r{}\r", " ".repeat(width(first_line))),
        }
    }
}

impl<W: Write> Write for LiveWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.erase()?;
        self.out.write_all(bytes)?;
        self.is_within_line = bytes
            .last()
            .map_or(self.is_within_line, |byte| *byte != b'\n');
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.draw(Vec::new())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(mode: RedrawMode) -> String {
        let mut writer = LiveWriter::new(Vec::new(), mode);
        for lines in [&["1%"][..], &["2%", "x"]] {
            writer
                .draw(lines.iter().map(|line| (*line).to_owned()).collect())
                .unwrap();
        }
        writer.write_all(b"done\nhalf").unwrap();
        writer.draw(vec!["3%".to_owned()]).unwrap();
        String::from_utf8(writer.out).unwrap()
    }

    #[test]
    fn live_lines_are_replaced_where_the_reader_supports_it() {
        assert_eq!(written(RedrawMode::Never), "done\nhalf");
        assert_eq!(
            written(RedrawMode::CarriageReturn),
            "1%\r  \r2%  x\r     \rdone\nhalf"
        );
        let expected = "1%\n\r\x1b[1A\x1b[J2%\nx\n\r\x1b[2A\x1b[Jdone\nhalf";
        let redrawn = written(RedrawMode::Terminal(Screen::plain()));
        assert_eq!(crate::terminal::shown(&redrawn), expected);
    }
}
