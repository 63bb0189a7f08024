//! Diagnostics: errors and warnings about a text, each with a code, a location and help.
//!
//! Every stage of the compiler adds to a `Report` and carries on, so the user sees all errors at
//! once. Because the report is passed everywhere, it also holds the context of the compilation,
//! such as the configuration. `Report::finish` turns it into the public [`Diagnostics`].

mod code;
mod render;
pub(crate) mod source_map;

use std::collections::HashSet;
use std::sync::Arc;

use dagmar_types::collections::SortedMap;

pub use code::DiagnosticCode;
pub(crate) use dagmar_types::error::sanitize;
use dagmar_types::graph::{CacheDefaults, LocalCapacity, PassedVariables, ValueDefaults};
use dagmar_types::ids::Digest;
use dagmar_types::limits::PIPELINE_STEPS_MAX;
use source_map::Origins;

use crate::configuration::Configuration;
use crate::nested_pipelines::FileStack;
use crate::source::{Source, SourceLocation, SourceSpan, Spanned};
use crate::spec::magnus_requests::{ImplicitRequests, ScanInputs};

/// The maximum number of diagnostics for one text; further ones are only counted.
pub const DIAGNOSTICS_MAX: usize = 1_000;
/// Lines longer than this are not shown, only their number.
const EXCERPT_LINE_BYTES_MAX: usize = 4 << 10;
/// Marks that are more lines apart than this are shown in separate excerpts.
const EXCERPT_LINES_MAX: usize = 8;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Severity {
    Error,
    Warning,
}

/// An error or warning. Owns a copy of the lines it shows, so it can outlive the text.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Diagnostic {
    pub severity: Severity,
    pub code: DiagnosticCode,
    /// One sentence that names the error.
    pub message: String,
    /// The location in the text; None for a command-line argument, for example.
    pub location: Option<SourceLocation>,
    /// A suggested fix.
    pub help: Option<String>,
    excerpts: Vec<Excerpt>,
}

/// Some lines of the text with marks.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Excerpt {
    first_line: usize,
    text: String,
    marks: Vec<Mark>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
struct Mark {
    range: std::ops::Range<usize>,
    /// None for the primary mark.
    label: Option<String>,
}

/// All diagnostics: errors first, then warnings, each in the order of the text.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Diagnostics {
    items: Vec<Diagnostic>,
    /// The number of diagnostics beyond [`DIAGNOSTICS_MAX`], indexed by [`Severity`].
    omitted: [usize; 2],
}

impl Diagnostics {
    pub fn iter(&self) -> std::slice::Iter<'_, Diagnostic> {
        self.items.iter()
    }

    pub fn is_empty(&self) -> bool {
        self.items.is_empty()
    }

    pub fn has_errors(&self) -> bool {
        self.count(Severity::Error) > 0
    }

    /// Counts the diagnostics, including those that were not kept.
    pub fn count(&self, severity: Severity) -> usize {
        let retained = self
            .iter()
            .filter(|diagnostic| diagnostic.severity == severity)
            .count();
        retained + self.omitted[severity as usize]
    }

    /// An error about a file as a whole.
    pub fn file_error(code: DiagnosticCode, message: String, help: Option<String>) -> Self {
        let mut report = Report::new("", "");
        report.error(code, None, message).help_if(help);
        report.finish()
    }

    /// Combines two lists.
    #[must_use]
    pub fn merge(mut self, other: Diagnostics) -> Diagnostics {
        self.items.extend(other.items);
        for (mine, theirs) in self.omitted.iter_mut().zip(other.omitted) {
            *mine += theirs;
        }
        // The sort is stable, so the diagnostics of each file keep their order.
        self.items.sort_by_key(|diagnostic| diagnostic.severity);
        self
    }
}

impl<'a> IntoIterator for &'a Diagnostics {
    type Item = &'a Diagnostic;
    type IntoIter = std::slice::Iter<'a, Diagnostic>;

    fn into_iter(self) -> Self::IntoIter {
        self.iter()
    }
}

/// A diagnostic whose spans are not yet resolved to lines and columns.
#[derive(Debug)]
struct PendingDiagnostic {
    severity: Severity,
    code: DiagnosticCode,
    message: String,
    span: Option<SourceSpan>,
    notes: Vec<LabeledSpan>,
    help: Option<String>,
}

/// Adds details to a diagnostic, and emits it when it is dropped.
pub(crate) struct DiagnosticBuilder<'r, 'a> {
    report: &'r mut Report<'a>,
    pending: PendingDiagnostic,
}

impl DiagnosticBuilder<'_, '_> {
    /// Adds a labelled secondary span.
    pub fn note(&mut self, span: SourceSpan, label: impl Into<String>) -> &mut Self {
        self.pending.notes.push((span, Some(label.into())));
        self
    }

    pub fn help(&mut self, help: impl Into<String>) -> &mut Self {
        self.help_if(Some(help.into()))
    }

    pub fn help_if(&mut self, help: Option<String>) -> &mut Self {
        self.pending.help = help;
        self
    }
}

impl Drop for DiagnosticBuilder<'_, '_> {
    fn drop(&mut self) {
        self.report.emit(&self.pending);
    }
}

/// Collects the diagnostics of one text.
#[derive(Debug, Default)]
pub(crate) struct Report<'a> {
    pub(crate) source: Source<'a>,
    /// The resources of the worker that will run the pipeline, if there is only one.
    pub(crate) capacity: Option<LocalCapacity>,
    /// The stack of files being compiled; None if nested files are not allowed.
    pub(crate) files: Option<FileStack>,
    /// The text is a dynamic section.
    pub(crate) is_dynamic: bool,
    /// An unknown key was probably meant to connect steps, so warnings about their order would be
    /// wrong.
    pub(crate) lacks_edges: bool,
    /// The configuration of the run.
    pub(crate) configuration: Arc<Configuration>,
    /// What the file inherits from the pipeline that includes it, or from `--trace`.
    pub(crate) cache_defaults: CacheDefaults,
    /// What a generated section inherits.
    pub(crate) value_defaults: ValueDefaults,
    /// The `pass_env` that a generated section inherits, with its values.
    pub(crate) inherited_variables: Option<PassedVariables>,
    /// Where `pass_env` first lists each name.
    pub(crate) passed_names: SortedMap<String, SourceSpan>,
    /// The file with the packages of the tasks that select no Python.
    pub(crate) packages_file: Option<String>,
    /// How many more steps the pipeline may have, including those of nested files.
    pub(crate) step_budget: usize,
    /// The lines of the program that generated the text.
    pub(crate) origins: Origins,
    /// Diagnostics that are already resolved, such as those of nested files.
    pub(crate) nested: Diagnostics,
    /// The nested files that were read, with the digest of each.
    pub(crate) nested_files: SortedMap<String, Digest>,
    /// The secrets and files that Python modules request, cached because steps share modules.
    pub(crate) implicit_requests: SortedMap<ScanInputs, ImplicitRequests>,
    /// Each diagnostic with its offset in the text, by which `finish` sorts them.
    diagnostics: Vec<(u32, Diagnostic)>,
    /// The number of diagnostics beyond [`DIAGNOSTICS_MAX`], indexed by [`Severity`].
    omitted: [usize; 2],
    /// Diagnostics reported so far. The content of an anchor is read again for each alias, but its
    /// errors are reported once.
    seen: HashSet<(DiagnosticCode, Option<SourceSpan>, String)>,
}

impl<'a> Report<'a> {
    pub fn new(name: &'a str, text: &'a str) -> Self {
        Report {
            source: Source::new(name, text),
            step_budget: PIPELINE_STEPS_MAX,
            ..Report::default()
        }
    }

    /// Reports an error. The span is None if the error is not in the source text.
    pub fn error(
        &mut self,
        code: DiagnosticCode,
        span: impl Into<Option<SourceSpan>>,
        message: impl Into<String>,
    ) -> DiagnosticBuilder<'_, 'a> {
        let pending = PendingDiagnostic {
            severity: Severity::Error,
            code,
            message: message.into(),
            span: span.into(),
            notes: Vec::new(),
            help: None,
        };
        DiagnosticBuilder {
            report: self,
            pending,
        }
    }

    pub fn warning(
        &mut self,
        code: DiagnosticCode,
        span: impl Into<Option<SourceSpan>>,
        message: impl Into<String>,
    ) -> DiagnosticBuilder<'_, 'a> {
        let mut builder = self.error(code, span, message);
        builder.pending.severity = Severity::Warning;
        builder
    }

    /// Reports a text that is not a valid `what`, such as an `image name`.
    pub fn invalid(&mut self, code: DiagnosticCode, what: &str, text: Spanned<&str>, help: &str) {
        let message = format!("invalid {what} `{}`", sanitize(text.value));
        self.error(code, text.span, message).help(help);
    }

    fn emit(&mut self, pending: &PendingDiagnostic) {
        if self.lacks_edges && pending.code.is_about_order() {
            return;
        }
        if self.is_full() {
            self.omitted[pending.severity as usize] += 1;
            return;
        }

        let identity = (pending.code, pending.span, pending.message.clone());
        if !self.seen.insert(identity) {
            return;
        }

        let mut marks = Vec::from_iter(pending.span.map(|span| (span, None)));
        marks.extend_from_slice(&pending.notes);
        let (location, excerpts) = self.locate(pending.span, marks);
        let diagnostic = Diagnostic {
            severity: pending.severity,
            code: pending.code,
            message: pending.message.clone(),
            location,
            help: pending.help.clone(),
            excerpts,
        };
        self.diagnostics
            .push((pending.span.map_or(0, |span| span.start), diagnostic));
    }

    /// The location of a span, mapped to the generating program if there is one.
    pub fn location_of(&self, span: SourceSpan) -> SourceLocation {
        let (location, _) = self.locate(Some(span), Vec::new());
        location.unwrap_or_else(|| self.source.location_of(span))
    }

    /// Resolves location and excerpts, mapped to the generating program if there is one.
    fn locate(
        &self,
        span: Option<SourceSpan>,
        marks: Vec<LabeledSpan>,
    ) -> (Option<SourceLocation>, Vec<Excerpt>) {
        let Some(origin) = span.and_then(|span| self.origins.find(&self.source, span)) else {
            let location = span.map(|span| self.source.location_of(span));
            return (location, excerpts(&self.source, marks));
        };

        // Without a file stack, the text may be untrusted input to a coordinator, which must not
        // open the files that it names.
        let text = if self.files.is_some() {
            origin.text()
        } else {
            String::new()
        };

        let program = Source::new(&origin.file, &text);
        let line = program.line_range(origin.line);
        let indent = text[line.clone()].len() - text[line.clone()].trim_start().len();
        let statement = SourceSpan::new(line.start + indent..line.end);
        let location = SourceLocation {
            file: origin.file.clone(),
            line: origin.line,
            column: indent + 1,
        };
        (Some(location), excerpts(&program, vec![(statement, None)]))
    }

    /// Charges steps to the budget; false if it is exhausted.
    pub fn charge_steps(&mut self, steps: usize) -> bool {
        let remaining = self.step_budget.checked_sub(steps);
        self.step_budget = remaining.unwrap_or(0);
        remaining.is_some()
    }

    /// True if no more diagnostics are kept, so that expensive suggestions can be skipped.
    pub fn is_full(&self) -> bool {
        self.diagnostics.len() >= DIAGNOSTICS_MAX
    }

    pub fn has_errors(&self) -> bool {
        self.omitted[Severity::Error as usize] > 0
            || self.nested.has_errors()
            || self
                .diagnostics
                .iter()
                .any(|(_, diagnostic)| diagnostic.severity == Severity::Error)
    }

    pub fn finish(mut self) -> Diagnostics {
        self.diagnostics
            .sort_by_key(|(offset, diagnostic)| (diagnostic.severity, *offset));
        let diagnostics = self
            .diagnostics
            .into_iter()
            .map(|(_, diagnostic)| diagnostic)
            .collect();
        Diagnostics {
            items: diagnostics,
            omitted: self.omitted,
        }
        .merge(self.nested)
    }
}

/// A span to mark, with its label. Only the primary span has none.
type LabeledSpan = (SourceSpan, Option<String>);

/// Copies the lines around the marks. Marks close to each other share an excerpt.
fn excerpts(source: &Source<'_>, marks: Vec<LabeledSpan>) -> Vec<Excerpt> {
    let mut all: Vec<Excerpt> = Vec::new();
    for (span, label) in marks {
        let line = source.line_of(span.start);
        if source.line_range(line).len() > EXCERPT_LINE_BYTES_MAX {
            continue;
        }

        if let Some(excerpt) = all.iter_mut().find(|excerpt| excerpt.is_near(line)) {
            excerpt.extend_to(source, line);
            excerpt.add_mark(source, span, label);
        } else {
            let mut excerpt = Excerpt::of_line(source, line);
            excerpt.add_mark(source, span, label);
            all.push(excerpt);
        }
    }
    all
}

impl Excerpt {
    fn of_line(source: &Source<'_>, line: usize) -> Self {
        Excerpt {
            first_line: line,
            text: source.text[source.line_range(line)].to_owned(),
            marks: Vec::new(),
        }
    }

    fn last_line(&self) -> usize {
        self.first_line + self.text.matches('\n').count()
    }

    fn is_near(&self, line: usize) -> bool {
        line + EXCERPT_LINES_MAX >= self.first_line && line <= self.last_line() + EXCERPT_LINES_MAX
    }

    fn extend_to(&mut self, source: &Source<'_>, line: usize) {
        let first_line = self.first_line.min(line);
        let start = source.line_range(first_line).start;
        let end = source.line_range(self.last_line().max(line)).end;

        // Marks are relative to the start of the excerpt, so they shift if it grows upwards.
        let shift = source.line_range(self.first_line).start - start;
        for mark in &mut self.marks {
            mark.range = mark.range.start + shift..mark.range.end + shift;
        }
        self.first_line = first_line;
        self.text = source.text[start..end].to_owned();
    }

    /// Marks a span that starts within the excerpt. Only its first line is marked, so that an error
    /// in a long mapping points at the start of the mapping.
    fn add_mark(&mut self, source: &Source<'_>, span: SourceSpan, label: Option<String>) {
        let line_end = source.line_range(source.line_of(span.start)).end;
        let start = (span.start as usize).min(line_end);
        let end = (span.end as usize).clamp(start, line_end);
        let excerpt_start = source.line_range(self.first_line).start;
        self.marks.push(Mark {
            range: start - excerpt_start..end - excerpt_start,
            label,
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codes_are_unique_and_in_order() {
        let numbers: Vec<_> = DiagnosticCode::ALL
            .iter()
            .map(|code| code.as_str())
            .collect();
        assert!(numbers.is_sorted_by(|a, b| a < b), "{numbers:?}");
    }

    #[test]
    fn diagnostics_beyond_the_limit_are_counted() {
        let mut report = Report::new("f", "a\n");
        for index in 0..DIAGNOSTICS_MAX + 5 {
            report.error(
                DiagnosticCode::Syntax,
                SourceSpan::default(),
                format!("no {index}"),
            );
        }
        let diagnostics = report.finish();
        assert_eq!(diagnostics.iter().count(), DIAGNOSTICS_MAX);
        assert_eq!(diagnostics.count(Severity::Error), DIAGNOSTICS_MAX + 5);
    }
}
