//! The runs of a directory as one source: each question finds the run where it is now.

use std::os::unix::process::CommandExt as _;
use std::process::{Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use crossbeam_channel::{Receiver, bounded};

use dagmar_api::{Approval, NewCode, RunLog, RunService};
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{LogIndex, RequestId, RunId};
use dagmar_common::record::again::RetrySelection;
use dagmar_common::record::follow::{Change, Detail, LogPiece, LogQuestion, Progress, Reason};
use dagmar_common::record::list::{ListQuestion, Page};
use dagmar_common::record::timeline::{Timeline, TimelineQuestion};
use dagmar_common::record::{RunStatus, RunSummary, Submission};
use dagmar_runs::paging::page_of;

use crate::reference::bracketed;
use dagmar_standalone::live;

use super::Session;
use super::find::{find, newest};
use super::ls;
use super::open::only_shown;

/// How often a new process is looked for.
const LOOK_EVERY: Duration = Duration::from_millis(20);

/// Live, interrupted and ended runs of the session's directory.
pub struct DirectoryRuns(pub Session);

impl DirectoryRuns {
    fn ask<T>(
        &self,
        run: &RunId,
        question: impl FnOnce(&dyn RunService) -> Result<T, Error>,
    ) -> Result<T, Error> {
        question(&*find(&self.0, run.as_str())?.runs)
    }

    /// Lists the runs that were submitted last, or all.
    fn newest(&self, most: Option<usize>) -> Result<Vec<RunSummary>, Error> {
        let known = newest(&self.0, most)?;
        let summary = |mut row: crate::render::table::RunRow| {
            if row.is_interrupted {
                row.summary.reason = interrupted(&row.summary.run_id);
            }
            row.summary
        };
        let mut runs: Vec<_> = ls::rows(&self.0, &known).map(summary).collect();
        runs.reverse();
        Ok(runs)
    }
}

impl RunService for DirectoryRuns {
    fn submit(&self, _submission: Submission) -> Result<RunId, Error> {
        Err(Error::new(Code::Usage, "runs of a directory begin on its terminal")
            .with_help("dagmar run FILE"))
    }

    fn list(&self) -> Result<Vec<RunSummary>, Error> {
        self.newest(None)
    }

    fn page(&self, question: &ListQuestion) -> Result<Page, Error> {
        // One more than the page has tells whether another follows.
        let most = question.most + 1;
        let is_newest = *question == ListQuestion { most: question.most, ..Default::default() };
        page_of(self.newest(is_newest.then_some(most))?, question)
    }

    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        self.ask(run, |runs| runs.run_log(run))
    }

    fn summary(&self, run: &RunId) -> Result<RunSummary, Error> {
        let found = find(&self.0, run.as_str())?;
        let mut summary = found.runs.summary(run)?;
        if found.is_interrupted {
            summary.reason = interrupted(run);
        }
        Ok(summary)
    }

    fn timeline(&self, run: &RunId, question: &TimelineQuestion) -> Result<Timeline, Error> {
        self.ask(run, |runs| runs.timeline(run, question))
    }

    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error> {
        let found = find(&self.0, run.as_str())?;
        let mut progress = found.runs.progress(run, most)?;
        if found.is_interrupted {
            progress.summary.reason = interrupted(run);
        }
        Ok(progress)
    }

    fn watch(&self, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Error> {
        self.ask(run, |runs| runs.watch(run, detail))
    }

    fn watch_after(
        &self,
        run: &RunId,
        detail: Detail,
        after: LogIndex,
    ) -> Result<Receiver<Change>, Error> {
        self.ask(run, |runs| runs.watch_after(run, detail, after))
    }

    fn logs(
        &self,
        run: &RunId,
        question: LogQuestion,
    ) -> Result<Receiver<Result<LogPiece, Error>>, Error> {
        self.ask(run, |runs| runs.logs(run, question))
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.ask(run, |runs| runs.cancel(run, request, reason))
    }

    fn leave(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        self.ask(run, |runs| runs.leave(run, request, reason))
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        self.ask(run, |runs| runs.pause(run, request, by))
    }

    fn approve(&self, run: &RunId, answer: &Approval) -> Result<Arc<str>, Error> {
        self.ask(run, |runs| runs.approve(run, answer))
    }

    /// Retries an ended run in a process of its own, which goes on when the page is closed.
    fn retry(
        &self,
        run: &RunId,
        request: RequestId,
        wanted: RetrySelection,
        code: Option<NewCode>,
        submitter: Option<Submitter>,
    ) -> Result<u64, Error> {
        if let Some(file) = &self.0.opened {
            return Err(only_shown(file));
        }
        let generation = || live::generation(&self.0.project, run);
        let found = find(&self.0, run.as_str())?.runs;
        let now = found.progress(run, 0)?.summary;
        if now.status == RunStatus::Running {
            return found.retry(run, request, wanted, code, submitter);
        }
        let known = now.generation;
        let mut arguments = vec!["retry".to_owned(), "--quiet".to_owned(), run.to_string()];
        match wanted {
            RetrySelection::Named(steps) => {
                arguments.extend(steps.iter().map(|step| format!("--step={}", bracketed(step))));
            }
            RetrySelection::AllFailed => arguments.push("--all-failed".to_owned()),
            RetrySelection::Failed => {}
        }
        let fault = |error| Error::new(Code::Internal, format!("no process starts: {error}"));
        let mut command = Command::new(std::env::current_exe().map_err(fault)?);
        command.args(arguments).current_dir(self.0.project.root()).process_group(0);
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(Stdio::piped());
        let child = command.spawn().map_err(fault)?;
        let (sender, ended) = bounded(1);
        // The thread reads what the process says, also when nobody waits for it any more.
        std::thread::spawn(move || sender.send(child.wait_with_output()));
        loop {
            match ended.recv_timeout(LOOK_EVERY) {
                Err(_) if generation() > known => return Ok(0),
                Err(_) => {}
                // Short retries have ended by now.
                Ok(_)
                    if find(&self.0, run.as_str())?.runs.progress(run, 0)?.summary.generation
                        > known =>
                {
                    return Ok(0);
                }
                Ok(output) => {
                    let said = output.map(|it| it.stderr).unwrap_or_default();
                    return Err(problem_in(&String::from_utf8_lossy(&said)));
                }
            }
        }
    }

    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error> {
        self.ask(run, |runs| runs.why(run, path))
    }
}

/// Reads the problem that another process of this program has printed.
fn problem_in(said: &str) -> Error {
    let read = || {
        let (number, rest) = said.split_once("error[E")?.1.split_once("]: ")?;
        let mut lines = rest.lines().map(str::trim);
        let error = Error::new(Code::from_number(number.parse().ok()?)?, lines.next()?);
        Some(lines.fold(error, |error, line| match line.strip_prefix("try: ") {
            Some(help) => error.with_help(help),
            None => error.with_detail(line),
        }))
    };
    read().unwrap_or_else(|| Error::new(Code::NothingToRetry, said.trim()))
}

/// The reason of a run that neither works nor has ended.
fn interrupted(run: &RunId) -> String {
    format!("interrupted; go on: dagmar resume {run}")
}
