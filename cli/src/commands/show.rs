//! `dagmar show`: one run or a part of it, as tables or as the run log in JSON.

use std::cell::Cell;
use std::io::Write;
use std::sync::Arc;
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::graph::decode;
use dagmar_common::ids::RunId;
use dagmar_common::record::json::{Names, Page, RunLogWriter};
use dagmar_common::record::{RunLogEntry, RunSummary, spread, words};
use dagmar_runs::logs::is_inside;

use crate::arguments::{OutputFormat, ShowArguments};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::failure::Failures;
use crate::render::metrics::Metrics;
use crate::render::table::{self, Origin, Steps};
use dagmar_standalone::{live, logs};

use super::find::{Found, find, no_such_attempt, no_such_step};
use super::{Session, open, stdout};

/// Pause before a second try: an owner that was just killed may still hold its lock.
const LOOK_AGAIN_AFTER: Duration = Duration::from_millis(50);

pub fn perform(session: &Session, arguments: &ShowArguments) -> Done {
    let has_begun = Cell::new(false);
    let answer = || {
        let found = find(session, &arguments.run)?;
        match arguments.output {
            OutputFormat::Json => json(session, &found, &has_begun),
            OutputFormat::Table => tables(session, &found),
        }
    };
    let mut answered = answer();
    // The owner exited while answering. In a moment its archive or its log can be read.
    let is_gone = |it: &Error| it.code == Code::Unreachable && !has_begun.get();
    if matches!(&answered, Err(Failure::Error(it)) if is_gone(it)) {
        std::thread::sleep(LOOK_AGAIN_AFTER);
        answered = answer();
    }
    answered.map(|()| Exit::Success)
}

/// Prints the run log of a run as JSON.
pub fn run_log(session: &Session, run: &RunId) -> Result<(), Failure> {
    json(session, &find(session, run.as_str())?, &Cell::new(false))
}

/// Streams the run log as JSON without holding the run in memory.
fn json(session: &Session, found: &Found, has_begun: &Cell<bool>) -> Result<(), Failure> {
    let mut run_log = found.runs.run_log(&found.run)?;
    if found.is_interrupted {
        let live = session.project.live().join(found.run.as_str());
        run_log.entries = logs::located(run_log.entries, live.join(live::LOGS), Arc::default());
    }
    let graph = decode(&run_log.graph).map_err(|error| {
        Error::new(Code::Damaged, format!("the graph of {} cannot be read: {error}", found.run))
    })?;
    let page =
        Page { record: &run_log.record, graph: &graph, code: &found.code_of(&run_log.record) };
    has_begun.set(true);
    let mut writer = RunLogWriter::begin(stdout(), page)?;
    let mut selection = Selection::of(found);
    for entry in run_log.entries {
        selection.select(entry?, &mut |entry| writer.entry(entry).map_err(Failure::from))?;
    }
    writer.finish()?;
    selection.found(found)
}

fn tables(session: &Session, found: &Found) -> Result<(), Failure> {
    let run_log = found.runs.run_log(&found.run)?;
    let pipeline = match found.pipeline.as_str() {
        "" => &run_log.record.context.pipeline_file,
        pipeline => pipeline,
    };
    let summary = RunSummary::of(&run_log.record, pipeline);
    let mut steps = Steps::of(found.is_interrupted, found.path.is_some());
    let (mut failures, mut metrics) = (Failures::default(), Metrics::default());
    let mut selection = Selection::of(found);
    let mut attempts = Vec::new();
    for entry in run_log.entries {
        selection.select(entry?, &mut |entry| {
            if let RunLogEntry::Node(node) = &entry
                && found.path.as_deref() == Some(&*node.path)
            {
                attempts = table::attempts(node, &session.out);
            }
            failures.take(&entry);
            metrics.take(&entry);
            steps.take(&entry);
            Ok::<(), Failure>(())
        })?;
    }
    selection.found(found)?;
    let mut out = stdout();
    let origin = Origin {
        submitter: run_log.record.context.submitter.as_ref(),
        parameters: &run_log.record.parameters_at_start,
        code: &found.code_of(&run_log.record),
    };
    let mut lines = table::head(&summary, found.is_interrupted, &origin, &session.out);
    if let Some(eta) = (summary.ended.is_none() && !found.is_interrupted)
        .then(|| session.service.eta(&found.run))
        .transpose()?
        .flatten()
    {
        lines.push(format!("  ends        {}", words::eta(eta, dagmar_daemon::clock::wall())));
    }
    lines.push(String::new());
    let graph = steps.has_composites().then(|| decode(&run_log.graph).ok()).flatten();
    let names = graph.as_ref().map(Names::of);
    lines.extend(steps.lines(names.as_ref(), &session.out));
    lines.extend(attempts);
    lines.extend(metrics.lines());
    let unsure = failures.unsure();
    lines.extend(failures.lines(&summary, &session.out));
    if found.is_interrupted {
        lines.extend([String::new(), format!("  go on  dagmar resume {}", found.run)]);
    } else if let Some(again) = crate::follow::retry_hint(&found.run, summary.status, unsure) {
        lines.extend([String::new(), again]);
    }
    if let Some(file) = &session.opened {
        open::reword(&mut lines, file);
    }
    for line in lines {
        writeln!(out, "{line}")?;
    }
    out.flush()?;
    Ok(())
}

/// Filter for the part of a run that was asked for.
struct Selection<'a> {
    path: Option<&'a str>,
    attempt: Option<u32>,
    has_step: bool,
    has_attempt: bool,
}

impl<'a> Selection<'a> {
    fn of(found: &'a Found) -> Self {
        let (path, attempt) = (found.path.as_deref(), found.attempt);
        Selection { path, attempt, has_step: path.is_none(), has_attempt: attempt.is_none() }
    }

    /// Passes on entries at or below the path, and the frames that lead to it.
    fn select<E>(
        &mut self,
        entry: RunLogEntry,
        take: &mut dyn FnMut(RunLogEntry) -> Result<(), E>,
    ) -> Result<(), E> {
        let Some(path) = self.path else { return take(entry) };
        spread(entry, &mut |mut entry| {
            let own = match &mut entry {
                RunLogEntry::Node(node) => {
                    if let (true, Some(number)) = (*node.path == *path, self.attempt) {
                        let named = node.attempt(number).cloned();
                        node.attempts = named.into_iter().collect();
                        self.has_attempt |= !node.attempts.is_empty();
                    }
                    node.path.clone()
                }
                RunLogEntry::Frame(frame) => frame.path.clone(),
                RunLogEntry::Alike(_) => return Ok(()),
            };
            self.has_step |= *own == *path;
            if is_inside(&own, path) || is_inside(path, &own) { take(entry) } else { Ok(()) }
        })
    }

    fn found(&self, found: &Found) -> Result<(), Failure> {
        let path = self.path.unwrap_or_default();
        match self.attempt {
            _ if !self.has_step => Err(no_such_step(&found.run, path).into()),
            Some(number) if !self.has_attempt => {
                Err(no_such_attempt(&found.run, path, number).into())
            }
            _ => Ok(()),
        }
    }
}

/// Fails if the step or attempt that was asked for does not exist.
pub fn check_is_there(found: &Found) -> Result<(), Failure> {
    let mut selection = Selection::of(found);
    for entry in found.runs.run_log(&found.run)?.entries {
        selection.select(entry?, &mut |_| Ok::<(), Failure>(()))?;
    }
    selection.found(found)
}
