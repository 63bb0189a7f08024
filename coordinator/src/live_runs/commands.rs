//! Commands and queries for the runs in the state of the coordinator in this process.

use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::ids::{LogIndex, RequestId, RunId};
use dagmar_common::record::follow::{Change, Detail, LogFragment, LogQuery, Progress, Reason};
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::timeline::{Timeline, TimelineQuery, timeline};
use dagmar_common::record::{self, RunSummary, Submission};
use dagmar_coordinator_core::ask::{self, RunningTrials};
use dagmar_coordinator_core::command::{Command, Import, RetryStep, StagedPart, Submit};
use dagmar_coordinator_core::effect::{Refusal, Reply};
use dagmar_coordinator_core::{State, stored};

use super::why::{self, Holders, Pace};
use crate::live_runs::{
    LiveRuns, TRIES_MAX, deposed, no_such_run, progress_of, refused, story_of, summary,
};
use crate::live_runs::{change_streams, log_streams};
use crate::quarantine;
use dagmar_api::{Approval, RunAccess, RunLog};
use dagmar_daemon::clock;
use dagmar_runs::Launch;
use dagmar_runs::explain;

/// How many pending approvals an error message lists.
const APPROVALS_NAMED_MAX: usize = 5;

/// The operating system user of this process.
pub fn local_submitter() -> Submitter {
    Submitter { name: dagmar_daemon::user::name().to_owned(), role: String::new() }
}

impl LiveRuns {
    /// Finds the pending approval that a response refers to.
    fn asked_for(&self, run: &RunId, answer: &Approval) -> Result<ask::PendingApproval, Error> {
        let id = run.clone();
        let look = move |state: &State| Some(ask::approvals(state, state.find_run(&id)?.number()));
        let open = self.handle.read(look).map_err(|stopped| self.stopped(stopped))?;
        let open = open.ok_or_else(|| no_such_run(run))?;
        let mut wanted =
            open.iter().filter(|one| answer.path.as_deref().is_none_or(|path| path == &*one.path));
        match (wanted.next(), wanted.next()) {
            (Some(approval), None) => Ok(approval.clone()),
            _ => Err(which_approval(run, answer, &open)),
        }
    }

    /// Reasons for workers that are connected but currently unable to work.
    fn host_faults(&self) -> Result<Vec<Reason>, Error> {
        let faults = self.logs.host_faults();
        if faults.is_empty() {
            return Ok(Vec::new());
        }
        self.look_at_workers(move |state, _| {
            let name = |id| {
                let id = state.id_here(id);
                let worker = state.workers().find(|worker| worker.id == id);
                worker.filter(|worker| worker.ready.is_some()).map(|worker| worker.name.clone())
            };
            let sentences = faults.into_iter().filter_map(|(worker, why)| match worker {
                None => Some(format!("no step can start on this host: {why}")),
                Some(id) => Some(format!("worker {} {why}", name(id)?)),
            });
            let reason = |sentence| {
                let details = Vec::new();
                Reason { path: "".into(), sentence, details, asks: false }
            };
            sentences.map(reason).collect()
        })
    }

    /// The reason to show for a quarantined run.
    fn quarantined(&self, run: &RunId) -> Option<Reason> {
        self.handle.quarantine().contains(run).then(|| Reason {
            path: "".into(),
            sentence: format!("the run is quarantined: {}", quarantine::EFFECT),
            details: vec![format!("restart the coordinators without `--quarantine {run}`")],
            asks: false,
        })
    }

    /// Watches the only run of this process from its beginning, even if it is not submitted yet.
    pub fn follow(&self, detail: Detail) -> Result<Receiver<Change>, Error> {
        change_streams::follow(self, detail)
    }

    /// Starts the next generation of a run. `steps` comes from a
    /// [`Plan`](dagmar_coordinator_core::retry::Plan).
    pub fn import(
        &self,
        submission: &Submission,
        generation: u32,
        steps: &[u8],
    ) -> Result<RunId, Error> {
        self.begin(submission, |submit| {
            let steps = self.payload(StagedPart::Steps, steps)?;
            let import = |steps| Command::Import(Box::new(Import { submit, generation, steps }));
            Ok(steps.map(import))
        })
    }

    /// Staged parts are consumed by the first submission that names them. Another client's
    /// submission of the same graph may take them at any moment; then everything is staged again.
    fn begin(
        &self,
        submission: &Submission,
        command: impl Fn(Submit) -> Result<Option<Command>, Error>,
    ) -> Result<RunId, Error> {
        let mut context = submission.context.clone();
        // Only a submission of this process itself has no submitter yet.
        context.submitter.get_or_insert_with(local_submitter);
        context.validate()?;
        let context = Vec::from(context.to_bytes());
        let bytes = stored::encode_parameters(&submission.parameters);
        for _ in 0..TRIES_MAX {
            let graph = self.payload(StagedPart::Graph, &submission.graph)?;
            let parameters = self.payload(StagedPart::Parameters, &bytes)?;
            let (Some(graph), Some(parameters)) = (graph, parameters) else { continue };
            let Some(command) = command(Submit {
                request: submission.request,
                run: submission.run.clone(),
                generated: submission.generated,
                tag: submission.tag.clone(),
                graph,
                parameters,
                context: context.clone(),
            })?
            else {
                continue;
            };
            match self.answer(&command)? {
                Reply::Submitted { run, .. } => return Ok(run),
                Reply::Refused(Refusal::NotStaged) => {}
                Reply::Refused(refusal) => return Err(refused(refusal)),
                _ => {
                    let what = "a submission was answered with nothing";
                    return Err(Error::new(Code::Internal, what));
                }
            }
        }
        Err(refused(Refusal::NotStaged))
    }
}

impl LiveRuns {
    pub fn submit(&self, submission: Submission) -> Result<RunId, Error> {
        self.begin(&submission, |submit| Ok(Some(Command::Submit(submit))))
    }

    /// Writes a submit or an import command to the log, and returns the name of the run.
    pub fn launch(&self, launch: &Launch) -> Result<RunId, Error> {
        match &launch.import {
            None => self.begin(&launch.submission, |submit| Ok(Some(Command::Submit(submit)))),
            Some(import) => self.import(&launch.submission, import.generation, &import.steps),
        }
    }

    /// Names the steps of a run that no current worker can run, one line each.
    pub fn misfits(&self, run: &RunId) -> Result<Vec<String>, Error> {
        let id = run.clone();
        let ask = move |state: &State| {
            let members = || state.workers().filter(|worker| !worker.is_removed);
            if members().all(|worker| worker.ready.is_none()) {
                return vec![why::nobody(members().next().is_some())];
            }
            let run = state.find_run(&id);
            why::misfits(run.map_or_else(Vec::new, |run| ask::misfits(state, run.number())))
        };
        self.handle.read(ask).map_err(|stopped| self.stopped(stopped))
    }

    pub fn list(&self) -> Result<Vec<RunSummary>, Error> {
        let list = |state: &State, begun: &RunningTrials| {
            state.runs().map(|view| summary(&view.with(begun))).collect()
        };
        self.handle.read_with_running_trials(list).map_err(|stopped| self.stopped(stopped))
    }
}

impl RunAccess for LiveRuns {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let (state, begun) =
            self.handle.copy_of_run(run).map_err(|stopped| self.stopped(stopped))?;
        story_of(state, begun, run)
    }

    /// Reads the state directly, because the web UI polls this even for large runs.
    fn timeline(&self, run: &RunId, question: &TimelineQuery) -> Result<Timeline, Error> {
        let (state, begun) =
            self.handle.copy_of_run(run).map_err(|stopped| self.stopped(stopped))?;
        let view = state.find_run(run).ok_or_else(|| no_such_run(run))?.with(&begun);
        let entries = view.node_records().map(Ok);
        timeline(view.graph(), &view.record(), entries, question)
    }

    fn progress(&self, run: &RunId, most: usize) -> Result<Progress, Error> {
        self.look(run, move |view| progress_of(view, most))
    }

    fn watch(&self, run: &RunId, detail: Detail) -> Result<Receiver<Change>, Error> {
        change_streams::watch(self, run, detail)
    }

    fn watch_after(
        &self,
        run: &RunId,
        detail: Detail,
        after: LogIndex,
    ) -> Result<Receiver<Change>, Error> {
        change_streams::watch_after(self, run, detail, after)
    }

    fn logs(
        &self,
        run: &RunId,
        question: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        log_streams::logs(self, run, question)
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        if self.handle.quarantine().contains(run) {
            // Closing steps would wait for their conditions forever.
            return self.leave(run, request, reason);
        }
        let (run, reason) = (run.clone(), reason.to_owned());
        self.propose(&Command::Cancel { request, run, reason }).map(|_| ())
    }

    fn leave(&self, run: &RunId, request: RequestId, reason: &str) -> Result<(), Error> {
        // The second cancel ends closing steps. Both share a log entry, so none of them starts.
        let cancel = |request| Command::Cancel {
            request: RequestId(request),
            run: run.clone(),
            reason: reason.to_owned(),
        };
        self.propose_together(&[cancel(request.0), cancel(!request.0)])
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        let (run, by) = (run.clone(), by.map(str::to_owned));
        self.propose(&Command::Pause { request, run, by }).map(|_| ())
    }

    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
    ) -> Result<(), Error> {
        let RetrySelection::Named(steps) = selection else {
            return Err(Error::new(Code::StillRunning, format!("{run} has not ended yet"))
                .with_help(format!(
                    "dagmar retry {run} --step NAME    runs one failed step again now"
                ))
                .with_help(format!("dagmar why {run}")));
        };
        // Each step is a separate request, whose id is stable if the client retries the call.
        for (place, path) in (0..).zip(steps) {
            let request = RequestId(request.0.wrapping_add(place));
            let later =
                format!("dagmar retry {run} --step {}    when it has ended", shell_quote(&path));
            self.propose(&Command::RetryStep(RetryStep { request, run: run.clone(), path }))
                .map_err(|error| match error.code {
                    Code::StillRunning => error.with_help(later),
                    _ => error,
                })?;
        }
        Ok(())
    }

    fn approve(&self, run: &RunId, answer: &Approval) -> Result<Arc<str>, Error> {
        for _ in 0..TRIES_MAX {
            let approval = self.asked_for(run, answer)?;
            let Approval { is_approved, by, comment, .. } = answer;
            let by = if by.is_empty() { "the local token" } else { by };
            let command = approval.decided(record::ApprovalDecision {
                is_approved: *is_approved,
                by: by.to_owned(),
                comment: comment.clone(),
                at: clock::wall(),
            });
            let reply = self.handle.propose(command).map_err(|stopped| self.stopped(stopped))?;
            // Dropped: somebody else responded first, or a change of leader lost the response.
            if reply != Reply::Dropped {
                return Ok(approval.path);
            }
        }
        Err(deposed())
    }

    fn why(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Reason>, Error> {
        let (id, path) = (run.clone(), path.map(str::to_owned));
        let ask = move |state: &State, begun: &RunningTrials| {
            let number = state.find_run(&id)?.number();
            let reasons = ask::why(state, begun, number, path.as_deref());
            Some((path, reasons, state.log_time().max(begun.now)))
        };
        let reasons =
            self.handle.read_with_running_trials(ask).map_err(|stopped| self.stopped(stopped))?;
        let (path, reasons, now) = reasons.ok_or_else(|| no_such_run(run))?;
        let with_quarantine = |mut reasons: Vec<Reason>| {
            let is_found = path.is_none() || !reasons.is_empty();
            reasons.splice(..0, self.quarantined(run).filter(|_| is_found));
            reasons
        };
        if let [ask::Reason::RunEnded { .. }] = reasons[..] {
            // The run is not archived yet.
            let run_log = self.run_log(run)?;
            let reasons = explain::why(&run_log.record, run_log.entries, path.as_deref())?;
            return Ok(with_quarantine(reasons));
        }
        let holders = Holders {
            of_mutex: &|mutex| self.logs.holder(mutex),
            of_paths: &|step| self.logs.path_holder(step),
        };
        let mut reasons = why::sentences(path.as_deref(), reasons, now, Pace::Moving, holders);
        reasons.splice(..0, self.host_faults()?);
        Ok(with_quarantine(reasons))
    }
}

/// The error for an approval that matches no step, or several.
fn which_approval(run: &RunId, answer: &Approval, open: &[ask::PendingApproval]) -> Error {
    let what = match (&answer.path, open) {
        (Some(path), _) => format!("{run}/{path} waits for no approval"),
        (None, []) => format!("{run} waits for no approval"),
        (None, several) => format!("{} steps of {run} wait for an approval", several.len()),
    };
    let error = Error::new(Code::NotFound, what);
    match open {
        [] => error.with_help(format!("dagmar why {run}")),
        open => open.iter().take(APPROVALS_NAMED_MAX).fold(error, |error, one| {
            error.with_help(format!(
                "dagmar approve {}",
                shell_quote(&format!("{run}/{}", one.path))
            ))
        }),
    }
}

#[cfg(test)]
mod tests;
