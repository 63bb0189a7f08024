//! Source maps for generated pipelines: diagnostics point to the program instead of its output.

use std::path::Path;

use crate::file::read_file;
use crate::source::{Source, SourceSpan};

/// The key with which a program marks its output: `x-written-at: report.py:12`.
pub(crate) const KEY: &str = "x-written-at";

/// The marked mappings of one text, with their origins. The parser adds a mapping when it reaches
/// its end, so the first entry that contains a position is the innermost one.
#[derive(Debug, Default)]
pub(crate) struct Origins(Vec<(SourceSpan, Origin)>);

/// A line of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub(crate) file: String,
    pub(crate) line: usize,
}

impl Origins {
    /// Records the origin of a mapping whose [`KEY`] has the value `mark`. Anything but `FILE:LINE`
    /// is ignored, because users are free to use keys that start with `x-`.
    pub fn add(&mut self, mapping: SourceSpan, mark: &str) {
        if let Some((file, number)) = mark.rsplit_once(':')
            && let Ok(line) = number.parse()
        {
            let file = file.to_owned();
            self.0.push((mapping, Origin { file, line }));
        }
    }

    /// Finds the line that generated the text at `span`: in a mapping, or in the key before it,
    /// such as the name of a step.
    pub fn find(&self, source: &Source<'_>, span: SourceSpan) -> Option<&Origin> {
        for (mapping, origin) in &self.0 {
            let is_inside = (mapping.start..mapping.end).contains(&span.start);
            if is_inside || is_key_of(source, span, *mapping) {
                return Some(origin);
            }
        }
        None
    }
}

/// Whether only a colon, quotes and whitespace separate `span` from the mapping after it.
fn is_key_of(source: &Source<'_>, span: SourceSpan, mapping: SourceSpan) -> bool {
    let Some(between) = source.text.get(span.end as usize..mapping.start as usize) else {
        return false;
    };
    between
        .chars()
        .all(|c| c.is_whitespace() || "\"':".contains(c))
}

impl Origin {
    /// The text of the program; empty if it cannot be read.
    pub fn text(&self) -> String {
        read_file(Path::new(&self.file)).unwrap_or_default()
    }
}
