//! The watchdog: samples the processes of running tasks and of importing fork servers, and kills
//! those that are above their limits.
//!
//! The kernel reports usage only for processes that their parents have waited for, and only the
//! memory of the largest. Samples add the rest. They also enforce the limits of a task without a
//! cgroup. Reading /proc can take long, so a thread does it.

use std::collections::HashSet;
use std::os::fd::OwnedFd;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::{fs, io};

use crate::event_loop::Supervisor;
use crate::limits::{SAMPLE_COST_FACTOR, SAMPLE_INTERVAL_MAX_US, SAMPLE_INTERVAL_US};
use crate::protocol::{ExitCause, Limits, Usage};
use crate::task_processes::{Orphan, TaskProcesses};
use crate::{clock, procfs};

/// The usage of a task's processes. A resident process keeps it from task to task.
#[derive(Clone, Copy, Debug, Default)]
pub struct Meter {
    total: Usage,
    /// The CPU time of earlier tasks.
    reported_cpu_us: u64,
    was_above_memory_limit: bool,
}

impl Meter {
    /// Adds a measurement of the usage since the start of the process. Samples and the kernel's
    /// report at the exit can each be too low, so the highest value is kept.
    pub fn observe(&mut self, usage: Usage) {
        self.total.cpu_us = self.total.cpu_us.max(usage.cpu_us);
        self.total.peak_memory = self.total.peak_memory.max(usage.peak_memory);
    }

    /// The usage of the task that has just ended.
    pub fn end_task(&mut self) -> Usage {
        let earlier_us = std::mem::replace(&mut self.reported_cpu_us, self.total.cpu_us);
        Usage {
            cpu_us: self.total.cpu_us - earlier_us,
            ..self.total
        }
    }

    /// Adds a sample, and returns the limit that it exceeds.
    pub fn judge(&mut self, sample: &Sample, limits: Limits) -> Option<ExitCause> {
        self.observe(sample.usage);
        if limits
            .processes
            .is_some_and(|limit| sample.threads > u64::from(limit))
        {
            return Some(ExitCause::ProcessLimit);
        }

        let limit = limits.memory?;
        let is_above = sample.memory > limit;
        // Between vfork and exec a child shares its parent's memory, which then counts twice. So
        // kill only after two samples in a row, or if one process alone is above the limit.
        let is_certain = self.was_above_memory_limit || sample.largest_memory > limit;
        self.was_above_memory_limit = is_above;
        (is_above && is_certain).then_some(ExitCause::MemoryLimit)
    }
}

/// The processes of a task at one time.
#[derive(Clone, Copy, Debug, Default)]
pub struct Sample {
    usage: Usage,
    threads: u64,
    /// Memory that the kernel cannot reclaim: mapped files do not count, and shared pages count
    /// once.
    memory: u64,
    /// The same for the largest process.
    largest_memory: u64,
}

/// A running task or an importing fork server to sample.
struct Target {
    owner: Owner,
    processes: TaskProcesses,
    limits: Limits,
}

/// What a round has found out about a target.
struct Finding {
    target: Target,
    sample: Sample,
    /// The processes of its container, whose limits are up to the container's engine.
    of_container: Option<Sample>,
}

#[derive(Clone, Copy)]
enum Owner {
    Task { index: u32, fence: u64 },
    ForkServer,
}

/// A request to the watchdog thread: one sample of every running task.
struct Round {
    targets: Vec<Target>,
    orphans: Vec<u32>,
    supervisor_mark: Vec<u8>,
}

struct Findings {
    samples: Vec<Finding>,
    /// The CPU time that the round took.
    cost_us: u64,
}

pub struct Watchdog {
    rounds: Sender<Round>,
    findings: Receiver<Findings>,
    /// None while the thread is sampling.
    next_round: Option<u64>,
}

impl Watchdog {
    pub fn start(waker: Arc<OwnedFd>) -> io::Result<Self> {
        let (rounds, requested) = channel::<Round>();
        let (found, findings) = channel();
        let serve = move || {
            for round in requested {
                // Without a reader, the supervisor is exiting.
                let _ = found.send(round.run());
                let _ = rustix::io::write(&*waker, &1_u64.to_ne_bytes());
            }
        };

        std::thread::Builder::new()
            .name("watchdog".into())
            .stack_size(128 << 10)
            .spawn(serve)?;
        Ok(Watchdog {
            rounds,
            findings,
            next_round: Some(0),
        })
    }

    pub fn next_round(&self) -> Option<u64> {
        self.next_round
    }
}

impl Supervisor {
    /// Applies the samples that have arrived, and asks for the next ones when they are due.
    pub(crate) fn watch_usage(&mut self, now: u64) {
        if let Ok(Findings { samples, cost_us }) = self.watchdog.findings.try_recv() {
            let interval = cost_us
                .saturating_mul(SAMPLE_COST_FACTOR)
                .clamp(SAMPLE_INTERVAL_US, SAMPLE_INTERVAL_MAX_US);
            self.watchdog.next_round = Some(now + interval);
            for finding in samples {
                match finding.target.owner {
                    Owner::Task { index, fence } => self.apply_task_sample(index, fence, finding),
                    Owner::ForkServer => self.apply_server_sample(&finding, now),
                }
            }
            self.report_usage_if_due(now);
        }

        if self.tasks.is_empty() || self.watchdog.next_round.is_none_or(|at| now < at) {
            return;
        }
        let mut targets: Vec<Target> = self
            .tasks
            .indices()
            .into_iter()
            .chain(self.shared_sets.busy_indices())
            .filter_map(|task_index| self.target(task_index))
            .collect();
        for (pid, limits) in self.fork_servers.importing() {
            targets.push(Target {
                owner: Owner::ForkServer,
                processes: TaskProcesses::of_fork_server(pid),
                limits,
            });
        }
        if targets.is_empty() {
            self.watchdog.next_round = Some(now + SAMPLE_INTERVAL_US);
            return self.report_usage_if_due(now);
        }

        let orphans = self.orphan_roots();
        let supervisor_mark = self.environments.mark().to_vec();
        self.watchdog.next_round = None;

        // The thread ends only with this process.
        let _ = self.watchdog.rounds.send(Round {
            targets,
            orphans,
            supervisor_mark,
        });
    }

    fn target(&self, task_index: u32) -> Option<Target> {
        let task = self.tasks.get(task_index)?;
        Some(Target {
            owner: Owner::Task {
                index: task_index,
                fence: task.fence,
            },
            processes: TaskProcesses::of(task)?,
            limits: task.limits,
        })
    }

    fn apply_server_sample(&mut self, Finding { target, sample, .. }: &Finding, now: u64) {
        let servers = &mut self.fork_servers;
        if servers.stop_if_above(target.processes.leader, sample, target.limits, now) {
            self.refresh_fork_servers(now);
        }
    }

    fn apply_task_sample(&mut self, task_index: u32, fence: u64, finding: Finding) {
        // The task may have ended while the thread was sampling, and its index been reused.
        let task = self.tasks.get_mut(task_index);
        let Some(task) = task.filter(|task| task.fence == fence) else {
            return;
        };
        let is_idle = task.is_idle && !self.shared_sets.has_items(task);
        let Some(process) = &mut task.process else {
            return;
        };

        task.container = finding.target.processes.container;
        let of_command = match task.container {
            Some(_) => finding.of_container,
            None => Some(finding.sample),
        };
        if let Some(sample) = of_command {
            process.gauge.observe(sample.usage.cpu_us, sample.memory);
        }
        if is_idle {
            return;
        }

        let sampled_breach = process.meter.judge(&finding.sample, task.limits);
        if let Some(cause) = process.cgroup_breach().or(sampled_breach) {
            process.kill_above_limit(cause);
        }
    }
}

impl Round {
    fn run(self) -> Findings {
        let started_us = clock::thread_cpu_us();
        let orphans = Orphan::inspect_all(&self.orphans, &self.supervisor_mark);
        let mut samples = Vec::with_capacity(self.targets.len());
        for mut target in self.targets {
            let container = target.processes.find_container();
            samples.push(Finding {
                sample: sample_trees(target.processes.roots(&orphans), target.limits),
                of_container: container.map(|first| sample_trees(vec![first], Limits::default())),
                target,
            });
        }
        Findings {
            samples,
            cost_us: clock::thread_cpu_us().saturating_sub(started_us),
        }
    }
}

/// Samples some processes with their descendants. Parents are read first, so that a child that is
/// reaped meanwhile does not count twice.
fn sample_trees(mut pids: Vec<u32>, limits: Limits) -> Sample {
    let mut seen: HashSet<u32> = pids.iter().copied().collect();
    let mut sample = Sample::default();
    let mut sizes = Vec::new();
    let mut next = 0;
    while let Some(&pid) = pids.get(next) {
        next += 1;
        let Some(stat) = procfs::stat(pid) else {
            continue;
        };
        if limits.is_best_effort {
            // It may have been forked before its parent was marked.
            procfs::mark_best_effort(pid);
        }

        let status = procfs::read(pid, "status");
        let size = unreclaimable_in(&status);
        sizes.push(ProcessSize { pid, bytes: size });
        sample.usage.cpu_us += stat.cpu_us;
        sample.usage.peak_memory = sample.usage.peak_memory.max(bytes_in(&status, "VmHWM:"));
        sample.largest_memory = sample.largest_memory.max(size);
        sample.threads += u64::from(stat.threads);

        // Stop at the limit: a fork bomb grows faster than this loop can read it.
        if limits
            .processes
            .is_some_and(|limit| sample.threads > u64::from(limit))
        {
            return sample;
        }

        for child in procfs::children(pid) {
            if seen.insert(child) {
                pids.push(child);
            }
        }
    }

    sample.memory = combined_memory(&sizes, limits.memory);
    sample.usage.peak_memory = sample.usage.peak_memory.max(sample.memory);
    sample
}

struct ProcessSize {
    pid: u32,
    /// Unreclaimable memory, including the pages that it shares with other processes.
    bytes: u64,
}

/// The memory of several processes together.
///
/// They may share pages, so the exact value lies between the largest size and the sum of all sizes.
/// Finding it makes the kernel walk their page tables. The largest size is therefore used instead,
/// unless the exact value could be much higher, or decides whether the limit is exceeded.
fn combined_memory(sizes: &[ProcessSize], limit: Option<u64>) -> u64 {
    let largest = sizes.iter().map(|size| size.bytes).max().unwrap_or(0);
    let sum: u64 = sizes.iter().map(|size| size.bytes).sum();
    let tolerated_error = sum / 16;
    let is_uncertain = sum - largest > tolerated_error;
    let affects_verdict = limit.is_some_and(|limit| (largest..sum).contains(&limit));
    if !is_uncertain && !affects_verdict {
        return largest;
    }

    let exact: u64 = sizes
        .iter()
        .map(|size| proportional_size(size.pid, size.bytes))
        .sum();
    exact.max(largest)
}

/// The memory of a process that the kernel cannot reclaim.
pub fn unreclaimable_memory(pid: u32) -> u64 {
    unreclaimable_in(&procfs::read(pid, "status"))
}

fn unreclaimable_in(status: &str) -> u64 {
    bytes_in(status, "RssAnon:") + bytes_in(status, "RssShmem:")
}

/// The memory of a process, with each page divided among those that share it.
fn proportional_size(pid: u32, resident_size: u64) -> u64 {
    match fs::read_to_string(format!("/proc/{pid}/smaps_rollup")) {
        Ok(text) => bytes_in(&text, "Pss_Anon:") + bytes_in(&text, "Pss_Shmem:"),
        // A process must not hide its memory by making itself undumpable.
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => resident_size,
        Err(_) => 0,
    }
}

/// The size in a line such as `VmHWM:  812 kB`; 0 if there is none.
fn bytes_in(text: &str, label: &str) -> u64 {
    let kib = procfs::field(text, label).and_then(|size| size.strip_suffix("kB"));
    kib.and_then(|kib| kib.trim().parse::<u64>().ok())
        .unwrap_or(0)
        << 10
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMITS: Limits = Limits {
        memory: Some(100),
        processes: Some(4),
        is_best_effort: false,
    };

    fn holding(memory: u64, largest_memory: u64) -> Sample {
        Sample {
            memory,
            largest_memory,
            threads: 4,
            ..Sample::default()
        }
    }

    #[test]
    fn a_sum_above_the_limit_must_be_seen_twice_in_a_row() {
        let mut meter = Meter::default();
        for sample in [
            holding(100, 100),
            holding(120, 60),
            holding(60, 60),
            holding(120, 60),
        ] {
            assert_eq!(meter.judge(&sample, LIMITS), None);
        }

        assert_eq!(
            meter.judge(&holding(120, 60), LIMITS),
            Some(ExitCause::MemoryLimit)
        );
    }

    #[test]
    fn one_large_process_or_one_thread_too_many_is_a_breach_at_once() {
        let judge = |sample, limits| Meter::default().judge(&sample, limits);
        assert_eq!(
            judge(holding(101, 101), LIMITS),
            Some(ExitCause::MemoryLimit)
        );
        let crowded = Sample {
            threads: 5,
            ..holding(101, 101)
        };
        assert_eq!(judge(crowded, LIMITS), Some(ExitCause::ProcessLimit));
        assert_eq!(judge(crowded, Limits::default()), None);
    }

    #[test]
    fn each_task_of_a_resident_process_gets_its_own_cpu_time() {
        let mut meter = Meter::default();
        meter.observe(Usage {
            cpu_us: 30,
            peak_memory: 7,
        });
        meter.observe(Usage {
            cpu_us: 20,
            peak_memory: 9,
        });
        assert_eq!(
            meter.end_task(),
            Usage {
                cpu_us: 30,
                peak_memory: 9
            }
        );

        meter.observe(Usage {
            cpu_us: 35,
            peak_memory: 8,
        });
        assert_eq!(
            meter.end_task(),
            Usage {
                cpu_us: 5,
                peak_memory: 9
            }
        );
    }
}
