//! The control loop: observes the cluster and the job scheduler, and applies the scaling policy.
//!
//! Each worker is a job of an external scheduler such as Slurm. Job and worker have the same name,
//! which is how the two listings are matched. `policy` makes the decisions, and this file does the
//! I/O.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError};
use dagmar_api::client::Client;
use dagmar_api::{Notices, WorkerRegistry as _};
use dagmar_daemon::clock;
use dagmar_proto::convert::span;
use dagmar_proto::v1::{self, WorkerStatus};
use dagmar_types::collections::SortedSet;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_span_short;

use crate::job::{ActiveJobs, Job, WorkerTemplate};
use crate::job_scheduler::{JobScheduler, SchedulerCommand};
use crate::policy::{
    Demand, JoinedWorker, Observation, ScalingGroup, ScalingPolicy, ScalingReview,
};

pub struct Autoscaler {
    client: Client,
    scheduler: JobScheduler,
    /// The user's arguments for the scheduler's command-line tool.
    scheduler_arguments: Vec<String>,
    template: WorkerTemplate,
    policy: ScalingPolicy,
    notices: Notices,
    /// Unsatisfiable requirements are reported only once.
    reported_requirements: SortedSet<String>,
}

impl Autoscaler {
    pub fn new(
        client: Client,
        scheduler: JobScheduler,
        scheduler_arguments: Vec<String>,
        group: ScalingGroup,
        template: WorkerTemplate,
        notices: Notices,
    ) -> Self {
        Autoscaler {
            client,
            scheduler,
            scheduler_arguments,
            template,
            policy: ScalingPolicy::new(group),
            notices,
            reported_requirements: SortedSet::new(),
        }
    }

    /// Polls until `stop` receives a message. Errors are only reported: the coordinator or the job
    /// scheduler may be back by the next poll.
    pub fn run(&mut self, interval: Duration, stop: &Receiver<()>) {
        loop {
            if let Err(error) = self.poll() {
                self.notices.info(error.report());
            }
            if stop.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
                return;
            }
        }
    }

    /// Cancels stuck jobs, and submits jobs for the queued steps. An error of one job does not
    /// block the others: the last one is returned, and earlier ones are reported as notices.
    pub fn poll(&mut self) -> Result<(), Error> {
        // List jobs first, so that a joined worker whose job is missing has really lost it.
        let mut jobs = self
            .scheduler
            .list(&self.policy.group().name, &self.scheduler_arguments)?;
        jobs.retain(|name, _| self.policy.group().owns(name));
        let workers = self.client.matching_workers(v1::ListWorkersRequest {
            name_prefix: format!("{}-", self.policy.group().name),
            ..v1::ListWorkersRequest::default()
        })?;
        self.remove_orphaned_workers(&jobs, &workers)?;
        let workers = workers.into_iter().map(joined_worker).collect();
        let mut observed = Observation {
            demand: self.demand()?,
            jobs,
            workers,
        };

        // Cancel before submitting, so that new jobs can replace them in this poll.
        let mut errors = Vec::new();
        for job in self.review_and_report(&observed).stuck_jobs {
            match self.cancel(&job.name, job.reason.as_deref()) {
                Ok(()) => drop(observed.jobs.remove(&job.name)),
                Err(error) => errors.push(error),
            }
        }

        errors.extend(self.submit_jobs(&observed, random_suffix()?));

        let last = errors.pop();
        for error in errors.iter() {
            self.notices.info(error.report());
        }
        last.map_or(Ok(()), Err)
    }

    /// Submits the jobs that the policy asks for, and returns an error for each rejected one.
    fn submit_jobs(&mut self, observed: &Observation, suffix: u32) -> Vec<Error> {
        let mut errors = Vec::new();
        let mut submit = |job: &Job| {
            let submitted = self
                .scheduler
                .submit(job, &self.template, &self.scheduler_arguments);
            let is_accepted = submitted.is_ok();
            let size = job.describe_size();
            match submitted {
                Ok(()) => {
                    self.notices
                        .info(format!("submitted job {}: {size}", job.name));
                }
                Err(mut error) => {
                    error.message = format!("cannot submit a job with {size}: {}", error.message);
                    errors.push(error.with_help("dagmar top --once    lists the queued steps"));
                }
            }
            is_accepted
        };
        self.policy
            .scale_up(clock::boot(), observed, suffix, &mut submit);
        errors
    }

    /// Returns the commands that would submit jobs for the queued steps, if the group were empty.
    pub fn dry_run(mut self) -> Result<Vec<SchedulerCommand>, Error> {
        let observed = Observation {
            demand: self.demand()?,
            ..Observation::default()
        };
        self.review_and_report(&observed);
        let mut commands = Vec::new();
        let arguments = &self.scheduler_arguments;
        self.policy
            .scale_up(clock::boot(), &observed, random_suffix()?, &mut |job| {
                commands.push(
                    self.scheduler
                        .submit_command(job, &self.template, arguments),
                );
                true
            });
        Ok(commands)
    }

    fn review_and_report(&mut self, observed: &Observation) -> ScalingReview {
        let review = self.policy.review(clock::boot(), observed);
        for job in &review.failed_jobs {
            self.notices.info(format!(
                "job {job} ended before its worker joined; check the job's log"
            ));
        }

        for (job, reason) in &review.unusable_workers {
            self.notices.info(format!(
                "worker {job} joined but cannot run the steps it was started for: {reason}"
            ));
        }

        for requirements in &review.unsatisfiable {
            if self.reported_requirements.insert(requirements.clone()) {
                self.notices.info(format!(
                    "cannot start workers for steps that need {requirements}; declare what the \
                     workers provide with --label, --secret and --resource"
                ));
            }
        }
        review
    }

    /// Cancels a job that does not start, to make room for another.
    fn cancel(&mut self, job: &str, reason: Option<&str>) -> Result<(), Error> {
        if let Err(error) = self.scheduler.cancel(job, &self.scheduler_arguments) {
            self.policy.cancel_failed(clock::boot(), job);
            return Err(error);
        }
        let timeout = self
            .policy
            .group()
            .start_timeout
            .map(format_span_short)
            .unwrap_or_default();
        self.notices.info(match reason {
            Some(reason) => format!("cancelled job {job} because it can never start: {reason}"),
            None => format!("cancelled job {job} because it did not start within {timeout}"),
        });
        Ok(())
    }

    /// Removes workers whose jobs have ended, so that their lost steps are retried immediately.
    fn remove_orphaned_workers(
        &self,
        jobs: &ActiveJobs,
        workers: &[v1::WorkerSummary],
    ) -> Result<(), Error> {
        for worker in workers {
            let is_orphaned = self.policy.group().owns(&worker.name)
                && !jobs.contains_key(&worker.name)
                && !matches!(
                    worker.status(),
                    WorkerStatus::Ready | WorkerStatus::Unhealthy
                );
            if is_orphaned {
                let worker_id = worker.worker_id.clone();
                self.client.call(v1::RemoveWorkerRequest { worker_id })?;
            }
        }
        Ok(())
    }

    fn demand(&self) -> Result<Vec<Demand>, Error> {
        let request = v1::GetQueueRequest {
            group_by_time_limit: true,
            ..v1::GetQueueRequest::default()
        };
        let queue = self.client.queue(request)?.groups;
        let namespace = self.template.namespace.to_field();
        let demand = queue
            .iter()
            .filter(|group| group.namespace == namespace)
            .map(|group| Demand {
                steps: group.step_count,
                cpu_millis: group.cpu_millis,
                placement: group.into(),
                time_limit: group.time_limit.as_ref().map(span),
            });
        Ok(demand.collect())
    }
}

fn joined_worker(worker: v1::WorkerSummary) -> (String, JoinedWorker) {
    let labels = worker
        .labels
        .into_iter()
        .map(|label| (label.key, label.value))
        .collect();
    let ends_in = worker.remaining_lifetime.as_ref().map(span);
    (
        worker.name,
        JoinedWorker {
            labels,
            ends_in,
            is_idle: worker.lease_count == 0,
        },
    )
}

fn random_suffix() -> Result<u32, Error> {
    getrandom::u32().map_err(|error| Error::wrap(Code::Internal, "cannot get random bytes", error))
}
