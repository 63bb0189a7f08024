//! `dagmar graph`: draws the graph of a pipeline or a run, or the timeline of a run.

use std::io::Write;
use std::path::Path;

use clap::{Args, ValueEnum};
use dagmar_api::{RunLogEntries, RunService, no_such_step};
use dagmar_compiler::diagram::{StepStates, dot, draw, json, mermaid, timeline_svg};
use dagmar_run_log::timeline::{TimelineQuery, TimelineRow};
use dagmar_run_log::watch::LogQuery;
use dagmar_run_log::{NodeStatus, RunSummary};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Graph, decode, encode};
use dagmar_types::ids::RunId;

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::ParameterArguments;
use crate::render::html_report::{self, HtmlText};
use crate::render::step_output::{OutputPrinter, OutputStyle};
use crate::render::tail::Tail;
use crate::session::{RunTarget, Session};
use crate::source;
use crate::terminal::{self, stdout};

/// A timeline loads at most this many rows at first, and is not expanded once it has as many.
const ROWS_MAX: usize = 2_000;
/// How many composites of a timeline are expanded to show the rows inside them.
const EXPANSIONS_MAX: u64 = 100;
/// Each expansion reads all steps of the run, so this limit gives a large run fewer expansions.
const STEPS_READ_MAX: u64 = 500_000;
/// A composite with more rows shows only the failed ones.
const INNER_ROWS_MAX: usize = 50;

#[derive(Clone, Debug, Args)]
pub struct GraphArguments {
    /// Pipeline file or run to draw. A run is drawn with the states of its steps
    /// [default: pipeline.yaml or pipeline.py]
    #[arg(value_name = "FILE|RUN", add = crate::completion::runs_and_files())]
    pub(crate) target: Option<String>,
    /// Draw the timeline of a run, or of a map's items with RUN/MAP
    #[arg(long, requires = "target")]
    pub(crate) timeline: bool,
    /// Output format [default: mermaid, or svg with --timeline]
    #[arg(short, long, value_enum)]
    output: Option<GraphFormat>,
    #[command(flatten)]
    parameters: ParameterArguments,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum GraphFormat {
    /// SVG image
    Svg,
    /// Self-contained HTML page. For a run, includes the timeline, parameters and logs
    Html,
    /// Mermaid diagram, which GitHub and GitLab render in Markdown
    Mermaid,
    /// Graphviz DOT
    Dot,
    /// Nodes and edges as JSON
    Json,
    /// The complete graph as a binary dagmar.v1.Graph message
    Proto,
}

pub fn execute(session: &Session, arguments: &GraphArguments) -> CommandResult {
    let target = arguments.target.as_deref();
    let mut out = stdout();
    let default = if arguments.timeline {
        GraphFormat::Svg
    } else {
        GraphFormat::Mermaid
    };

    let format = arguments.output.unwrap_or(default);
    if arguments.timeline && !matches!(format, GraphFormat::Svg | GraphFormat::Html) {
        return Err(Error::new(
            Code::Usage,
            "--timeline only supports `-o svg` and `-o html`",
        )
        .into());
    }

    // An existing file wins over a run of the same name, but only a run has a timeline.
    if let Some(reference) = target
        && (arguments.timeline || !is_pipeline(reference))
    {
        write_run(session, arguments, reference, format, &mut out)?;
    } else {
        write_pipeline(session, arguments, format, &mut out)?;
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn write_run(
    session: &Session,
    arguments: &GraphArguments,
    reference: &str,
    format: GraphFormat,
    out: &mut impl Write,
) -> Result<(), Failure> {
    let service = &*session.service;
    let RunTarget { run, path, .. } = session.resolve(reference)?;
    if format == GraphFormat::Html {
        write_report(service, &run, out)
    } else if arguments.timeline {
        let svg = draw_timeline(service, &service.summary(&run)?, &path.unwrap_or_default())?;
        Ok(out.write_all(svg.as_bytes())?)
    } else {
        let run_log = service.run_log(&run)?;
        let graph = run_log.decode_graph()?;
        write_graph(out, &graph, run_log.entries, format, run.as_str())
    }
}

fn write_pipeline(
    session: &Session,
    arguments: &GraphArguments,
    format: GraphFormat,
    out: &mut impl Write,
) -> Result<(), Failure> {
    let target = arguments.target.as_deref();
    let file = target.map(Path::new);
    let mut source = source::collect(session, "graph", file, &arguments.parameters)?;
    source.is_graph_only = true;
    let compiled = source.compile()?;
    let graph = decode(&compiled.graph)
        .map_err(|error| Error::wrap(Code::Internal, "the graph is corrupt", error))?;

    let no_entries: RunLogEntries = Box::new(std::iter::empty());
    let title = target.unwrap_or("pipeline");
    write_graph(out, &graph, no_entries, format, title)
}

pub(super) fn is_pipeline(target: &str) -> bool {
    target == source::STDIN || source::is_file(Path::new(target))
}

fn write_graph(
    out: &mut impl Write,
    graph: &Graph,
    entries: RunLogEntries,
    format: GraphFormat,
    title: &str,
) -> Result<(), Failure> {
    match format {
        GraphFormat::Svg => out.write_all(draw(graph, entries)?.as_bytes())?,
        GraphFormat::Html => {
            html_report::begin(out, title)?;
            html_report::diagram(out, "Steps", &draw(graph, entries)?)?;
            html_report::end(out)?;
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
        GraphFormat::Proto if terminal::is_stdout_terminal() => {
            return Err(
                Error::new(Code::Usage, "cannot write binary output to a terminal")
                    .with_help("dagmar graph FILE -o proto > graph.pb")
                    .into(),
            );
        }
        GraphFormat::Proto => {
            let mut out = terminal::data_stdout();
            out.write_all(&encode(graph))?;
            out.flush()?;
        }
    }
    Ok(())
}

/// Draws the steps inside the composite at `path` as SVG. An empty path selects the whole run.
fn draw_timeline(
    service: &dyn RunService,
    summary: &RunSummary,
    path: &str,
) -> Result<String, Error> {
    let run = &summary.run_id;
    let query = TimelineQuery {
        path: path.to_owned(),
        limit: ROWS_MAX,
        ..TimelineQuery::default()
    };
    let mut rows = service.timeline(run, &query)?.rows;
    if rows.is_empty() && !path.is_empty() {
        return Err(no_such_step(run, path));
    }

    let mut start = summary.submitted_at;
    let mut end = summary.ended_at.unwrap_or_else(dagmar_daemon::clock::wall);
    if !path.is_empty() {
        // Narrow the time axis to the selected steps, which may be a small part of a long run.
        start = rows
            .iter()
            .filter_map(|row| row.ready_at.or(row.started_at))
            .min()
            .unwrap_or(start);
        if rows.iter().all(|row| row.status.has_ended()) {
            end = rows
                .iter()
                .filter_map(|row| row.ended_at)
                .max()
                .unwrap_or(end);
        }
    }

    let step_count = summary.counts.total().max(1);
    let max_expansions = EXPANSIONS_MAX.min(STEPS_READ_MAX / step_count);
    expand(service, run, &mut rows, max_expansions)?;
    Ok(timeline_svg(&rows, start, end))
}

/// Inserts below a composite's row the rows inside it, which may then be expanded in turn. Failed
/// composites are expanded before the others, and outer ones before inner ones.
fn expand(
    service: &dyn RunService,
    run: &RunId,
    rows: &mut Vec<TimelineRow>,
    max_expansions: u64,
) -> Result<(), Error> {
    let has_inner_steps = |row: &TimelineRow| row.counts.total() > 0;
    let mut expanded = Vec::new();
    for _ in 0..max_expansions {
        if rows.len() >= ROWS_MAX {
            break;
        }

        let next = rows
            .iter()
            .enumerate()
            .filter(|(_, row)| has_inner_steps(row) && !expanded.contains(&row.path))
            .min_by_key(|(_, row)| {
                let depth = row.path.matches('.').count();
                (row.status != NodeStatus::Failed, depth)
            });
        let Some((index, row)) = next else {
            break;
        };

        expanded.push(row.path.clone());
        let inner = inner_rows(service, run, &row.path)?;
        let below = index + 1;
        rows.splice(below..below, inner);
    }
    Ok(())
}

fn inner_rows(
    service: &dyn RunService,
    run: &RunId,
    path: &str,
) -> Result<Vec<TimelineRow>, Error> {
    let mut query = TimelineQuery {
        path: path.to_owned(),
        limit: INNER_ROWS_MAX,
        ..TimelineQuery::default()
    };
    let inner = service.timeline(run, &query)?;
    if inner.total <= inner.rows.len() as u64 {
        return Ok(inner.rows);
    }

    // Not all rows fit. The failed ones are more useful than the first few.
    query.statuses = vec![NodeStatus::Failed];
    Ok(service.timeline(run, &query)?.rows)
}

/// Writes a self-contained HTML report of a run.
fn write_report(
    service: &dyn RunService,
    run: &RunId,
    out: &mut impl Write,
) -> Result<(), Failure> {
    let summary = service.summary(run)?;
    let run_log = service.run_log(run)?;
    let graph = run_log.decode_graph()?;
    html_report::begin(out, run.as_str())?;
    html_report::summary(out, &summary, &run_log.record)?;
    html_report::reasons(out, &service.explain(run, None)?)?;
    html_report::diagram(out, "Timeline", &draw_timeline(service, &summary, "")?)?;

    // A graph that is too large to draw is omitted.
    if let Ok(svg) = draw(&graph, run_log.entries) {
        html_report::diagram(out, "Steps", &svg)?;
    }
    write_output(service, run, out)?;
    html_report::end(out)?;
    Ok(())
}

/// Writes the tail of each attempt's output, up to the size limit of a report.
fn write_output(
    service: &dyn RunService,
    run: &RunId,
    out: &mut impl Write,
) -> Result<(), Failure> {
    out.write_all(b"<h2>Logs</h2>\n<pre>")?;
    // Control characters other than colours are escaped, as on a terminal.
    let style = OutputStyle {
        is_terminal: true,
        ..OutputStyle::default()
    };
    let mut printer = OutputPrinter::new(HtmlText(&mut *out), style);
    let mut tail = Tail::default();
    let mut remaining_bytes = html_report::OUTPUT_BYTES_MAX;
    for chunk in service.logs(run, LogQuery::default())? {
        let mut chunk = chunk?;
        chunk.bytes = html_report::without_colors(&chunk.bytes);
        for kept in tail.push(chunk) {
            remaining_bytes = remaining_bytes.saturating_sub(kept.bytes.len());
            printer.print(&kept, &mut |_warning| {})?;
        }
        if remaining_bytes == 0 {
            break;
        }
    }

    for chunk in tail.finish() {
        printer.print(&chunk, &mut |_warning| {})?;
    }
    printer.finish()?;
    out.write_all(b"</pre>\n")?;
    if remaining_bytes == 0 {
        html_report::more_output(out, run)?;
    }
    Ok(())
}
