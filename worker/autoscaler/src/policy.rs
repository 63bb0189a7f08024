//! The scaling policy: how many workers to start, given the queued steps and earlier jobs. No I/O.
//!
//! Steps with the same requirements and time limit form a class. Each job is sized for one class.
//!
//! For example, 10 queued steps of one CPU with `steps_per_worker` 4 call for three jobs of four
//! CPUs, less those that are still pending. A job is named `GROUP-CLASS-SUFFIX`, where `CLASS` is a
//! hash of the requirements.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::formatting::format_span_short;
use dagmar_types::graph::{
    GPU_SHARE, GPUS, MEMORY, Placement, SecretLocation, WHOLE_GPU, amount_of, format_requirements,
};
use dagmar_types::ids::Digest;
use dagmar_types::time::{BootTime, Span};

use crate::job::{ActiveJobs, Job};

/// Time allowed for a worker's startup and shutdown, in addition to that of its steps.
const STARTUP_MARGIN: Span = Span::from_secs(120);
/// Initial backoff after a job that produced no usable worker; it doubles with each failure.
const BACKOFF_INITIAL: Span = Span::from_secs(10);
const BACKOFF_DOUBLINGS_MAX: u32 = 6;

/// The workers that one autoscaler starts, and their limits. Users name it with `--pool`.
#[derive(Clone, Debug, Default)]
pub struct ScalingGroup {
    pub name: String,
    /// Maximum concurrent jobs, including pending ones.
    pub max_workers: u32,
    pub steps_per_worker: u32,
    /// Labels and resources that each worker of the group has.
    pub labels: Vec<(String, String)>,
    pub resources: Vec<(String, u64)>,
    pub lifetime: Span,
    /// How long a job may stay pending; None means no limit.
    pub start_timeout: Option<Span>,
}

/// The queued steps of one class.
#[derive(Clone, Debug, Default)]
pub struct Demand {
    pub(crate) steps: u64,
    pub(crate) cpu_millis: u32,
    pub(crate) placement: Placement,
    pub(crate) time_limit: Option<Span>,
}

/// A snapshot of the cluster and the external scheduler.
#[derive(Clone, Debug, Default)]
pub struct Observation {
    pub(crate) demand: Vec<Demand>,
    /// The group's pending and running jobs.
    pub(crate) jobs: ActiveJobs,
    /// All workers that have joined, by name.
    pub(crate) workers: SortedMap<String, JoinedWorker>,
}

/// A worker as the coordinator knows it, which may differ from what its job asked for.
#[derive(Clone, Debug, Default)]
pub struct JoinedWorker {
    pub(crate) labels: Vec<(String, String)>,
    pub(crate) ends_in: Option<Span>,
    pub(crate) is_idle: bool,
}

/// The state of the autoscaler between polls. A class is keyed by the prefix of its job names,
/// `GROUP-CLASS-`.
#[derive(Default)]
pub struct ScalingPolicy {
    group: ScalingGroup,
    /// The number of queued steps of each class at the last poll; None before the first poll.
    previous_demand: Option<SortedMap<String, u64>>,
    /// Jobs whose workers have not joined yet, with the time they were first seen.
    pending: SortedMap<String, BootTime>,
    /// Backoffs for the classes of requirements whose last job produced no usable worker.
    backoffs: SortedMap<String, Backoff>,
    /// Reduced limits on steps per job, for classes whose larger job was rejected or could never
    /// start.
    size_limits: SortedMap<String, u64>,
}

/// The backoff before the next job of a class.
#[derive(Clone, Copy, Debug, Default)]
struct Backoff {
    /// Consecutive jobs that produced no usable worker.
    failures: u32,
    until: BootTime,
}

/// The problems found in one poll.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct ScalingReview {
    /// Workers that cannot take the steps for which they were started, each with the reason.
    pub(crate) unusable_workers: Vec<(String, String)>,
    /// Jobs that ended before their worker joined.
    pub(crate) failed_jobs: Vec<String>,
    pub(crate) stuck_jobs: Vec<StuckJob>,
    /// Requirements that no worker of this group can meet.
    pub(crate) unsatisfiable: Vec<String>,
}

/// A pending job to cancel.
#[derive(Debug, PartialEq, Eq)]
pub struct StuckJob {
    pub(crate) name: String,
    /// Why the external scheduler can never start it; None if it has only timed out.
    pub(crate) reason: Option<String>,
}

impl ScalingPolicy {
    pub fn new(group: ScalingGroup) -> Self {
        ScalingPolicy {
            group,
            ..ScalingPolicy::default()
        }
    }

    pub fn group(&self) -> &ScalingGroup {
        &self.group
    }

    /// Checks the outcome of earlier jobs. Call this first in each poll.
    pub fn review(&mut self, now: BootTime, observed: &Observation) -> ScalingReview {
        if self.previous_demand.is_none() {
            // This is the first poll. Adopt the jobs that an earlier autoscaler submitted, except
            // those whose workers are busy and thus known to be usable.
            for job in observed.jobs.keys() {
                let worker = observed.workers.get(job);
                if worker.is_none_or(|worker| worker.is_idle) {
                    self.pending.insert(job.clone(), now);
                }
            }
        }

        let unsatisfiable = observed
            .demand
            .iter()
            .filter(|demand| !self.group.satisfies(&demand.placement))
            .map(|demand| format_requirements(demand.cpu_millis, &demand.placement))
            .collect();

        // The order matters: each of the three checks removes the jobs that it has dealt with from
        // `pending`, and the next one sees only the rest.
        let unusable_workers = self.review_new_workers(now, observed);
        ScalingReview {
            unusable_workers,
            failed_jobs: self.take_failed_jobs(now, observed),
            stuck_jobs: self.take_stuck_jobs(now, observed),
            unsatisfiable,
        }
    }

    /// Decides which jobs to start now. `submit` returns whether the external scheduler accepted a
    /// job; a rejected job leaves room for other steps. Job names count up from `suffix`.
    pub fn scale_up(
        &mut self,
        now: BootTime,
        observed: &Observation,
        mut suffix: u32,
        submit: &mut dyn FnMut(&Job) -> bool,
    ) {
        let mut current_demand = SortedMap::new();
        let mut jobs_allowed =
            u64::from(self.group.max_workers).saturating_sub(observed.jobs.len() as u64);
        for demand in &observed.demand {
            let prefix = self.group.class_prefix(demand);
            for _ in 0..self.jobs_needed(now, observed, demand).min(jobs_allowed) {
                suffix = suffix.wrapping_add(1);
                let name = format!("{prefix}{suffix:08x}");
                let job = self.group.job(name, demand, self.steps_per_job(demand));
                if !submit(&job) {
                    self.shrink(demand);
                    self.record_failures(now, std::iter::once(&job.name));
                    break;
                }
                self.pending.insert(job.name, now);
                jobs_allowed -= 1;
            }
            current_demand.insert(prefix, demand.steps);
        }

        self.size_limits
            .retain(|class, _| current_demand.contains_key(class));
        self.previous_demand = Some(current_demand);
    }

    /// The number of these steps that the next job is sized for.
    fn steps_per_job(&self, demand: &Demand) -> u64 {
        let limit = self
            .size_limits
            .get(&self.group.class_prefix(demand))
            .copied();
        // If fewer steps are queued than fit, a smaller worker is enough.
        demand
            .steps
            .min(limit.unwrap_or(self.group.steps_per_worker.into()))
            .max(1)
    }

    /// Halves the size of future jobs for these steps: a host may have room for one step, but not
    /// for as many as the job was sized for.
    fn shrink(&mut self, demand: &Demand) {
        self.size_limits.insert(
            self.group.class_prefix(demand),
            self.steps_per_job(demand) / 2,
        );
    }

    /// Records that a job could not be cancelled and still counts against `max_workers`.
    pub fn cancel_failed(&mut self, now: BootTime, job: &str) {
        self.pending.insert(job.to_owned(), now);
    }

    /// The number of additional jobs that these steps need.
    fn jobs_needed(&self, now: BootTime, observed: &Observation, demand: &Demand) -> u64 {
        if !self.group.satisfies(&demand.placement) {
            return 0;
        }
        let prefix = self.group.class_prefix(demand);

        // Count only demand that has lasted for two polls: a step that is queued briefly between
        // two others needs no worker of its own. In the first poll, all demand counts.
        let lasting_steps = match &self.previous_demand {
            Some(previous) => previous
                .get(&prefix)
                .copied()
                .unwrap_or(0)
                .min(demand.steps),
            None => demand.steps,
        };
        // A step with `nodes` needs that many different workers, however large they are.
        let nodes = u64::from(demand.placement.rank_count());
        let wanted = lasting_steps.div_ceil(demand.concurrency(self.steps_per_job(demand))) * nodes;
        let allowed = match self.backoffs.get(&prefix) {
            Some(backoff) if now < backoff.until => 0,
            // After a backoff, probe with the jobs of one step, which leaves capacity for others.
            Some(_) => wanted.min(nodes),
            None => wanted,
        };

        // Subtract the jobs whose workers have yet to join. Also subtract idle workers that cannot
        // take the steps, since an identical replacement would be idle too, and those that wait
        // for the other workers of a step with `nodes`.
        let is_unusable = |worker: &JoinedWorker| {
            worker.is_idle && (nodes > 1 || worker.mismatch(demand).is_some())
        };
        let jobs = observed.jobs.keys().filter(|job| job.starts_with(&prefix));
        let unused = jobs.filter(|job| observed.workers.get(*job).is_none_or(is_unusable));
        allowed.saturating_sub(unused.count() as u64)
    }

    /// Removes the jobs whose workers have joined from `pending`. A worker that can take its steps
    /// resets the backoff of its class. The others count as failures and are returned with reasons.
    fn review_new_workers(
        &mut self,
        now: BootTime,
        observed: &Observation,
    ) -> Vec<(String, String)> {
        let mut unusable_workers = Vec::new();
        for (job, worker) in &observed.workers {
            if self.pending.remove(job).is_none() {
                continue;
            }
            let demand = observed
                .demand
                .iter()
                .find(|demand| self.group.class_prefix(demand) == class_prefix_of(job));
            if let Some(mismatch) = demand.and_then(|demand| worker.mismatch(demand)) {
                unusable_workers.push((job.clone(), mismatch));
            } else {
                self.backoffs.remove(class_prefix_of(job));
            }
        }
        self.record_failures(now, unusable_workers.iter().map(|(job, _)| job));
        unusable_workers
    }

    /// Takes the pending jobs that have ended, and records them as failures.
    fn take_failed_jobs(&mut self, now: BootTime, observed: &Observation) -> Vec<String> {
        let is_gone = |job: &&String| !observed.jobs.contains_key(*job);
        let failed_jobs: Vec<String> = self.pending.keys().filter(is_gone).cloned().collect();
        self.record_failures(now, failed_jobs.iter());
        failed_jobs
    }

    /// Takes the pending jobs that can never start or have waited for too long, and records them as
    /// failures. One that can never start may be too large, so its class gets smaller jobs.
    fn take_stuck_jobs(&mut self, now: BootTime, observed: &Observation) -> Vec<StuckJob> {
        let timeout = self.group.start_timeout;
        let mut stuck_jobs = Vec::new();
        for (job, since) in &self.pending {
            let reason = observed.jobs.get(job).cloned().flatten();
            let is_late = timeout.is_some_and(|timeout| now >= *since + timeout);
            if reason.is_some() || is_late {
                stuck_jobs.push(StuckJob {
                    name: job.clone(),
                    reason,
                });
            }
        }
        for demand in &observed.demand {
            let class = self.group.class_prefix(demand);
            if stuck_jobs
                .iter()
                .any(|job| job.reason.is_some() && class_prefix_of(&job.name) == class)
            {
                self.shrink(demand);
            }
        }
        self.record_failures(now, stuck_jobs.iter().map(|job| &job.name));
        stuck_jobs
    }

    /// Removes these jobs from `pending`, and starts or extends the backoff of their classes.
    fn record_failures<'a>(&mut self, now: BootTime, jobs: impl Iterator<Item = &'a String>) {
        // Jobs of one class that fail together count as one failure, or a single bad batch would
        // push the delay to its maximum.
        let mut classes = SortedSet::new();
        for job in jobs {
            self.pending.remove(job);
            classes.insert(class_prefix_of(job));
        }

        for class in classes {
            let backoff = self.backoffs.entry(class.to_owned()).or_default();
            backoff.until =
                now + Span(BACKOFF_INITIAL.0 << backoff.failures.min(BACKOFF_DOUBLINGS_MAX));
            backoff.failures += 1;
        }
    }
}

impl JoinedWorker {
    /// The reason why this worker cannot take these steps. Only secrets and time need checking:
    /// everything else is set on the worker's command line.
    fn mismatch(&self, demand: &Demand) -> Option<String> {
        let mut missing = demand
            .placement
            .requires
            .iter()
            .filter(|label| !self.labels.contains(label));
        if let Some((location, name)) = missing.find_map(|(key, _)| SecretLocation::from_label(key))
        {
            return Some(match location {
                SecretLocation::Variable => format!("the variable `{name}` is not set in the job"),
                SecretLocation::File => format!("the host has no file for the secret `{name}`"),
            });
        }

        let remaining = self.ends_in?;
        let limit = demand.time_limit?;
        if remaining >= limit {
            return None;
        }
        let remaining = format_span_short(remaining);
        let limit = format_span_short(limit);
        Some(format!(
            "the job ends in {remaining}, and the steps have a `timeout` of {limit}"
        ))
    }
}

impl ScalingGroup {
    /// Whether an autoscaler generated this name. An ordinary host may be called `dagmar-worker-1`.
    pub(crate) fn owns(&self, name: &str) -> bool {
        let is_hex =
            |part: &str, length| part.len() == length && u32::from_str_radix(part, 16).is_ok();
        let parts = name
            .strip_prefix(&self.name)
            .and_then(|tail| tail.strip_prefix('-')?.split_once('-'));
        parts.is_some_and(|(class, suffix)| is_hex(class, 6) && is_hex(suffix, 8))
    }

    /// The name prefix of all jobs for this class of step. It is deterministic, so that a new
    /// autoscaler recognizes the jobs of an earlier one.
    fn class_prefix(&self, demand: &Demand) -> String {
        let mut needs = format_requirements(demand.cpu_millis, &demand.placement);
        if let Some(limit) = demand.time_limit {
            needs += &format!(" for {}", limit.0);
        }
        format!(
            "{}-{}-",
            self.name,
            &Digest::of(needs.as_bytes()).to_string()[..6]
        )
    }

    /// Whether this group's workers have the labels and custom resources that a step requires. CPUs,
    /// memory and GPUs are requested per job.
    fn satisfies(&self, placement: &Placement) -> bool {
        let mut custom_resources = placement
            .amounts
            .iter()
            .filter(|(name, _)| ![MEMORY, GPUS, GPU_SHARE].contains(&&**name));
        placement.allows(&self.labels)
            && custom_resources.all(|(name, need)| amount_of(&self.resources, name) >= *need)
    }

    /// A job that is sized for `steps` of these steps.
    fn job(&self, name: String, demand: &Demand, steps: u64) -> Job {
        let amount = |resource| amount_of(&demand.placement.amounts, resource);
        Job {
            name,
            cpus: demand.cpus_for(steps),
            memory_mib: (amount(MEMORY) * steps).div_ceil(1 << 20),
            gpus: match demand.placement.gpu_share() {
                Some(share) => steps.div_ceil((WHOLE_GPU / share).max(1)),
                None => amount(GPUS) * steps,
            },
            // A step may start at the very end of the worker's lifetime.
            time_limit: demand
                .time_limit
                .map(|limit| Span(self.lifetime.0 + limit.0 + STARTUP_MARGIN.0)),
        }
    }
}

impl Demand {
    /// The whole CPUs of a job that is sized for `steps` of these steps.
    fn cpus_for(&self, steps: u64) -> u32 {
        let cpus = (u64::from(self.cpu_millis) * steps).div_ceil(1_000).max(1);
        u32::try_from(cpus).unwrap_or(u32::MAX)
    }

    /// How many of these steps run at once in a job that is sized for `steps` of them. That can be
    /// more than `steps` if they need only CPUs, which are rounded up: a job for one step of 0.25
    /// CPUs runs four.
    fn concurrency(&self, steps: u64) -> u64 {
        if !self.placement.amounts.is_empty() {
            return steps.max(1);
        }
        let cpu_millis = u64::from(self.cpus_for(steps)) * 1_000;
        (cpu_millis / u64::from(self.cpu_millis.max(1))).max(1)
    }
}

/// The part of a job's name that all jobs of its class have.
fn class_prefix_of(job: &str) -> &str {
    job.rfind('-').map_or(job, |dash| &job[..=dash])
}

#[cfg(test)]
mod tests;
