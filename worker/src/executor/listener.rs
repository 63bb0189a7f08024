//! The listener: turns events of the supervisor into reports for the agent.

use std::path::PathBuf;
use std::sync::Arc;

use dagmar_common::code;
use dagmar_common::ids::Fence;
use dagmar_common::lease::{Begun, Ending, ExitReason, Outcome, OutputValue};
use dagmar_common::output::OutputKind;
use dagmar_common::time::{Span, WallTime};
use dagmar_supervisor::protocol::{
    self, Cause, Event, Exit, Exited, ListedTask, StartStep, Started,
};
use rustix::io::Errno;
use tracing::{debug, error, info, warn};

use super::trials::{Report, Running, Shared, not_started, now};
use crate::logs::segments::Finished;
use crate::logs::tail::Tail;
use crate::logs::{LogText, Stream};
use crate::records::RecordedProcess;
use crate::stages::Ended;
use crate::supervisor::Notice;
use crate::task::{outputs, secrets};
use crate::virtual_environment::VirtualEnvironment;

pub struct Listener {
    shared: Arc<Shared>,
    reports: Vec<Report>,
    /// Output files of reported tasks, and whether each has an exports file. They are deleted only
    /// after the outcomes are recorded, because a daemon killed before that must read them again.
    reported_outputs: Vec<(PathBuf, bool)>,
}

impl Listener {
    pub fn new(shared: Arc<Shared>) -> Self {
        Listener { shared, reports: Vec::new(), reported_outputs: Vec::new() }
    }

    /// Takes one notice, and returns the reports that can be passed on now: their outcomes are
    /// recorded, and the logs that they name are written.
    pub fn take(&mut self, notice: Notice<'_>) -> Vec<Report> {
        match notice {
            Notice::Event(event) => {
                self.take_event(event);
                return Vec::new();
            }
            Notice::Pause => {}
            Notice::Closed { asked, has_served } => self.closed(asked, has_served),
            // Another daemon reports the running trials from now on.
            Notice::Detached => self.shared.trials().lost = true,
        }
        if self.reports.iter().any(|report| !matches!(report, Report::Begun(_))) {
            self.shared.logs.write();
        }
        let records = &mut self.shared.trials().records;
        for report in &self.reports {
            if let Report::Finished(outcome) = report {
                records.finished(outcome);
            }
        }
        match records.write() {
            Ok(()) => {
                for (output, collects_exports) in self.reported_outputs.drain(..) {
                    outputs::remove(&output, collects_exports);
                }
            }
            // After a crash only the files have the outputs.
            Err(error) => error!("cannot record finished steps yet: {error}"),
        }
        std::mem::take(&mut self.reports)
    }

    fn take_event(&mut self, event: Event<'_>) {
        match event {
            Event::Output { head, bytes } => {
                let stream = match head.stream {
                    protocol::Stream::Stdout => Stream::Stdout,
                    protocol::Stream::Stderr => Stream::Stderr,
                };
                let (at, omitted) = (Some(WallTime(head.at_us)), head.omitted);
                let text = LogText { stream, at, omitted, bytes };
                self.shared.logs.append_at(Fence(head.fence), head.position, text);
            }
            Event::Started(started) => self.began(&started),
            Event::Exited(exited) => self.exited(&exited),
            Event::NotStarted { fence, step, errno } => {
                self.could_not_start(Fence(fence), step, errno);
            }
            Event::NeverBegan { fence } => self.returned(Fence(fence), false),
            Event::Refused { fence, started } => {
                warn!("the supervisor refused to start trial {fence}; given back");
                self.returned(Fence(fence), started);
            }
            Event::Listed(tasks) => self.listed(&tasks),
            Event::StartsCold { why } => info!("Python functions start without a fork: {why}"),
            Event::Welcome { .. } => {}
        }
    }

    /// Returns the trials of an earlier daemon that neither run nor have ended: the supervisor
    /// never heard of them.
    fn listed(&mut self, tasks: &[ListedTask]) {
        let mut unconfirmed = std::mem::take(&mut self.shared.trials().unconfirmed);
        tasks.iter().for_each(|task| {
            unconfirmed.remove(&Fence(task.fence));
        });
        unconfirmed.into_iter().for_each(|fence| self.returned(fence, false));
    }

    fn began(&mut self, started: &Started) {
        let (fence, at) = (Fence(started.fence), WallTime(started.wall_us));
        let mut trials = self.shared.trials();
        let Some(running) = trials.running.get_mut(&fence) else { return };
        debug!(%fence, pid = started.pid, "a process began");
        running.began = Some(at);
        let process = RecordedProcess { fence, pid: started.pid, boot_us: started.boot_us };
        trials.records.began(process);
        self.reports.push(Report::Begun(Begun { fence, at }));
    }

    fn exited(&mut self, exited: &Exited) {
        let fence = Fence(exited.fence);
        debug!(%fence, exit = ?exited.exit, cause = ?exited.cause, "a process ended");
        let Some(running) = self.shared.trials().end(fence) else { return };
        let (ending, mut outputs, complaint) = match ending_of(exited) {
            None => {
                self.shared.logs.finish(fence, exited.dropped, false);
                outputs::remove(&running.output, running.given.is_some());
                self.reports.push(Report::Returned { fence, started: true });
                return;
            }
            Some(Ending::Succeeded) => {
                // A trial that publishes files needs its output files until it is published.
                if !running.publishes {
                    self.reported_outputs.push((running.output.clone(), running.given.is_some()));
                }
                succeeded(&running, &|bytes| {
                    let text =
                        LogText { stream: Stream::Stderr, at: Some(now()), omitted: 0, bytes };
                    self.shared.logs.append(fence, text);
                })
            }
            Some(ending) => {
                let mut code = outputs::identities(&running.output);
                outputs::remove(&running.output, running.given.is_some());
                let identities = code.len();
                code.retain(|one| {
                    OutputKind::CodeIdentity.name_in(&one.name) != Some(code::OUT_OF_MEMORY)
                });
                let is_reported_oom = code.len() < identities;
                let is_oom =
                    is_reported_oom || was_killed(&ending) && self.shared.kills.explain_one();
                let out_of_memory = Ending::Failed(ExitReason::OutOfMemory);
                (if is_oom { out_of_memory } else { ending }, code, String::new())
            }
        };
        self.shared.trials().cold.ended(running.fork, &ending);
        let environment = running.environment.as_ref().and_then(VirtualEnvironment::identity);
        outputs.extend(environment.map(|packages| code::output(code::PACKAGES, &packages)));
        let failed = matches!(ending, Ending::Failed(_));
        let finished = self.shared.logs.finish(fence, exited.dropped, failed);
        let took = Span(exited.took_us);
        let outcome = Outcome {
            fence,
            ending,
            began: running.began.unwrap_or_else(|| WallTime(now().0 - took.0 as i64)),
            took,
            outputs,
            log: finished.place,
            last_lines: with_complaint(&finished, &complaint).into(),
        };
        let publishes = running.publishes || outputs::need_catalog(&outcome.outputs);
        let report = if publishes && ending != Ending::Cancelled {
            let (task, directory) = running.place;
            let (output, workspace) = (running.output, running.workspace);
            let masks = running.masks.map(Box::new);
            let ended = Ended { task, directory, output, workspace, masks };
            self.shared.trials().ended.insert(fence, ended);
            Report::Ended(outcome)
        } else {
            Report::Finished(outcome)
        };
        self.reports.push(report);
    }

    fn could_not_start(&mut self, fence: Fence, step: StartStep, errno: i32) {
        let Some(running) = self.shared.trials().end(fence) else { return };
        self.shared.logs.finish(fence, 0, false);
        let (program, error) = (&running.program, Errno::from_raw_os_error(errno));
        let text = match (step, error) {
            (StartStep::Program, Errno::NOENT) => format!(
                "cannot start `{program}`: there is no such program; \
                 is it installed, and is its directory in PATH?"
            ),
            (StartStep::Program, Errno::ACCESS) => {
                format!(
                    "cannot start `{program}`: it is a directory or may not be executed; \
                     try chmod +x on a file"
                )
            }
            (StartStep::Program, Errno::TOOBIG) => format!(
                "cannot start `{program}`: its command and its environment are larger than the \
                 system allows; put a long script into a file"
            ),
            (StartStep::Program, _) => format!("cannot start `{program}`: {error}"),
            (StartStep::Directory, _) => {
                let directory = running.place.1.display();
                format!(
                    "cannot start `{program}`: its directory {directory} cannot be entered: {error}"
                )
            }
            (StartStep::Guard, _) => {
                format!("cannot start `{program}`: nothing could guard it: {error}")
            }
            (StartStep::Lock, _) => {
                format!("cannot start `{program}`: its mutex cannot be locked: {error}")
            }
            (StartStep::Pipes, _) => {
                format!("cannot start `{program}`: no pipes for what it writes: {error}")
            }
        };
        if is_host_fault(error) {
            outputs::remove(&running.output, running.given.is_some());
            warn!("{text}; the step is tried again");
            self.reports.push(Report::Returned { fence, started: false });
        } else {
            self.reports.push(Report::Finished(not_started(fence, &text, errno)));
        }
    }

    fn returned(&mut self, fence: Fence, started: bool) {
        debug!(%fence, started, "a trial is given back");
        let known = self.shared.trials().end(fence).is_some();
        self.shared.logs.finish(fence, 0, false);
        self.reports.extend(known.then_some(Report::Returned { fence, started }));
    }

    /// Returns every trial without an outcome, since no process of this supervisor runs any more.
    fn closed(&mut self, asked: bool, has_served: bool) {
        let mut trials = self.shared.trials();
        trials.lost = true;
        if !asked {
            trials.records.kill_open();
        }
        let mut left: Vec<Fence> = trials.running.keys().copied().collect();
        left.sort_unstable();
        for fence in left {
            let Some(running) = trials.end(fence) else { continue };
            outputs::remove(&running.output, running.given.is_some());
            self.shared.logs.finish(fence, 0, false);
            // Its start event may be lost, so the trial counts as started, unless the supervisor
            // itself never came up, as on a host that has run out of processes.
            self.reports.push(Report::Returned { fence, started: has_served });
        }
        if !asked {
            self.reports.push(Report::SupervisorLost { has_served });
        }
    }
}

/// Whether the host is temporarily out of processes, memory, files or space.
fn is_host_fault(error: Errno) -> bool {
    matches!(
        error,
        Errno::AGAIN | Errno::NOMEM | Errno::MFILE | Errno::NFILE | Errno::NOSPC | Errno::DQUOT
    )
}

/// The ending for an exit; None if we stopped the process, which yields no outcome.
fn ending_of(exited: &Exited) -> Option<Ending> {
    Some(match (exited.cause, exited.exit) {
        (Cause::Killed | Cause::Shutdown | Cause::Deadline, _) => return None,
        (Cause::Stopped, _) => Ending::Cancelled,
        (Cause::TimeLimit, _) => Ending::Failed(ExitReason::TimeLimit),
        (Cause::Itself, Exit::Code(0)) => Ending::Succeeded,
        (Cause::Itself, Exit::Code(code)) => Ending::Failed(ExitReason::Code(code)),
        (Cause::Itself, Exit::Signal(signal)) => Ending::Failed(ExitReason::Signal(signal)),
    })
}

/// Whether the process, or the last one that a shell started, was killed.
fn was_killed(ending: &Ending) -> bool {
    const KILLED: u8 = 9;
    match ending {
        Ending::Failed(ExitReason::Signal(signal)) => *signal == KILLED,
        Ending::Failed(ExitReason::Code(code)) => *code == 128 + KILLED,
        _ => false,
    }
}

/// The ending of a process that exited with 0: a failure if its outputs cannot be read. `report`
/// appends to the log of the process.
fn succeeded(running: &Running, report: &dyn Fn(&[u8])) -> (Ending, Vec<OutputValue>, String) {
    let given = running.given.as_ref();
    let collected = outputs::collect(&running.output, given, &running.returns, &running.kinds);
    match collected {
        Ok(mut outputs) => {
            if let Some(masks) = &running.masks {
                report(secrets::mask_outputs(masks, &mut outputs).as_bytes());
            }
            (Ending::Succeeded, outputs, String::new())
        }
        Err(bad) => {
            let masked = running.masks.as_ref().map(|masks| masks.text(&bad.to_string()));
            let complaint = masked.unwrap_or_else(|| bad.to_string());
            (Ending::Failed(ExitReason::BadOutput), Vec::new(), complaint)
        }
    }
}

/// Appends the worker's own error message to the last lines of the task.
fn with_complaint(finished: &Finished, complaint: &str) -> String {
    if complaint.is_empty() {
        return finished.last_lines.clone();
    }
    let mut tail = Tail::default();
    tail.push(Stream::Stdout, finished.last_lines.as_bytes());
    tail.push(Stream::Stderr, complaint.as_bytes());
    tail.lines()
}
