//! What the running attempts of all tenants use now, where they are, and why others wait for GPUs.
//!
//! Supervisors report usage by themselves, and it is added to the curve of each attempt. Nothing
//! else leaves the worker until somebody asks. The lock here is never held for long, so a tenant
//! that hangs cannot keep the others from being inspected.

use std::collections::HashMap;
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::time::Instant;

use dagmar_daemon::clock;
use dagmar_environment::host::supervisor::RequestSender;
use dagmar_files::logs::segments::LogStore;
use dagmar_files::logs::usage_curve::UsageCurve;
use dagmar_files::logs::{LogStream, LogText};
use dagmar_proto::convert::duration;
use dagmar_proto::v1;
use dagmar_supervisor::protocol::{CurrentUsage, Request, RequestBatch};
use dagmar_supervisor::sync::lock;
use dagmar_types::graph::{MEMORY, Task, amount_of};
use dagmar_types::ids::Fence;
use dagmar_types::limits::STACKS_TIMEOUT;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::usage::GpuUsage;

use crate::executor::gpus::GpuMeter;

/// An older total is from a supervisor whose tasks have all ended.
const TOTAL_AGE_MAX: Span = Span::from_secs(8);

#[derive(Default)]
pub struct Inspector {
    state: Mutex<State>,
    /// Notified when stacks arrive, and when an attempt ends.
    changed: Condvar,
}

#[derive(Default)]
struct State {
    attempts: HashMap<Fence, RunningAttempt>,
    gpu_waits: HashMap<Fence, v1::GpuWait>,
    /// By the id of their processes.
    supervisors: HashMap<u32, Supervisor>,
}

struct Supervisor {
    requests: RequestSender,
    total: CurrentUsage,
    reported_at: WallTime,
}

struct RunningAttempt {
    task: Arc<Task>,
    pid: u32,
    started_at: WallTime,
    usage: Option<CurrentUsage>,
    gpus: Option<GpuMeter>,
    curve: UsageCurve,
    /// The latest answer, and when it arrived.
    stacks: Option<(Instant, String)>,
}

impl Inspector {
    /// Describes those of the requested attempts that are running, and brings their curves in `logs`
    /// up to date. Blocks while stacks are read.
    pub fn inspect(&self, query: &v1::InspectionQuery, logs: &LogStore) -> v1::Inspection {
        let fences = Vec::from_iter(query.fences.iter().copied().map(Fence));
        let asked_at = Instant::now();
        let mut state = match query.stacks_bytes_max {
            0 => lock(&self.state),
            _ => self.await_stacks(&fences, asked_at),
        };

        let now = clock::wall();
        let mut inspection = v1::Inspection {
            total: Some(state.total(now)),
            ..v1::Inspection::default()
        };
        let mut curves = Vec::new();
        for fence in fences {
            if let Some(wait) = state.gpu_waits.get(&fence) {
                inspection.gpu_waits.insert(fence.0, wait.clone());
            }
            if let Some(attempt) = state.attempts.get_mut(&fence) {
                let mut process = attempt.describe(now);
                if let Some(stacks) = attempt.stacks_since(asked_at) {
                    let end = stacks.floor_char_boundary(query.stacks_bytes_max as usize);
                    stacks[..end].clone_into(&mut process.stacks);
                }
                inspection.processes.insert(fence.0, process);
                curves.push((fence, attempt.curve.take_lines(now)));
            }
        }
        drop(state);
        append_curves(logs, curves);
        inspection
    }

    fn await_stacks(&self, fences: &[Fence], asked_at: Instant) -> MutexGuard<'_, State> {
        let mut batch = RequestBatch::default();
        for fence in fences {
            batch.push(&Request::ReadStacks { fence: fence.0 });
        }
        // A supervisor ignores the fences of other tenants.
        let mut senders = Vec::new();
        for supervisor in lock(&self.state).supervisors.values() {
            senders.push(supervisor.requests.clone());
        }
        for sender in senders {
            sender.try_send(&batch);
        }

        let is_pending = |state: &mut State| {
            let mut attempts = fences.iter().filter_map(|fence| state.attempts.get(fence));
            attempts.any(|attempt| attempt.stacks_since(asked_at).is_none())
        };
        let timeout = STACKS_TIMEOUT.as_std();
        let waited = self
            .changed
            .wait_timeout_while(lock(&self.state), timeout, is_pending);
        waited.unwrap_or_else(PoisonError::into_inner).0
    }

    pub(crate) fn add_supervisor(&self, pid: u32, requests: RequestSender) {
        let supervisors = &mut lock(&self.state).supervisors;
        supervisors.retain(|_, supervisor| supervisor.requests.is_open());
        let supervisor = Supervisor {
            requests,
            total: CurrentUsage::default(),
            reported_at: WallTime::default(),
        };
        supervisors.insert(pid, supervisor);
    }

    pub(crate) fn begin(
        &self,
        fence: Fence,
        task: &Arc<Task>,
        pid: u32,
        started_at: WallTime,
        gpus: Option<GpuMeter>,
    ) {
        let attempt = RunningAttempt {
            task: task.clone(),
            pid,
            started_at,
            usage: None,
            gpus,
            curve: UsageCurve::new(started_at),
            stacks: None,
        };
        lock(&self.state).attempts.entry(fence).or_insert(attempt);
    }

    /// Completes the curve of an attempt, and returns what it has made of its GPUs. Call it before
    /// its log is closed.
    pub(crate) fn end(&self, fence: Fence, logs: &LogStore) -> Option<GpuUsage> {
        let mut attempt = lock(&self.state).attempts.remove(&fence)?;
        self.changed.notify_all();
        attempt.curve.end_point();
        append_curves(logs, [(fence, attempt.curve.take_lines(clock::wall()))]);
        attempt.gpus?.finish()
    }

    pub(crate) fn has_gpu_waits(&self) -> bool {
        !lock(&self.state).gpu_waits.is_empty()
    }

    pub(crate) fn set_gpu_wait(&self, fence: Fence, wait: v1::GpuWait) {
        lock(&self.state).gpu_waits.insert(fence, wait);
    }

    pub(crate) fn end_gpu_wait(&self, fence: Fence) {
        lock(&self.state).gpu_waits.remove(&fence);
    }

    pub(crate) fn add_usage(
        &self,
        supervisor_pid: u32,
        total: CurrentUsage,
        tasks: &[(u64, CurrentUsage)],
        logs: &LogStore,
    ) {
        let now = clock::wall();
        let mut state = lock(&self.state);
        if let Some(supervisor) = state.supervisors.get_mut(&supervisor_pid) {
            supervisor.total = total;
            supervisor.reported_at = now;
        }

        let mut curves = Vec::new();
        for (fence, usage) in tasks {
            // A plugin may run its step anywhere, and only its own process was measured.
            if let Some(attempt) = state.attempts.get_mut(&Fence(*fence))
                && attempt.task.environment.executor.is_none()
            {
                attempt.usage = Some(*usage);
                let gpus = attempt.gpus.as_mut().and_then(GpuMeter::sample);
                attempt.curve.add(*usage, gpus, now);
                if attempt.curve.is_batch_due(now) {
                    curves.push((Fence(*fence), attempt.curve.take_lines(now)));
                }
            }
        }
        drop(state);
        append_curves(logs, curves);
    }

    pub(crate) fn set_stacks(&self, fence: Fence, text: &str) {
        if let Some(attempt) = lock(&self.state).attempts.get_mut(&fence) {
            attempt.stacks = Some((Instant::now(), text.to_owned()));
        }
        self.changed.notify_all();
    }
}

impl State {
    fn total(&self, now: WallTime) -> v1::CurrentUsage {
        let mut total = v1::CurrentUsage::default();
        for supervisor in self.supervisors.values() {
            if now.since(supervisor.reported_at) <= TOTAL_AGE_MAX {
                let CurrentUsage { cpu_millis, memory } = supervisor.total;
                total.cpu_millis = total.cpu_millis.saturating_add(cpu_millis);
                total.memory_bytes = total.memory_bytes.saturating_add(memory);
            }
        }
        total
    }
}

impl RunningAttempt {
    fn describe(&mut self, now: WallTime) -> v1::RunningProcess {
        let gpus = self.gpus.as_mut().and_then(GpuMeter::sample);
        v1::RunningProcess {
            pid: self.pid,
            elapsed: Some(duration(now.since(self.started_at))),
            usage: self.usage.map(|usage| v1::CurrentUsage {
                cpu_millis: usage.cpu_millis,
                memory_bytes: usage.memory,
            }),
            requested_cpu_millis: self.task.resources.cpu_millis,
            requested_memory_bytes: amount_of(&self.task.placement.amounts, MEMORY),
            stacks: String::new(),
            gpu: gpus.map(|usage| v1::CurrentGpuUsage {
                utilization_percent: usage.utilization_percent,
                memory_bytes: usage.memory_bytes,
            }),
        }
    }

    fn stacks_since(&self, time: Instant) -> Option<&str> {
        let (arrived_at, text) = self.stacks.as_ref()?;
        (*arrived_at >= time).then_some(text)
    }
}

fn append_curves(logs: &LogStore, curves: impl IntoIterator<Item = (Fence, String)>) {
    for (fence, lines) in curves {
        if !lines.is_empty() {
            let text = LogText::new(LogStream::Usage, None, lines.as_bytes());
            logs.append(fence, text);
        }
    }
}
