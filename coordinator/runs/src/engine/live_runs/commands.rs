//! Commands and queries for the runs in the state of the coordinator in this process.
//!
//! This implements [`RunAccess`] for live runs. Each change becomes a command in the Raft log. Most
//! carry a request id, by which the state recognizes a repetition after a change of leader.

use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_api::steps::RunScan;
use dagmar_api::{ApprovalRequest, Cancellation, MetricPages, RunAccess, RunLog};
use dagmar_daemon::{clock, user};
use dagmar_history::cluster::history::ClusterHistory;
use dagmar_proto::v1;
use dagmar_raft_io::handle::{PROPOSAL_ATTEMPTS_MAX, ROWS_PER_READ};
use dagmar_raft_io::quarantine;
use dagmar_raft_io::refusals::{check_reply, leader_changed_error, no_such_run, refusal_error};
use dagmar_run_log::Submission;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::timeline::{Timeline, TimelineQuery, timeline};
use dagmar_run_log::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, WatchDetail,
};
use dagmar_scheduler::command::{ImportRun, RetryStep, SubmitRun};
use dagmar_scheduler::query;
use dagmar_scheduler::query::LeaderView;
use dagmar_state_machine::State;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::query::wait_reasons;
use dagmar_state_types::payload::{StagedPart, encode_parameters};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::ids::{LogIndex, RequestId, RunId, check_run_id};
use dagmar_types::step_path::{format_step_path, format_step_reference};
use dagmar_types::value::Value;

use super::wait_messages::{self, Liveness, LockHolders};
use crate::RunLaunch;
use crate::engine::live_runs::{
    LiveRuns, change_streams, copied_run, log_streams, progress_of, run_log_of,
};

/// How many pending approvals an error message lists.
const LISTED_APPROVALS_MAX: usize = 5;

impl LiveRuns {
    /// Finds the pending approval that a request names, or the only one if it names no step.
    fn find_pending_approval(
        &self,
        run: &RunId,
        request: &ApprovalRequest,
    ) -> Result<query::PendingApproval, Error> {
        // A map can have too many approvals to list them on the driver's thread.
        let (state, _) = self.copy_of_run(run)?;
        let pending = query::pending_approvals(&state, copied_run(&state, run)?.number());
        let mut matching = pending.iter().filter(|approval| {
            request
                .path
                .as_deref()
                .is_none_or(|path| path == &*approval.path)
        });
        match (matching.next(), matching.next()) {
            (Some(approval), None) => Ok(approval.clone()),
            _ => Err(approval_mismatch_error(run, request, &pending)),
        }
    }

    fn store_outage(&self) -> Option<Explanation> {
        let error = self.store_probe.lock().clone().err()?;
        Some(Explanation {
            operator_details: [vec![error.message], error.details].concat(),
            ..Explanation::new("", "the store is unavailable; steps that need it wait")
        })
    }

    /// Reasons for workers that are connected but currently unable to work.
    fn host_faults(&self) -> Result<Vec<Explanation>, Error> {
        /// One cause can affect thousands of workers at once.
        const LISTED_FAULTS_MAX: usize = 20;

        let faults = self.logs.host_faults();
        if faults.is_empty() {
            return Ok(Vec::new());
        }
        let namespace = self.namespace.clone();
        self.read_with_time(move |state, _| {
            let describe = |id, reason: &str| {
                let worker = state.worker(state.worker_no(state.scoped_worker_id(id))?)?;
                let is_relevant =
                    worker.ready_session.is_some() && worker.namespaces.contains(&namespace);
                let visible = state.redact_fault(worker.namespaces, reason);
                let mut fault = Explanation::new("", format!("worker {} {visible}", worker.name));
                if visible != reason {
                    fault.operator_details.push(reason.to_owned());
                }
                is_relevant.then_some(fault)
            };

            faults
                .into_iter()
                .filter_map(|(worker, reason)| match worker {
                    None => Some(Explanation::new(
                        "",
                        format!("no step can start on this host: {reason}"),
                    )),
                    Some(id) => describe(id, &reason),
                })
                .take(LISTED_FAULTS_MAX)
                .collect()
        })
    }

    /// The reason to show for a quarantined run.
    fn quarantine_reason(&self, run: &RunId) -> Option<Explanation> {
        self.scoped().is_quarantined(run).then(|| Explanation {
            details: vec![format!(
                "restart the coordinators without `--quarantine {run}`"
            )],
            ..Explanation::new(
                "",
                format!("the run is quarantined: {}", quarantine::DESCRIPTION),
            )
        })
    }

    /// Watches the only run of this process from its beginning, even if it is not submitted yet.
    pub fn follow(&self, detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        change_streams::follow(self, detail)
    }

    /// Writes a new run or generation to the log, and returns its name. The log of a local run has no
    /// `history`: its directory reserves its name.
    ///
    /// Large parts are first staged in the log in chunks, and the command names them by hash.
    /// Another client's submission of the same graph may consume them at any moment, and then
    /// everything is staged again.
    pub fn launch(
        &self,
        RunLaunch { submission, import }: &RunLaunch,
        history: Option<&ClusterHistory>,
    ) -> Result<RunId, Error> {
        let generation = import.as_ref().map_or(0, |import| import.generation);
        let context = self.encode_context(submission, generation)?;
        let encoded_parameters = encode_parameters(&submission.parameters);
        for _ in 0..PROPOSAL_ATTEMPTS_MAX {
            let graph = self.stage_payload(StagedPart::Graph, &submission.graph)?;
            let parameters = self.stage_payload(StagedPart::Parameters, &encoded_parameters)?;
            let (Some(graph), Some(parameters)) = (graph, parameters) else {
                continue;
            };

            let lookup = history.map(|history| history.lookup(submission));
            let submit = SubmitRun {
                request: submission.request,
                run: submission.run.clone(),
                is_generated_id: submission.is_id_generated,
                tag: submission.tag.clone(),
                graph,
                parameters,
                context: context.clone(),
                history: lookup.transpose()?.unwrap_or_default(),
            };
            let command = match import {
                None => Command::Submit(submit),
                Some(import) => {
                    let Some(steps) = self.stage_payload(StagedPart::Steps, &import.steps)? else {
                        continue;
                    };
                    Command::Import(Box::new(ImportRun {
                        submit,
                        generation,
                        steps,
                    }))
                }
            };

            match self.handle.propose_with_retries(&command)? {
                Reply::Submitted { run, .. } => return Ok(run),
                Reply::Refused(Refusal::NotStaged) => {}
                // The id was looked up in an index that is too far behind. Update it and try again.
                Reply::Refused(Refusal::StaleHistory) => {
                    if let Some(history) = history {
                        catch_up_for_lookup(history, submission)?;
                    }
                }
                reply => {
                    check_reply(reply)?;
                    let message = "unexpected reply to a submission";
                    return Err(Error::new(Code::Internal, message));
                }
            }
        }
        Err(refusal_error(Refusal::NotStaged))
    }

    /// Fills in the fields of a run's context that the coordinator decides, and encodes it.
    fn encode_context(&self, submission: &Submission, generation: u32) -> Result<Vec<u8>, Error> {
        let mut context = submission.context.clone();
        // Overwrite what the client has sent, so that it cannot submit to another namespace.
        context.namespace = self.namespace.to_field();
        context.uid_seed = submission.uid_seed(generation);
        // Only a submission of this process itself has no submitter yet.
        context.submitter.get_or_insert_with(user::submitter);
        context.validate()?;
        Ok(Vec::from(context.to_bytes()))
    }

    pub fn submit(&self, submission: Submission) -> Result<RunId, Error> {
        let import = None;
        self.launch(&RunLaunch { submission, import }, None)
    }

    /// Discards the results of a local run that came after the entry `synced`. The same entry of
    /// the log pauses the run, so that the caller can follow or cancel it before any step starts.
    pub fn discard_results_and_pause(
        &self,
        run: &RunId,
        request: RequestId,
        synced: LogIndex,
    ) -> Result<(), Error> {
        let discard = Command::DiscardResults {
            run: run.clone(),
            synced,
        };
        let pause = Command::Pause {
            namespace: self.namespace.clone(),
            request,
            run: run.clone(),
            by: Some("dagmar".to_owned()),
        };
        self.propose_batch(&[discard, pause])
    }

    /// Names the steps of a run that no current worker can run, and its undefined pools.
    pub fn unschedulable_steps(&self, run: &RunId) -> Result<Vec<String>, Error> {
        let namespace = self.namespace.clone();
        let id = run.clone();
        let read = move |state: &State| {
            let counts = state.worker_counts(|served| served.contains(&namespace));
            let connected = counts.of(&[
                query::WorkerCondition::Connected,
                query::WorkerCondition::Unhealthy,
            ]);

            let run = state.within(&namespace).find_run(&id);
            let mut lines = if connected.workers == 0 {
                let has_any_joined = counts.all().workers > 0;
                vec![wait_messages::no_workers_message(has_any_joined)]
            } else {
                wait_messages::unschedulable_messages(run.map_or_else(Vec::new, |run| {
                    query::unschedulable_steps(state, run.number())
                }))
            };

            let pools = run
                .into_iter()
                .flat_map(|run| state.within(&namespace).undefined_pools(run.graph()));
            lines.extend(pools.map(|name| wait_messages::undefined_pool_message(&name)));
            lines
        };
        self.read(read)
    }

    /// Reads the state without building a run log, because the web UI polls even large runs.
    fn scan<T>(
        &self,
        run: &RunId,
        read: impl FnOnce(RunScan<'_>) -> Result<T, Error>,
    ) -> Result<T, Error> {
        let (state, running_trials) = self.copy_of_run(run)?;
        let view = copied_run(&state, run)?.with_running(&running_trials);
        let mut entries = view.node_records().map(Ok);
        read(RunScan {
            graph: view.graph(),
            record: &view.record(),
            entries: &mut entries,
        })
    }
}

impl RunAccess for LiveRuns {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        let (state, running_trials) = self.copy_of_run(run)?;
        let hold = self.handle.hold(copied_run(&state, run)?.number());
        run_log_of(state, running_trials, run, Some(hold))
    }

    fn initial_parameters(&self, run: &RunId) -> Result<Vec<(Arc<str>, Value)>, Error> {
        let scope = self.read_run(run, |view| view.initial_scope().clone())?;
        Ok(scope.flatten().into_iter().collect())
    }

    fn timeline(&self, run: &RunId, query: &TimelineQuery) -> Result<Timeline, Error> {
        self.scan(run, |run| {
            timeline(run.graph, run.record, run.entries, query)
        })
    }

    fn progress(&self, run: &RunId, max_steps: usize) -> Result<RunProgress, Error> {
        let progress = self.read_run(run, move |view| {
            let is_short = max_steps == 0 || view.root_len() <= ROWS_PER_READ as u64;
            is_short.then(|| progress_of(view, max_steps))
        })?;
        if let Some(progress) = progress {
            return Ok(progress);
        }

        // Selecting the steps visits all of them, which would take too long on the driver's thread.
        let (state, running_trials) = self.monotonic().copy_of_run(run)?;
        let view = copied_run(&state, run)?.with_running(&running_trials);
        Ok(progress_of(&view, max_steps))
    }

    fn watch(&self, run: &RunId, detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        change_streams::watch(self, run, detail, None)
    }

    fn watch_after(
        &self,
        run: &RunId,
        detail: WatchDetail,
        after: LogIndex,
    ) -> Result<Receiver<RunChange>, Error> {
        change_streams::watch(self, run, detail, Some(after))
    }

    fn logs(
        &self,
        run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        log_streams::logs(self, run, query)
    }

    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error> {
        self.scan(&check_run_id(&request.run_id)?, |run| {
            crate::views::diagram::lay_out(run, request)
        })
    }

    fn running_steps(
        &self,
        request: &v1::ListRunningStepsRequest,
    ) -> Result<v1::ListRunningStepsResponse, Error> {
        self.scan(&check_run_id(&request.run_id)?, |run| {
            crate::views::running_steps::list(run, &*self.logs, request)
        })
    }

    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error> {
        self.scan(&check_run_id(&request.run_id)?, |run| {
            crate::views::failures::list(run, request)
        })
    }

    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error> {
        self.scan(&check_run_id(&request.run_id)?, |run| {
            crate::views::items::list(run, &*self.logs, request)
        })
    }

    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error> {
        if request.usage {
            // This makes the workers send the points that they have collected.
            self.running_steps(&v1::ListRunningStepsRequest {
                run_id: request.run_id.clone(),
                path: request.path.clone(),
                include_stacks: false,
            })?;
        }
        let run_log = self.run_log(&check_run_id(&request.run_id)?)?;
        crate::views::metrics::stream(run_log, self.logs.clone(), request)
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &Cancellation) -> Result<(), Error> {
        if self.scoped().is_quarantined(run) {
            // No condition of a quarantined run is evaluated, so its finalizers would wait forever.
            return self.cancel_without_finalizers(run, request, reason);
        }
        let run = run.clone();
        let reason = reason.to_string();
        self.handle.propose_durably(&Command::Cancel {
            namespace: self.namespace.clone(),
            request,
            run,
            reason,
        })
    }

    fn cancel_without_finalizers(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
    ) -> Result<(), Error> {
        // The first cancellation of a run starts its finalizers, and a second one ends them. Both
        // commands share a log entry here, so no finalizer gets to run.
        let cancel = |request| Command::Cancel {
            namespace: self.namespace.clone(),
            request: RequestId(request),
            run: run.clone(),
            reason: reason.to_string(),
        };
        // Inverting the bits gives a second request id that is stable if the client retries.
        self.propose_batch(&[cancel(request.0), cancel(!request.0)])
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        let run = run.clone();
        let by = by.map(str::to_owned);
        self.handle.propose_durably(&Command::Pause {
            namespace: self.namespace.clone(),
            request,
            run,
            by,
        })
    }

    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
        by: Option<&str>,
    ) -> Result<(), Error> {
        let RetrySelection::Named(steps) = selection else {
            return Err(
                Error::new(Code::StillRunning, format!("{run} has not ended yet"))
                    .with_help(format!(
                        "dagmar retry {run} --step NAME    retries a failed step now"
                    ))
                    .with_help(format!("dagmar why {run}")),
            );
        };

        // Each step is a separate request, whose id is stable if the client retries the call.
        for (index, path) in (0..).zip(steps) {
            let request = RequestId(request.0.wrapping_add(index));
            let help = format!(
                "dagmar retry {run} --step {}    after the run has ended",
                shell_quote(&format_step_path(&path))
            );
            self.handle
                .propose_durably(&Command::RetryStep(RetryStep {
                    namespace: self.namespace.clone(),
                    request,
                    run: run.clone(),
                    path,
                    by: by.map(str::to_owned),
                }))
                .map_err(|error| match error.code {
                    Code::StillRunning => error.with_help(help),
                    _ => error,
                })?;
        }
        Ok(())
    }

    fn approve(&self, run: &RunId, request: &ApprovalRequest) -> Result<Arc<str>, Error> {
        for _ in 0..PROPOSAL_ATTEMPTS_MAX {
            let approval = self.find_pending_approval(run, request)?;
            let ApprovalRequest {
                is_approved,
                user,
                role,
                comment,
                ..
            } = request;
            let user = if user.is_empty() {
                "the local token"
            } else {
                user
            };

            let decision = dagmar_run_log::ApprovalDecision {
                is_approved: *is_approved,
                user: user.to_owned(),
                comment: comment.clone(),
                decided_at: clock::wall(),
            };
            approval
                .authorize(&decision, *role)
                .map_err(|denial| denial_error(run, &approval.path, denial))?;
            match self
                .handle
                .propose(Command::decide_approval(&approval, decision))?
            {
                // Somebody else has decided first. Look up the pending approvals again.
                Reply::Refused(Refusal::NotAwaitingApproval) => {}
                reply => {
                    check_reply(reply)?;
                    return Ok(approval.path);
                }
            }
        }
        Err(leader_changed_error())
    }

    fn explain(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error> {
        let namespace = self.namespace.clone();
        let id = run.clone();
        let path = path.map(str::to_owned);
        let read = move |state: &State, leader: LeaderView<'_>| {
            let number = state.within(&namespace).find_run(&id)?.number();
            let running_trials = leader.running_trials(number);
            let reasons = wait_reasons(state, running_trials, number, path.as_deref());
            Some((path, reasons, state.log_time().max(leader.now)))
        };

        let reasons = self.handle.read_with_leader(read)?;
        let (path, reasons, now) = reasons.ok_or_else(|| no_such_run(run))?;
        let with_quarantine = |mut reasons: Vec<Explanation>| {
            // An empty list tells the caller that the step does not exist, so it must stay empty.
            let is_found = path.is_none() || !reasons.is_empty();
            if is_found && let Some(reason) = self.quarantine_reason(run) {
                reasons.insert(0, reason);
            }
            reasons
        };

        if let [query::WaitReason::RunEnded { .. }] = reasons[..] {
            // The run has ended but is not archived yet. Explain it as its archive would.
            let run_log = self.run_log(run)?;
            let reasons =
                crate::views::explain::why(&run_log.record, run_log.entries, path.as_deref())?;
            return Ok(with_quarantine(reasons));
        }

        let inspections = self.logs.inspect(wait_messages::gpu_queries(&reasons));
        let holders = LockHolders {
            of_pool: &|pool| self.logs.pool_occupancy(pool),
            of_paths: &|step| self.logs.path_holder(step),
            of_gpus: &|worker, fence| inspections.get(&worker)?.gpu_waits.get(&fence.0).cloned(),
        };
        let mut reasons =
            wait_messages::render_reasons(path.as_deref(), reasons, now, Liveness::Live, holders);
        if path.is_none() || !reasons.is_empty() {
            let outage = self.store_outage().into_iter();
            reasons.splice(..0, outage.chain(self.host_faults()?));
        }
        Ok(with_quarantine(reasons))
    }
}

/// Updates the index in which the id of a submission is looked up.
fn catch_up_for_lookup(history: &ClusterHistory, submission: &Submission) -> Result<(), Error> {
    match history.catch_up() {
        // During a rebuild, `ClusterHistory::lookup` makes a generated id unique without the index.
        Err(_) if submission.is_id_generated && history.rebuild_error().is_some() => Ok(()),
        result => result,
    }
}

fn denial_error(run: &RunId, path: &str, denial: query::ApprovalDenial) -> Error {
    let step = format_step_reference(run, path);
    let command = format!("dagmar approve {}", shell_quote(&step));
    match denial {
        query::ApprovalDenial::NeedsRole(role) => Error::new(
            Code::Forbidden,
            format!("deciding on {step} requires the {role} role"),
        )
        .with_help(format!("ask an {role} to run: {command}")),
        query::ApprovalDenial::NeedsSecondPerson => Error::new(
            Code::Forbidden,
            format!("{step} must be approved by a second person"),
        )
        .with_detail("you have submitted, started or retried this run")
        .with_help(format!("ask a colleague to run: {command}")),
    }
}

/// The error for an approval that matches no step, or several.
fn approval_mismatch_error(
    run: &RunId,
    request: &ApprovalRequest,
    pending: &[query::PendingApproval],
) -> Error {
    let message = match (request.path.as_deref().map(format_step_path), pending) {
        (Some(path), _) => format!("{run}/{path} is not waiting for approval"),
        (None, []) => format!("{run} is not waiting for approval"),
        (None, all) => format!("{} steps of {run} are waiting for approval", all.len()),
    };

    let mut error = Error::new(Code::NotFound, message);
    if pending.is_empty() {
        return error.with_help(format!("dagmar why {run}"));
    }
    for approval in pending.iter().take(LISTED_APPROVALS_MAX) {
        let step = format_step_reference(run, &approval.path);
        error = error.with_help(format!("dagmar approve {}", shell_quote(&step)));
    }
    error
}

#[cfg(test)]
mod tests;
