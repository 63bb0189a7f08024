//! Source maps for generated pipelines: diagnostics point to the program instead of its output.

use std::path::Path;

use crate::file::read_file;
use crate::source::{Source, SourceSpan};

/// The key with which a program marks its output: `x-written-at: report.py:12`.
pub(crate) const KEY: &str = "x-written-at";

/// The origins in one text, innermost first.
#[derive(Debug, Default)]
pub(crate) struct Origins(Vec<(SourceSpan, Origin)>);

/// A line of a program.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Origin {
    pub file: String,
    pub line: usize,
}

impl Origins {
    /// Records the origin of a mapping. A value without a line number is a user's annotation.
    pub fn add(&mut self, mapping: SourceSpan, mark: &str) {
        let named = mark.rsplit_once(':').and_then(|(file, line)| {
            Some(Origin {
                file: file.to_owned(),
                line: line.parse().ok()?,
            })
        });
        self.0.extend(named.map(|origin| (mapping, origin)));
    }

    /// Finds the line that generated the text at `span`: in a mapping, or in the key before it,
    /// such as the name of a step.
    pub fn find(&self, source: &Source<'_>, span: SourceSpan) -> Option<&Origin> {
        let is_key_of = |mapping: &SourceSpan| {
            let between = source.text.get(span.end as usize..mapping.start as usize);
            between.is_some_and(|text| {
                text.chars()
                    .all(|c| c.is_whitespace() || "\"':".contains(c))
            })
        };
        let contains = |(mapping, _): &&(SourceSpan, Origin)| {
            (mapping.start..mapping.end).contains(&span.start) || is_key_of(mapping)
        };
        self.0.iter().find(contains).map(|(_, origin)| origin)
    }
}

impl Origin {
    /// The text of the program up to this line; empty lines if it cannot be read.
    pub fn text(&self) -> String {
        read_file(Path::new(&self.file)).unwrap_or_default()
    }
}
