//! Life of a run that this process owns: claim, engine, archive, report.

use std::io::{ErrorKind, Write};

use crossbeam_channel::Receiver;
use serde_json::json;

use dagmar_api::RunService;
use dagmar_common::context::RunContext;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::Submission;
use dagmar_common::record::follow::Change;

use crate::arguments::OutputFormat;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::progress;
use dagmar_standalone::engine::{Engine, Opening};
use dagmar_standalone::live::Live;
use dagmar_standalone::names;
use dagmar_standalone::owner::OwnerSocket;
use dagmar_standalone::{Project, git, sources};

use super::cancel::request;
use super::find::never_accepted;
use super::follow::{self, Verbosity, View};
use super::{Session, finish, ls, pause, retry, show, signals, stdout};

/// Suffixes tried for a generated name that is taken.
const SUFFIXES_MAX: u32 = 1_000;

/// Claims a live directory, under the requested name or a free generated one.
pub fn claim(project: &Project, asked: Option<RunId>) -> Result<Live, Error> {
    if let Some(run) = asked {
        return Live::claim(project, &run)?.ok_or_else(|| {
            Error::new(Code::RunIdTaken, format!("there is already a run {run}"))
                .with_help(format!("dagmar show {run}    or another --run-id, or none"))
        });
    }
    let run = names::generate();
    for times in 0..SUFFIXES_MAX {
        if let Some(live) = Live::claim(project, &names::with_suffix(&run, times))? {
            return Ok(live);
        }
    }
    Err(Error::new(Code::RunIdTaken, format!("{run} and {SUFFIXES_MAX} names like it are taken"))
        .with_help("dagmar run --run-id ID"))
}

/// The first command of an engine.
pub enum First {
    /// A new run.
    Submit(Submission),
    /// The next generation of an archived run, with the steps that it takes over.
    Import { submission: Submission, generation: u32, steps: Vec<u8> },
    /// An interrupted run continues.
    Resume,
    /// An interrupted run ends before any of its steps can start.
    Cancel { reason: String },
}

impl First {
    fn opening(&self) -> Opening {
        match self {
            First::Submit(_) | First::Import { .. } => Opening::New,
            First::Resume => Opening::Resume,
            First::Cancel { .. } => Opening::Cancel,
        }
    }
}

/// Runs an owned live directory to its end.
pub fn run_to_end(session: &Session, live: Live, first: First, view: View) -> Done {
    let (opening, verbosity) = (first.opening(), view.verbosity);
    let interrupts = signals::listen();
    let looking = git::begin(session.project.root(), Some(live.dir()), ls::now());
    let (engine, changes) = match begin(&live, first, verbosity) {
        Ok(begun) => begun,
        Err(error) => {
            // An interrupted run stays as it was.
            if opening != Opening::New {
                return Err(error.into());
            }
            // A run that never began leaves nothing; if the removal fails, the next run here
            // repeats it.
            let _ = live.remove();
            return Err(error.with_detail("nothing was submitted").into());
        }
    };
    let run = live.run().clone();
    if opening == Opening::Resume && engine.runs().list()?.is_empty() {
        engine.close();
        return Err(never_accepted(live).into());
    }
    if opening == Opening::Resume && verbosity != Verbosity::Quiet {
        let context = engine.runs().run_log(&run)?.record.context;
        if let Some(changed) = changed_file(session, &context) {
            changed.tell(session, &run);
        }
    }
    note(&live, &*engine.runs());
    // Other terminals need the socket, the run does not: without one it continues.
    let socket = OwnerSocket::open(&live, engine.runs())
        .inspect_err(|error| session.hint(&format!("warning: {error}")));
    let followed = follow::until_end(session, &*engine, &run, &changes, &interrupts, view);
    let lost_output = engine.lost_output();
    let ending = followed.and_then(|_| {
        let run_log = engine.runs().run_log(live.run());
        let archived =
            run_log.and_then(|it| finish::archive_run(&session.project, &live, it, looking));
        archived.map_err(|error| not_archived(&live, error).into())
    });
    drop(socket);
    engine.close();
    // Without an archive the live directory is the only copy: it stays and can be resumed.
    let ending = ending?;
    live.remove()?;
    let lost_output = lost_output.or_else(|| match ending.lost_outputs {
        0 => None,
        1 => Some("one attempt's output never reached the disk before its run stopped".to_owned()),
        many => {
            Some(format!("{many} attempts' output never reached the disk before their run stopped"))
        }
    });
    let copied = ending.copied.clone();
    let done = tell(session, ending, view);
    if let Err(error) = copied {
        session
            .hint(&format!("warning: the run has ended, but its copies are incomplete: {error}"));
    }
    if let Some(why) = lost_output {
        session.hint(&format!("warning: some output of its steps is lost: {why}"));
    }
    done
}

/// Writes down what later commands ask for: the pipeline's name, and the files that its steps read.
/// Without these notes a run is listed without the name, and has no results for other runs.
pub fn note(live: &Live, runs: &dyn RunService) {
    let noted = runs.list().and_then(|runs| match runs.first() {
        Some(run) => live.note_pipeline(&run.pipeline),
        None => Ok(()),
    });
    let noted = noted.and_then(|()| {
        let run_log = runs.run_log(live.run())?;
        match run_log.record.context.code_snapshot.is_some() {
            true => Ok(()),
            false => sources::begin(live, &run_log.decode_graph()?, &run_log.record),
        }
    });
    let _ = noted.inspect_err(|error| tracing::warn!(%error, "no notes on the run"));
}

fn not_archived(live: &Live, error: Error) -> Error {
    let run = live.run();
    if !live.dir().exists() {
        return error
            .with_detail(format!(
                "somebody removed that directory while {run} went on: its steps have ended as \
                 told above, and no record of them is left"
            ))
            .with_help("leave .dagmar where it is until its runs have ended");
    }
    error
        .with_detail(format!(
            "{run} has ended and no result is lost, but its archive could not be written"
        ))
        .with_help(format!("dagmar resume {run}    to write it; no step runs again"))
}

/// Opens the engine, subscribes to all changes, then gives the first command.
fn begin(
    live: &Live,
    first: First,
    verbosity: Verbosity,
) -> Result<(Box<dyn Engine>, Receiver<Change>), Error> {
    let engine = dagmar_standalone::engine::open(live, first.opening(), None)?;
    let begun = engine.follow(verbosity.detail()).and_then(|changes| {
        match first {
            First::Submit(submission) => engine.runs().submit(submission).map(|_| ())?,
            First::Import { submission, generation, steps } => {
                engine.import(&submission, generation, &steps)?;
            }
            // A run that was never accepted is not there.
            First::Resume if engine.runs().list()?.is_empty() => {}
            First::Resume => _ = pause::end(&*engine.runs(), live.run())?,
            First::Cancel { reason } => match engine.runs().cancel(live.run(), request()?, &reason)
            {
                // Only its archive is missing.
                Err(error) if error.code == Code::RunEnded => {}
                cancelled => cancelled?,
            },
        }
        Ok(changes)
    });
    match begun {
        Ok(changes) => Ok((engine, changes)),
        Err(error) => {
            engine.close();
            Err(error)
        }
    }
}

pub fn tell(session: &Session, ending: finish::Ending, view: View) -> Done {
    let finish::Ending { summary, failures, left, has_output, .. } = ending;
    let verbosity = view.verbosity;
    let mut out = stdout();
    match (view.answer, verbosity) {
        (OutputFormat::Json, Verbosity::Quiet) => {}
        (OutputFormat::Json, _) => session.hint(&progress::end_line(&summary, &session.err)),
        (OutputFormat::Table, Verbosity::Quiet) => writeln!(out, "{}", summary.run_id)?,
        (OutputFormat::Table, _) => {
            writeln!(out, "{}", progress::end_line(&summary, &session.out))?;
        }
    }
    // The run has ended whether or not anyone reads the report.
    let told = out.flush();
    if verbosity != Verbosity::Quiet {
        left.lines().iter().for_each(|line| session.hint(line));
        let unsure = failures.unsure();
        let lines = failures.lines(&summary, &session.err);
        let run = &summary.run_id;
        let look = (!lines.is_empty()).then(|| format!("  look   dagmar show {run}"));
        let again = retry::hint(run, summary.status, unsure);
        for line in lines.into_iter().chain(look).chain(again) {
            session.hint(&line);
        }
    }
    let exit = Exit::of_run(summary.status);
    if exit == Exit::Success && has_output && view == View::of(verbosity) {
        session.hint(&format!("  logs   dagmar logs {}", summary.run_id));
    }
    if view.answer == OutputFormat::Json {
        show::run_log(session, &summary.run_id)?;
    }
    match told {
        Err(error) if exit == Exit::Success => Err(error.into()),
        _ => Ok(exit),
    }
}

/// Answers a submission with the name of its run, which goes on without this process.
pub fn tell_name(run: &RunId, output: OutputFormat) -> Result<(), Failure> {
    let mut out = stdout();
    match output {
        OutputFormat::Json => writeln!(out, "{}", json!({ "run_id": run.as_str() }))?,
        OutputFormat::Table => writeln!(out, "{run}")?,
    }
    Ok(out.flush()?)
}

/// A file of a pipeline that is not as it was at the submission.
pub struct ChangedFile {
    pub name: String,
    pub is_gone: bool,
}

impl ChangedFile {
    pub fn tell(&self, session: &Session, run: &RunId) {
        let what = if self.is_gone { "is gone" } else { "has changed" };
        let file = &self.name;
        session.hint(&format!("{file} {what}; {run} continues with the submitted version"));
    }
}

/// Whether this directory has the pipeline of a run as it was submitted. Then its other files are
/// those of the project, too.
pub fn is_project_of(session: &Session, context: &RunContext) -> bool {
    changed_file(session, context).is_none()
        && session.project.root().join(&context.pipeline_file).is_file()
}

/// Returns a file of the pipeline that has changed since the submission, or else one that is gone.
/// The run itself never reads it.
pub fn changed_file(session: &Session, context: &RunContext) -> Option<ChangedFile> {
    let main = (&context.pipeline_file, context.pipeline_digest.as_ref()?);
    let changed = std::iter::once(main).chain(&context.nested_files).filter_map(|(file, then)| {
        let is_gone = match std::fs::read(session.project.root().join(file)) {
            Ok(text) if Digest::of(&text) == *then => return None,
            Ok(_) => false,
            Err(error) if error.kind() == ErrorKind::NotFound => true,
            Err(_) => return None,
        };
        Some(ChangedFile { name: file.to_owned(), is_gone })
    });
    changed.min_by_key(|changed| changed.is_gone)
}
