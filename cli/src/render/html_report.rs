//! A self-contained HTML report of a run: diagrams, parameters and output.
//!
//! `dagmar graph -o html` calls `begin`, then a function for each part, then `end`.

use std::io::{self, Write};

use dagmar_compiler::diagram::escape_xml;
use dagmar_run_log::display::{describe_references, format_time};
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{RunRecord, RunSummary};
use dagmar_types::formatting::{format_artifact, format_span_short};
use dagmar_types::ids::RunId;
use dagmar_types::parameter::is_hidden;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::Span;

/// Small enough to send the report by email.
pub const OUTPUT_BYTES_MAX: usize = 2 << 20;

const STYLE: &str = "
:root { color-scheme: light dark; }
body { font: 14px/1.5 system-ui, sans-serif; margin: 1.5rem; }
h2 { font-size: 1.1rem; margin: 1.5rem 0 .5rem; }
td, th { text-align: left; padding: .1rem 1.2rem .1rem 0; vertical-align: top; }
pre, code { font-family: ui-monospace, monospace; white-space: pre-wrap; overflow-wrap: anywhere; }
.wide { overflow: auto; }
";

/// Starts a report. `title` is text, not HTML.
pub fn begin(out: &mut impl Write, title: &str) -> io::Result<()> {
    let title = escape_xml(title);
    write!(
        out,
        "<!doctype html>\n<html lang=\"en\"><head><meta charset=\"utf-8\">\
         <meta name=\"viewport\" content=\"width=device-width, initial-scale=1\">\
         <title>{title}</title><style>{STYLE}</style></head><body><main>\n<h1>{title}</h1>\n"
    )
}

pub fn end(out: &mut impl Write) -> io::Result<()> {
    out.write_all(b"</main></body></html>\n")
}

/// Adds a diagram, which may be wider than the screen.
pub fn diagram(out: &mut impl Write, title: &str, svg: &str) -> io::Result<()> {
    write!(
        out,
        "<h2>{title}</h2>\n<div class=\"wide\" tabindex=\"0\">{svg}</div>\n"
    )
}

/// Adds the summary of a run and its parameters.
pub fn summary(out: &mut impl Write, run: &RunSummary, record: &RunRecord) -> io::Result<()> {
    let mut rows = vec![
        (
            "state".to_owned(),
            format!("{} {}", super::runs::mark_of(run).label, run.reason),
        ),
        ("pipeline".to_owned(), run.pipeline.clone()),
        ("tag".to_owned(), run.tag.clone()),
        ("started".to_owned(), format_time(run.submitted_at)),
    ];
    if let Some(ended) = run.ended_at {
        let duration = Span(u64::try_from(ended.0 - run.submitted_at.0).unwrap_or_default());
        rows.push(("duration".to_owned(), format_span_short(duration)));
    }

    let parameters = record
        .initial_parameters
        .iter()
        .filter(|(name, _)| !is_hidden(name));
    for (name, value) in parameters {
        let value = describe_references(value);
        rows.push((name.to_string(), value.raw_json().to_owned()));
    }
    for artifact in record.context.initial_artifacts() {
        rows.push(("artifact".to_owned(), format_artifact(&artifact)));
    }
    out.write_all(b"<table>\n")?;
    for (name, value) in rows.iter().filter(|(_, value)| !value.trim().is_empty()) {
        let name = escape_xml(name);
        let value = escape_xml(value);
        writeln!(out, "<tr><th>{name}</th><td><code>{value}</code></td></tr>")?;
    }
    out.write_all(b"</table>\n")
}

/// Adds the explanation of the run's state.
pub fn reasons(out: &mut impl Write, reasons: &[Explanation]) -> io::Result<()> {
    out.write_all(b"<h2>Explanation</h2>\n<ul>\n")?;
    for reason in reasons {
        let headline = match &*reason.path {
            "" => reason.message.clone(),
            path => format!("{}: {}", format_step_path(path), reason.message),
        };
        let mut lines = vec![escape_xml(&headline)];
        lines.extend(reason.details.iter().map(|line| escape_xml(line)));
        writeln!(out, "<li>{}</li>", lines.join("<br>"))?;
    }
    out.write_all(b"</ul>\n")
}

/// Refers to `dagmar logs` for the output that did not fit.
pub fn more_output(out: &mut impl Write, run: &RunId) -> io::Result<()> {
    let run = escape_xml(run.as_str());
    writeln!(
        out,
        "<p>Logs are truncated. For the full logs, run <code>dagmar logs {run}</code></p>"
    )
}

/// Removes ANSI escape sequences.
pub fn without_colors(bytes: &[u8]) -> Vec<u8> {
    let mut plain = Vec::with_capacity(bytes.len());
    let mut rest = bytes;
    while let [first, others @ ..] = rest {
        if let Some(after) = strip_escape_sequence(rest) {
            rest = after;
        } else {
            plain.push(*first);
            rest = others;
        }
    }
    plain
}

/// The bytes after a leading ANSI escape sequence; None if there is no such sequence.
fn strip_escape_sequence(bytes: &[u8]) -> Option<&[u8]> {
    let sequence = bytes.strip_prefix(b"\x1b[")?;
    // Skip the parameters, such as `1;31` in `ESC[1;31m`. A letter ends the sequence.
    let last = sequence
        .iter()
        .position(|byte| !(b' '..=b'?').contains(byte))?;
    sequence[last]
        .is_ascii_alphabetic()
        .then(|| &sequence[last + 1..])
}

/// Escapes what is written as HTML text.
pub struct HtmlText<W>(pub W);

impl<W: Write> Write for HtmlText<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        // Each byte to escape becomes a chunk of its own, and the text between is written in bulk.
        for part in bytes.chunk_by(|byte, next| !needs_escape(*byte) && !needs_escape(*next)) {
            match part {
                b"<" => self.0.write_all(b"&lt;")?,
                b"&" => self.0.write_all(b"&amp;")?,
                part => self.0.write_all(part)?,
            }
        }
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.0.flush()
    }
}

fn needs_escape(byte: u8) -> bool {
    matches!(byte, b'<' | b'&')
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn step_output_cannot_inject_html() {
        let mut text = HtmlText(Vec::new());
        text.write_all("a <b>&& é</b>".as_bytes()).unwrap();
        assert_eq!(
            String::from_utf8(text.0).unwrap(),
            "a &lt;b>&amp;&amp; é&lt;/b>"
        );
    }
}
