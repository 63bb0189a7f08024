//! `dagmar graph` and `dagmar timeline`: a pipeline or a run as a picture.

use std::io::{IsTerminal as _, Write};
use std::path::Path;

use dagmar_api::Entries;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{Graph, decode, encode};
use dagmar_common::record::follow::LogQuestion;
use dagmar_common::record::timeline::{Row, TimelineQuestion};
use dagmar_common::record::{NodeStatus, RunSummary};
use dagmar_diagram::{StepStates, SvgLinks, dot, draw, json, mermaid, timeline_svg};

use crate::arguments::{GraphArguments, GraphFormat, TimelineArguments, TimelineFormat};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::output::{OutputPrinter, OutputStyle};
use crate::render::report::{self, HtmlText};
use crate::render::tail::Tail;

use super::find::{Found, find, no_such_step};
use super::{Session, source, stdout};

/// Rows of one timeline. More have no place in a picture.
const ROWS_MAX: usize = 2_000;
/// Parts of a run that a timeline opens, and the steps that are read for that: each part costs a
/// reading of the whole run. Further parts stay closed.
const PARTS_MAX: u64 = 100;
const STEPS_READ_MAX: u64 = 500_000;
/// A part with more rows shows only the failed ones.
const INNER_ROWS_MAX: usize = 50;

pub fn graph(session: &Session, arguments: &GraphArguments) -> Done {
    let file = Path::new(&arguments.what);
    let mut out = stdout();
    if session.project.root().join(file).is_file() {
        let mut source = source::of(session, "graph", Some(file), &arguments.parameters)?;
        source.is_for_later = true;
        let compiled = crate::pipeline::compile(&source).map_err(Failure::Rejected)?;
        let fault = |error| Error::new(Code::Internal, format!("the graph is damaged: {error}"));
        let graph = decode(&compiled.graph).map_err(fault)?;
        write(&mut out, &graph, Box::new(std::iter::empty()), arguments)?;
    } else {
        let found = find(session, &arguments.what)?;
        if arguments.output == GraphFormat::Html {
            whole(&found, &mut out)?;
        } else {
            let run_log = found.runs.run_log(&found.run)?;
            write(&mut out, &run_log.decode_graph()?, run_log.entries, arguments)?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn write(
    out: &mut impl Write,
    graph: &Graph,
    entries: Entries,
    arguments: &GraphArguments,
) -> Result<(), Failure> {
    match arguments.output {
        GraphFormat::Svg => out.write_all(draw(graph, entries, SvgLinks::None)?.as_bytes())?,
        GraphFormat::Html => {
            report::begin(out, &arguments.what)?;
            report::picture(out, "Steps", &draw(graph, entries, SvgLinks::None)?)?;
            report::end(out)?;
        }
        GraphFormat::Mermaid => {
            out.write_all(mermaid(graph, &StepStates::read(graph, entries)?).as_bytes())?;
        }
        GraphFormat::Dot => {
            out.write_all(dot(graph, &StepStates::read(graph, entries)?).as_bytes())?;
        }
        GraphFormat::Json => {
            writeln!(out, "{:#}", json(graph, &StepStates::read(graph, entries)?))?
        }
        GraphFormat::Proto if std::io::stdout().is_terminal() => {
            return Err(Error::new(Code::Usage, "a message is no text for a terminal")
                .with_help("dagmar graph FILE -o proto > graph.pb")
                .into());
        }
        GraphFormat::Proto => out.write_all(&encode(graph))?,
    }
    Ok(())
}

pub fn timeline(session: &Session, arguments: &TimelineArguments) -> Done {
    let found = find(session, &arguments.run)?;
    let mut out = stdout();
    match arguments.output {
        TimelineFormat::Html => whole(&found, &mut out)?,
        TimelineFormat::Svg => {
            let summary = found.runs.progress(&found.run, 0)?.summary;
            let drawn = timeline_of(&found, &summary, found.path.as_deref().unwrap_or_default())?;
            out.write_all(drawn.as_bytes())?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn timeline_of(found: &Found, summary: &RunSummary, path: &str) -> Result<String, Error> {
    let question = TimelineQuestion { path: path.to_owned(), most: ROWS_MAX, ..<_>::default() };
    let mut rows = found.runs.timeline(&found.run, &question)?.rows;
    if rows.is_empty() && !path.is_empty() {
        return Err(no_such_step(&found.run, path));
    }
    let (mut start, mut end) =
        (summary.submitted, summary.ended.unwrap_or_else(dagmar_daemon::clock::wall));
    if !path.is_empty() {
        // A part of a long run fills the whole picture.
        start = rows.iter().filter_map(|row| row.ready.or(row.began)).min().unwrap_or(start);
        end = match rows.iter().all(|row| row.status.has_ended()) {
            true => rows.iter().filter_map(|row| row.ended).max().unwrap_or(end),
            false => end,
        };
    }
    open_parts(found, &mut rows, PARTS_MAX.min(STEPS_READ_MAX / summary.counts.all().max(1)))?;
    Ok(timeline_svg(&rows, start, end))
}

/// Adds inner rows below their parts: first to failed parts, then to the outermost.
fn open_parts(found: &Found, rows: &mut Vec<Row>, most: u64) -> Result<(), Error> {
    let mut opened = Vec::new();
    for _ in 0..most {
        let is_closed = |row: &Row| row.counts.all() > 0 && !opened.contains(&row.path);
        let order = |row: &Row| (row.status != NodeStatus::Failed, row.path.matches('.').count());
        let closed = rows.iter().enumerate().filter(|(_, row)| is_closed(row));
        let next = closed.min_by_key(|(_, row)| order(row));
        let Some((place, row)) = next.filter(|_| rows.len() < ROWS_MAX) else { break };
        opened.push(row.path.clone());
        let path = row.path.to_string();
        let mut question = TimelineQuestion { path, most: INNER_ROWS_MAX, ..<_>::default() };
        let mut inner = found.runs.timeline(&found.run, &question)?;
        if inner.total > inner.rows.len() as u64 {
            question.statuses = vec![NodeStatus::Failed];
            inner = found.runs.timeline(&found.run, &question)?;
        }
        let below = place + 1;
        rows.splice(below..below, inner.rows);
    }
    Ok(())
}

/// Writes everything about a run as one page.
fn whole(found: &Found, out: &mut impl Write) -> Result<(), Failure> {
    let summary = found.runs.progress(&found.run, 0)?.summary;
    let run_log = found.runs.run_log(&found.run)?;
    let graph = run_log.decode_graph()?;
    report::begin(out, found.run.as_str())?;
    report::facts(out, &summary, &run_log.record)?;
    report::reasons(out, &found.runs.why(&found.run, None)?)?;
    report::picture(out, "Timeline", &timeline_of(found, &summary, "")?)?;
    // Large graphs have no picture; the rest of the page says enough.
    if let Ok(graph) = draw(&graph, run_log.entries, SvgLinks::None) {
        report::picture(out, "Steps", &graph)?;
    }
    output(found, out)?;
    report::end(out)?;
    Ok(())
}

/// Writes the end of each attempt's output, as far as a page to mail has room.
fn output(found: &Found, out: &mut impl Write) -> Result<(), Failure> {
    out.write_all(b"<h2>Output</h2>\n<pre>")?;
    // Control characters other than colours are spelled out, as on a terminal.
    let style = OutputStyle { is_terminal: true, ..OutputStyle::default() };
    let mut printer = OutputPrinter::new(HtmlText(&mut *out), style);
    let (mut tail, mut room) = (Tail::default(), report::OUTPUT_BYTES_MAX);
    for piece in found.runs.logs(&found.run, LogQuestion::default())? {
        let mut piece = piece?;
        piece.bytes = report::without_colors(&piece.bytes);
        for piece in tail.take(piece) {
            room = room.saturating_sub(piece.bytes.len());
            printer.print(&piece, &mut |_| {})?;
        }
        if room == 0 {
            break;
        }
    }
    for piece in tail.end() {
        printer.print(&piece, &mut |_| {})?;
    }
    printer.finish()?;
    out.write_all(b"</pre>\n")?;
    if room == 0 {
        report::more_output(out, &found.run)?;
    }
    Ok(())
}
