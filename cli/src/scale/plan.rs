//! Decides how many workers to start, based on the queued steps and on earlier jobs.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::graph::{GPUS, MEMORY, Placement, SecretLocation, amount_of};
use dagmar_common::ids::Digest;
use dagmar_common::record::words::{format_requirements, format_span_short};
use dagmar_common::time::{BootTime, Span};

use super::{Job, Jobs};

/// Time allowed for a worker's startup and shutdown, in addition to that of its steps.
const MARGIN: Span = Span::from_secs(120);
/// Initial backoff after a job that produced no usable worker; it doubles with each failure.
const REST: Span = Span::from_secs(10);
const REST_DOUBLED_MAX: u32 = 6;

/// The limits of a worker pool.
#[derive(Clone, Debug, Default)]
pub struct Pool {
    pub name: String,
    /// Maximum concurrent jobs, including pending ones.
    pub max_workers: u32,
    /// Steps per worker.
    pub steps_each: u32,
    /// Labels and resources that each worker of the pool has.
    pub labels: Vec<(String, String)>,
    pub resources: Vec<(String, u64)>,
    pub lifetime: Span,
    /// How long a job may stay pending; None means no limit.
    pub start_within: Option<Span>,
}

/// A group of queued steps with the same requirements and time limit.
#[derive(Clone, Debug, Default)]
pub struct Waiting {
    pub steps: u64,
    pub cpu_millis: u32,
    pub placement: Placement,
    pub time_limit: Option<Span>,
}

/// A snapshot of the cluster and the external scheduler.
#[derive(Clone, Debug, Default)]
pub struct Look {
    pub waiting: Vec<Waiting>,
    /// The pool's pending and running jobs.
    pub jobs: Jobs,
    /// All workers that have joined, by name.
    pub workers: BTreeMap<String, JoinedWorker>,
}

/// A worker as the coordinator knows it, which may differ from what its job asked for.
#[derive(Clone, Debug, Default)]
pub struct JoinedWorker {
    pub labels: Vec<(String, String)>,
    pub ends_in: Option<Span>,
    pub is_idle: bool,
}

/// The state of the autoscaler between polls.
pub struct Scaler {
    pool: Pool,
    /// The number of queued steps of each kind at the last poll; None before the first poll.
    before: Option<BTreeMap<String, u64>>,
    /// Jobs whose workers have not joined yet, with the time they were first seen.
    starting: BTreeMap<String, BootTime>,
    /// Backoffs for the kinds of requirements whose last job produced no usable worker.
    rests: BTreeMap<String, KindBackoff>,
    /// Reduced limits on steps per job, for kinds whose larger job was rejected or could never
    /// start.
    smaller: BTreeMap<String, u64>,
}

/// The backoff before the next job of a kind.
#[derive(Clone, Copy, Debug)]
struct KindBackoff {
    /// Consecutive jobs that produced no usable worker.
    failures: u32,
    until: BootTime,
}

/// The problems found in one poll.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct PoolReview {
    /// Workers that cannot take the steps for which they were started, each with the reason.
    pub useless: Vec<(String, String)>,
    /// Jobs that ended before their worker joined.
    pub failed: Vec<String>,
    /// Pending jobs to cancel, each with the external scheduler's reason; None if it only timed
    /// out.
    pub hopeless: Vec<(String, Option<String>)>,
    /// Requirements that no worker of this pool can meet.
    pub unfit: Vec<String>,
}

impl Scaler {
    pub fn new(pool: Pool) -> Self {
        let (starting, rests, smaller) = Default::default();
        Scaler { pool, before: None, starting, rests, smaller }
    }

    /// Checks the outcome of earlier jobs. Call this first in each poll.
    pub fn review(&mut self, now: BootTime, seen: &Look) -> PoolReview {
        if self.before.is_none() {
            // Adopt the jobs that an earlier autoscaler submitted.
            let is_unproven = |job: &&String| seen.workers.get(*job).is_none_or(|it| it.is_idle);
            let jobs = seen.jobs.keys().filter(is_unproven);
            self.starting.extend(jobs.map(|job| (job.clone(), now)));
        }
        let unfit = seen.waiting.iter().filter(|waiting| !self.pool.serves(&waiting.placement));
        let unfit = unfit.map(|it| format_requirements(it.cpu_millis, &it.placement)).collect();
        // First, so that only jobs without a worker are left for the other two.
        let useless = self.useless(now, seen);
        PoolReview {
            useless,
            failed: self.missed(now, seen),
            hopeless: self.hopeless(now, seen),
            unfit,
        }
    }

    /// Decides which jobs to start now. `submit` returns whether the external scheduler accepted a
    /// job; the slot of a rejected job goes to other steps. Job names count up from `random`.
    pub fn start(
        &mut self,
        now: BootTime,
        seen: &Look,
        mut random: u32,
        submit: &mut dyn FnMut(&Job) -> bool,
    ) {
        let mut kinds = BTreeMap::new();
        let mut room = u64::from(self.pool.max_workers).saturating_sub(seen.jobs.len() as u64);
        for waiting in &seen.waiting {
            let prefix = self.pool.prefix(waiting);
            for _ in 0..self.wanted(now, seen, waiting).min(room) {
                random = random.wrapping_add(1);
                let job = self.pool.job(waiting, self.steps_each(waiting));
                let job = Job { name: format!("{prefix}{random:08x}"), ..job };
                if !submit(&job) {
                    self.shrink(waiting);
                    self.forget(now, std::iter::once(&job.name));
                    break;
                }
                self.starting.insert(job.name, now);
                room -= 1;
            }
            kinds.insert(prefix, waiting.steps);
        }
        self.smaller.retain(|kind, _| kinds.contains_key(kind));
        self.before = Some(kinds);
    }

    /// The number of these steps that the next job is sized for.
    fn steps_each(&self, waiting: &Waiting) -> u64 {
        let most = self.smaller.get(&self.pool.prefix(waiting)).copied();
        // If fewer steps are queued than fit, a smaller worker is enough.
        waiting.steps.min(most.unwrap_or(self.pool.steps_each.into())).max(1)
    }

    /// Halves the size of future jobs for these steps: a node may fit each step, but not all of
    /// them.
    fn shrink(&mut self, waiting: &Waiting) {
        self.smaller.insert(self.pool.prefix(waiting), self.steps_each(waiting) / 2);
    }

    /// Records that a job could not be cancelled and still occupies its slot.
    pub fn stays(&mut self, now: BootTime, job: &str) {
        self.starting.insert(job.to_owned(), now);
    }

    /// The number of additional jobs that these steps need.
    fn wanted(&self, now: BootTime, seen: &Look, waiting: &Waiting) -> u64 {
        let prefix = self.pool.prefix(waiting);
        let most = match self.rests.get(&prefix) {
            _ if !self.pool.serves(&waiting.placement) => 0,
            Some(rest) if now < rest.until => 0,
            // Probe with a single job, which leaves capacity for other steps.
            Some(_) => 1,
            None => u64::MAX,
        };
        // A step that is queued only briefly between two others needs no worker of its own.
        let before = self.before.as_ref().map(|kinds| kinds.get(&prefix).copied().unwrap_or(0));
        let steps = before.unwrap_or(u64::MAX).min(waiting.steps);
        let needed = steps.div_ceil(self.pool.steps_on(waiting, self.steps_each(waiting)));
        // If an idle worker cannot take the steps, an identical one would be idle too.
        let is_stuck = |worker: &JoinedWorker| worker.is_idle && worker.lack(waiting).is_some();
        let jobs = seen.jobs.keys().filter(|job| job.starts_with(&prefix));
        let unused = jobs.filter(|job| seen.workers.get(*job).is_none_or(is_stuck));
        needed.min(most).saturating_sub(unused.count() as u64)
    }

    /// The new workers that cannot take their steps. Any other new worker resets the backoff of its
    /// kind.
    fn useless(&mut self, now: BootTime, seen: &Look) -> Vec<(String, String)> {
        let mut useless = Vec::new();
        for (job, worker) in &seen.workers {
            if self.starting.remove(job).is_none() {
                continue;
            }
            let waiting = seen.waiting.iter().find(|it| self.pool.prefix(it) == kind_of(job));
            if let Some(lack) = waiting.and_then(|waiting| worker.lack(waiting)) {
                useless.push((job.clone(), lack));
            } else {
                self.rests.remove(kind_of(job));
            }
        }
        self.forget(now, useless.iter().map(|(job, _)| job));
        useless
    }

    /// The jobs that ended before their worker joined. Each triggers a backoff.
    fn missed(&mut self, now: BootTime, seen: &Look) -> Vec<String> {
        let is_gone = |job: &&String| !seen.jobs.contains_key(*job);
        let failed: Vec<String> = self.starting.keys().filter(is_gone).cloned().collect();
        self.forget(now, failed.iter());
        failed
    }

    /// The jobs that can never start, or have waited for too long.
    fn hopeless(&mut self, now: BootTime, seen: &Look) -> Vec<(String, Option<String>)> {
        let patience = self.pool.start_within;
        let jobs = self.starting.iter().filter_map(|(job, since)| {
            let reason = seen.jobs.get(job).cloned().flatten();
            let is_late = patience.is_some_and(|patience| now >= *since + patience);
            (reason.is_some() || is_late).then(|| (job.clone(), reason))
        });
        let hopeless: Vec<_> = jobs.collect();
        for waiting in &seen.waiting {
            let kind = self.pool.prefix(waiting);
            if hopeless.iter().any(|(job, reason)| reason.is_some() && kind_of(job) == kind) {
                self.shrink(waiting);
            }
        }
        self.forget(now, hopeless.iter().map(|(job, _)| job));
        hopeless
    }

    /// Starts or extends the backoff for the kinds of these jobs.
    fn forget<'a>(&mut self, now: BootTime, jobs: impl Iterator<Item = &'a String>) {
        let mut kinds = BTreeSet::new();
        for job in jobs {
            self.starting.remove(job);
            kinds.insert(kind_of(job));
        }
        for kind in kinds {
            let failures = self.rests.get(kind).map_or(0, |rest| rest.failures);
            let until = now + Span(REST.0 << failures.min(REST_DOUBLED_MAX));
            self.rests.insert(kind.to_owned(), KindBackoff { failures: failures + 1, until });
        }
    }
}

impl JoinedWorker {
    /// The reason why this worker cannot take these steps. Only secrets and time need checking:
    /// everything else is set on the worker's command line.
    fn lack(&self, waiting: &Waiting) -> Option<String> {
        let mut missing = waiting.placement.requires.iter().filter(|it| !self.labels.contains(it));
        if let Some((place, name)) = missing.find_map(|(key, _)| SecretLocation::of_label(key)) {
            return Some(match place {
                SecretLocation::Variable => format!("the job has no variable `{name}`"),
                SecretLocation::File => format!("the host has no file for the secret `{name}`"),
            });
        }
        let (left, limit) = self.ends_in.zip(waiting.time_limit).filter(|(left, it)| left < it)?;
        let (left, limit) = (format_span_short(left), format_span_short(limit));
        Some(format!("the job ends in {left}, and the steps have a `timeout` of {limit}"))
    }
}

impl Pool {
    /// The name prefix of all jobs for this kind of step. It is deterministic, so that a new
    /// autoscaler recognizes the jobs of an earlier one.
    fn prefix(&self, waiting: &Waiting) -> String {
        let mut needs = format_requirements(waiting.cpu_millis, &waiting.placement);
        needs.extend(waiting.time_limit.map(|limit| format!(" for {}", limit.0)));
        format!("{}-{}-", self.name, &Digest::of(needs.as_bytes()).to_string()[..6])
    }

    /// Whether this pool's workers have the labels and custom resources that a step requires. CPUs,
    /// memory and GPUs are requested per job.
    fn serves(&self, placement: &Placement) -> bool {
        let amounts =
            placement.amounts.iter().filter(|(name, _)| ![MEMORY, GPUS].contains(&&**name));
        placement.allows(&self.labels)
            && amounts.into_iter().all(|(name, need)| amount_of(&self.resources, name) >= *need)
    }

    /// An unnamed job, sized for `steps` of these steps.
    fn job(&self, waiting: &Waiting, steps: u64) -> Job {
        let amount = |name| amount_of(&waiting.placement.amounts, name);
        let cpus = (u64::from(waiting.cpu_millis) * steps).div_ceil(1_000).max(1);
        Job {
            name: String::new(),
            cpus: u32::try_from(cpus).unwrap_or(u32::MAX),
            memory_mib: (amount(MEMORY) * steps).div_ceil(1 << 20),
            gpus: amount(GPUS) * steps,
            time_limit: waiting.time_limit.map(|limit| Span(self.lifetime.0 + limit.0 + MARGIN.0)),
        }
    }

    /// The number of these steps that such a worker can run concurrently. It is higher if each
    /// needs only a fraction of a CPU.
    fn steps_on(&self, waiting: &Waiting, steps: u64) -> u64 {
        let cpus = self.job(waiting, steps).cpus;
        match waiting.placement.amounts.is_empty() {
            true => u64::from(cpus) * 1_000 / u64::from(waiting.cpu_millis.max(1)),
            false => steps,
        }
        .max(1)
    }
}

/// Whether an autoscaler generated this name. An ordinary host may be called `dagmar-worker-1`.
pub fn is_of_pool(pool: &str, name: &str) -> bool {
    let is_hex = |part: &str, length| part.len() == length && u32::from_str_radix(part, 16).is_ok();
    let parts = name.strip_prefix(pool).and_then(|rest| rest.strip_prefix('-')?.split_once('-'));
    parts.is_some_and(|(kind, own)| is_hex(kind, 6) && is_hex(own, 8))
}

/// The part of a job's name that all jobs of its kind have.
fn kind_of(job: &str) -> &str {
    job.rfind('-').map_or(job, |dash| &job[..=dash])
}

#[cfg(test)]
mod tests;
