//! Positions in a text: byte spans for the parser, lines and columns for messages.

use std::cell::{Cell, OnceCell};
use std::ops::Range;

/// A range of bytes in one source. Pipeline files are much smaller than 4 GiB.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SourceSpan {
    pub(crate) start: u32,
    pub(crate) end: u32,
}

impl SourceSpan {
    pub fn new(range: Range<usize>) -> Self {
        let clamp = |offset| u32::try_from(offset).unwrap_or(u32::MAX);
        SourceSpan {
            start: clamp(range.start),
            end: clamp(range.end),
        }
    }
}

/// A location in a file. Line and column are 1-based; columns count characters.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SourceLocation {
    pub file: String,
    pub line: usize,
    pub column: usize,
}

/// A value with its position in the source.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Spanned<T> {
    pub(crate) value: T,
    pub(crate) span: SourceSpan,
}

/// A named text with a lazily built line index.
#[derive(Debug, Default)]
pub struct Source<'a> {
    name: &'a str,
    pub(crate) text: &'a str,
    line_starts: OnceCell<Vec<u32>>,
    /// The offset and the column, from 0, of the last lookup. A file can be a single line of 64 MiB,
    /// in which counting every column from the start of the line would be too slow.
    last_lookup: Cell<(usize, usize)>,
}

impl<'a> Source<'a> {
    pub fn new(name: &'a str, text: &'a str) -> Self {
        Source {
            name,
            text,
            ..Source::default()
        }
    }

    /// Converts an offset to line and column, both from 1; columns count characters.
    pub fn line_and_column(&self, offset: u32) -> (usize, usize) {
        let line = self.line_of(offset);
        let start = self.line_range(line).start;
        let offset = offset as usize;
        let (last_offset, last_column) = self.last_lookup.get();
        // Continue from the last lookup if it was earlier on this line, instead of counting again.
        let (from, from_column) = if (start..=offset).contains(&last_offset) {
            (last_offset, last_column)
        } else {
            (start, 0)
        };

        let between = self.text.get(from..offset).unwrap_or_default();
        let column = from_column + between.chars().count();
        self.last_lookup.set((offset, column));
        (line, column + 1)
    }

    pub fn location_of(&self, span: SourceSpan) -> SourceLocation {
        let (line, column) = self.line_and_column(span.start);
        SourceLocation {
            file: self.name.to_owned(),
            line,
            column,
        }
    }

    pub fn line_of(&self, offset: u32) -> usize {
        self.line_starts().partition_point(|start| *start <= offset)
    }

    /// The byte range of a line (from 1) without its line break.
    pub fn line_range(&self, line: usize) -> Range<usize> {
        let starts = self.line_starts();
        let start = starts
            .get(line.saturating_sub(1))
            .map_or(self.text.len(), |at| *at as usize);
        let end = starts.get(line).map_or(self.text.len(), |at| *at as usize);
        let line = self.text.get(start..end).unwrap_or_default();
        start..start + line.trim_end_matches(['\n', '\r']).len()
    }

    fn line_starts(&self) -> &[u32] {
        self.line_starts.get_or_init(|| {
            let ends = self
                .text
                .bytes()
                .enumerate()
                .filter(|(_, byte)| *byte == b'\n');
            std::iter::once(0)
                .chain(ends.map(|(at, _)| at as u32 + 1))
                .collect()
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines_and_columns_count_from_one_in_characters() {
        let source = Source::new("f", "ä: b\r\nc: d\n");
        assert_eq!(source.line_and_column(0), (1, 1));
        assert_eq!(source.line_and_column(4), (1, 4));
        assert_eq!(source.line_and_column(2), (1, 2));
        assert_eq!(source.line_and_column(3), (1, 3));
        assert_eq!(source.line_and_column(7), (2, 1));
        assert_eq!(source.line_and_column(12), (3, 1));
        assert_eq!(&source.text[source.line_range(1)], "ä: b");
        assert_eq!(&source.text[source.line_range(2)], "c: d");
        assert_eq!(source.line_range(99), 12..12);
    }
}
