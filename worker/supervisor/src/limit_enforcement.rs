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
    /// The main process, which leads the process group.
    leader: u32,
    /// The fence in the environment of its processes. In a resident process it is that of the
    /// first task, and so may differ from that of the current one.
    marked_fence: Option<u64>,
    limits: Limits,
    peak_memory: u64,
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
    /// This supervisor's mark, which tells its orphans from those of a nested supervisor.
    mark: Vec<u8>,
}

struct Findings {
    samples: Vec<(Target, Sample)>,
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
            for (target, sample) in samples.iter() {
                match target.owner {
                    Owner::Task { index, fence } => self.apply_task_sample(index, fence, sample),
                    Owner::ForkServer => self.apply_server_sample(target, sample, now),
                }
            }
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
                leader: pid,
                marked_fence: None,
                limits,
                // Nobody asks for its peak, so no effort is spent on finding it.
                peak_memory: u64::MAX,
            });
        }
        if targets.is_empty() {
            self.watchdog.next_round = Some(now + SAMPLE_INTERVAL_US);
            return;
        }

        let orphans = self.orphan_roots();
        let mark = self.environments.mark().to_vec();
        self.watchdog.next_round = None;

        // The thread ends only with this process.
        let _ = self.watchdog.rounds.send(Round {
            targets,
            orphans,
            mark,
        });
    }

    fn target(&mut self, task_index: u32) -> Option<Target> {
        let task = self.tasks.get_mut(task_index)?;
        let process = task
            .process
            .as_ref()
            .filter(|process| process.leader_exit().is_none())?;
        Some(Target {
            owner: Owner::Task {
                index: task_index,
                fence: task.fence,
            },
            leader: process.pid.as_raw_nonzero().get().unsigned_abs(),
            marked_fence: Some(task.marked_fence()),
            limits: task.limits,
            peak_memory: process.meter.total.peak_memory,
        })
    }

    fn apply_server_sample(&mut self, target: &Target, sample: &Sample, now: u64) {
        let servers = &mut self.fork_servers;
        if servers.stop_if_above(target.leader, sample, target.limits, now) {
            self.refresh_fork_servers(now);
        }
    }

    fn apply_task_sample(&mut self, task_index: u32, fence: u64, sample: &Sample) {
        // The task may have ended while the thread was sampling, and its index been reused.
        let task = self.tasks.get_mut(task_index);
        let Some(task) = task.filter(|task| task.fence == fence) else {
            return;
        };
        if task.is_idle && !self.shared_sets.has_items(task) {
            return;
        }
        let Some(process) = &mut task.process else {
            return;
        };
        let sampled_breach = process.meter.judge(sample, task.limits);
        if let Some(cause) = process.cgroup_breach().or(sampled_breach) {
            process.kill_above_limit(cause);
        }
    }
}

/// An orphaned process, with what links it to a task.
struct Orphan {
    pid: u32,
    group: u32,
    /// None unless the process has the mark of this supervisor.
    fence: Option<u64>,
}

impl Orphan {
    /// None if the process is gone.
    fn inspect(pid: u32, supervisor_mark: &[u8]) -> Option<Orphan> {
        let marks = procfs::marks_of(pid);
        let is_ours = marks.supervisor.as_deref() == Some(supervisor_mark);
        Some(Orphan {
            pid,
            group: procfs::stat(pid)?.group,
            fence: if is_ours { marks.fence } else { None },
        })
    }

    fn belongs_to(&self, target: &Target) -> bool {
        let has_its_fence = self.fence.is_some() && self.fence == target.marked_fence;
        self.group == target.leader || has_its_fence
    }
}

impl Round {
    fn run(self) -> Findings {
        let started_us = clock::thread_cpu_us();
        let orphans: Vec<Orphan> = self
            .orphans
            .iter()
            .filter_map(|pid| Orphan::inspect(*pid, &self.mark))
            .collect();

        let mut samples = Vec::with_capacity(self.targets.len());
        for target in self.targets {
            let mut roots = vec![target.leader];
            for orphan in &orphans {
                if orphan.belongs_to(&target) {
                    roots.push(orphan.pid);
                }
            }
            let sample = sample_trees(roots, target.limits, target.peak_memory);
            samples.push((target, sample));
        }
        Findings {
            samples,
            cost_us: clock::thread_cpu_us().saturating_sub(started_us),
        }
    }
}

/// Samples some processes with their descendants. Parents are read first, so that a child that is
/// reaped meanwhile does not count twice.
fn sample_trees(mut pids: Vec<u32>, limits: Limits, known_peak: u64) -> Sample {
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

        let status = read(pid, "status");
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

    sample.memory = combined_memory(&sizes, limits.memory, known_peak);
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
/// unless the exact value could be a new peak or decides whether the limit is exceeded.
fn combined_memory(sizes: &[ProcessSize], limit: Option<u64>, known_peak: u64) -> u64 {
    let largest = sizes.iter().map(|size| size.bytes).max().unwrap_or(0);
    let sum: u64 = sizes.iter().map(|size| size.bytes).sum();
    let tolerated_error = sum / 16;
    let affects_peak = sum > known_peak && sum - largest > tolerated_error;
    let affects_verdict = limit.is_some_and(|limit| (largest..sum).contains(&limit));
    if !affects_peak && !affects_verdict {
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
    unreclaimable_in(&read(pid, "status"))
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

/// Empty if the process is gone. Its name, which is in some files, need not be UTF-8.
fn read(pid: u32, file: &str) -> String {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The size in a line such as `VmHWM:  812 kB`; 0 if there is none.
fn bytes_in(text: &str, label: &str) -> u64 {
    let kib = text
        .lines()
        .find_map(|line| line.strip_prefix(label)?.strip_suffix("kB"));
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
