//! Rendering of diagnostics in the style of a compiler, 80 columns wide, with or without colour.

use annotate_snippets::renderer::DecorStyle;
use annotate_snippets::{AnnotationKind, Group, Level, Origin, Renderer, Snippet};
use dagmar_types::error::escape_invisible;
use dagmar_types::formatting::format_count;

use super::{Diagnostic, Diagnostics, Severity};

/// The maximum number of diagnostics shown; the last line counts the rest.
const SHOWN_MAX: usize = 50;
const WIDTH: usize = 80;

impl Diagnostics {
    /// Renders all diagnostics and a last line that counts them; empty if there are none.
    pub fn render(&self, with_colour: bool) -> String {
        let renderer = if with_colour {
            Renderer::styled()
        } else {
            Renderer::plain()
        };

        let renderer = renderer.decor_style(DecorStyle::Ascii).term_width(WIDTH);
        let mut out = String::new();
        for diagnostic in self.iter().take(SHOWN_MAX) {
            // The renderer prints the prefix itself. Only its width matters here.
            let head = match diagnostic.severity {
                Severity::Error => "error[E0000]: ",
                Severity::Warning => "warning[E0000]: ",
            };
            let message = wrap(&diagnostic.message, head.len());
            let help = diagnostic
                .help
                .as_ref()
                .map(|help| wrap(help, "    = help: ".len()));
            let group = diagnostic.group(&message, help.as_deref());
            out.push_str(&renderer.render(&[group]));
            out.push_str("\n\n");
        }

        if let Some(summary) = self.summary() {
            out.push_str(&summary);
            out.push('\n');
        }
        out
    }

    /// The summary line: `Found 3 errors.`
    pub fn summary(&self) -> Option<String> {
        let errors = self.count(Severity::Error);
        let warnings = self.count(Severity::Warning);
        let counts: Vec<_> = [(errors, "error"), (warnings, "warning")]
            .into_iter()
            .filter(|(count, _)| *count > 0)
            .map(|(count, noun)| format_count(count as u64, noun))
            .collect();
        if counts.is_empty() {
            return None;
        }

        let total = errors + warnings;
        let shown = if total > SHOWN_MAX {
            format!(" ({SHOWN_MAX} shown)")
        } else {
            String::new()
        };
        Some(format!("Found {}{shown}.", counts.join(" and ")))
    }
}

/// Wraps text at spaces. Words longer than a line are not broken. Each line leaves room for
/// `indent` columns, which the renderer fills.
fn wrap(text: &str, indent: usize) -> String {
    let mut out = String::new();
    let mut width = indent;
    for word in text.split(' ') {
        let length = word.chars().count();
        if width > indent && width + 1 + length > WIDTH {
            out.push('\n');
            width = indent;
        } else if !out.is_empty() {
            out.push(' ');
            width += 1;
        }
        out.push_str(word);
        width += length;
    }
    out
}

impl Diagnostic {
    fn group<'d>(&'d self, message: &'d str, help: Option<&'d str>) -> Group<'d> {
        let level = match self.severity {
            Severity::Error => Level::ERROR,
            Severity::Warning => Level::WARNING,
        };
        let title = level.primary_title(message).id(self.code.as_str());
        let mut group = Group::with_title(title);
        if let Some(location) = &self.location {
            for excerpt in &self.excerpts {
                let mut snippet = Snippet::source(excerpt.text.as_str())
                    .line_start(excerpt.first_line)
                    .path(escape_invisible(&location.file));
                for mark in &excerpt.marks {
                    let kind = if mark.label.is_none() {
                        AnnotationKind::Primary
                    } else {
                        AnnotationKind::Context
                    };
                    let annotation = kind.span(mark.range.clone()).label(mark.label.as_deref());
                    snippet = snippet.annotation(annotation);
                }
                group = group.element(snippet);
            }
            if self.excerpts.is_empty() {
                let origin = Origin::path(escape_invisible(&location.file)).line(location.line);
                group = group.element(origin.char_column(location.column));
            }
        }

        match help {
            Some(help) => group.element(Level::HELP.message(help)),
            None => group,
        }
    }
}
