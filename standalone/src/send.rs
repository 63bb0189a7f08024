//! Moves a stopped run of a directory to a cluster, where it continues as its next generation.
//!
//! The transfer is planned like a retry. The current code, the kept results and the checkpoints are
//! uploaded, and the kept steps go with the submission. A `sent_marker` then keeps the run from
//! continuing here as well.

use std::collections::BTreeMap;
use std::fmt::Display;

use dagmar_api::{ResultReuse, RunAccess, RunService, StartedRun, SubmitRequest, new_request_id};
use dagmar_client::Client;
use dagmar_common::context::{Checkpoint, RunTransfer};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::{RunRecord, RunStatus, Submission};
use dagmar_coordinator_core::retry::{RetryPlan, RetryPlanner};
use dagmar_proto::v1;
use dagmar_runs::RunBackend as _;
use dagmar_runs::archive::Archive;
use dagmar_runs::code_snapshots;
use dagmar_runs::retry::{OutdatedCheckpoints, end_paused, plan};
use dagmar_storage::BlobStore;
use dagmar_storage::checkpoint::run_hash;
use dagmar_storage::references::BlobUses;
use dagmar_storage::upload;
use dagmar_submission::{Origin, code_snapshot, pipeline_files, python_packages};

use crate::{Project, StandaloneBackend, checkpoints, sent_marker};

/// A transfer of runs from a directory to a cluster.
pub struct Transfer<'a> {
    pub directory: &'a StandaloneBackend,
    pub cluster: &'a Client,
    /// The context or the address by which the user knows the cluster.
    pub cluster_name: &'a str,
}

impl Transfer<'_> {
    pub fn send(&self, run: &RunId) -> Result<StartedRun, Error> {
        let StandaloneBackend {
            project, notices, ..
        } = self.directory;
        let service = self.directory.service();
        let record = service.run_log(run)?.record;
        let own_record = match Origin::of(&*service, project.dir(), &record)? {
            Origin::Own(own) => own,
            Origin::Foreign(reason) => return Err(self.foreign_run_error(run, reason)),
        };

        let archive = match self.directory.archive_if_ended(run)? {
            Some(archive) => archive,
            // Upload before the paused run is ended, so that it stays paused if the upload fails.
            // The second upload below skips the files that the cluster has by then.
            None => {
                let purpose = format!("to continue on {}", self.cluster_name);
                end_paused(self.directory, run, &purpose, |draft| {
                    self.plan_and_upload(draft).map(drop)
                })?
            }
        };

        let (submission, plan) = self.plan_and_upload(&archive)?;
        if let Some(changed) = pipeline_files::changed_file(project.root(), own_record) {
            notices.info(format!(
                "{changed}; {run} continues with the submitted version"
            ));
        }

        self.warn_about_unused_packages(&submission)?;

        let generation = archive.manifest.record.generation + 1;
        let reuse = Some(ResultReuse::Transferred(plan::transferred(
            &plan, generation,
        )?));

        // Record this first, because the run may start on the cluster even if no response arrives.
        sent_marker::record(project, run, generation, self.cluster_name)?;
        let started = self.cluster.submit(SubmitRequest {
            reuse,
            ..submission.into()
        });
        // An error may be just a lost response. Clear the marker only if the cluster confirms that
        // it does not have the new generation.
        if started.is_err() && self.check_no_conflict_on_cluster(&archive).is_ok() {
            sent_marker::clear(project, run)?;
        }

        let plan = v1::RunPlan {
            generation,
            reused_count: plan.reused_count(),
            ..Default::default()
        };
        Ok(StartedRun {
            plan: Some(plan),
            ..started?
        })
    }

    fn foreign_run_error(&self, run: &RunId, reason: impl Display) -> Error {
        let cluster = self.cluster_name;
        Error::new(Code::Usage, format!("{run} {reason}, so it cannot be sent"))
            .with_detail("its pipeline would run in your name, with this directory's files")
            .with_help(format!(
                "dagmar run FILE --on {cluster}    starts your own run"
            ))
    }

    /// Warns if some steps will lack the project's Python packages. A cluster uses them by default,
    /// but this run keeps its graph, which was compiled for the Python of this machine.
    fn warn_about_unused_packages(&self, submission: &Submission) -> Result<(), Error> {
        let root = self.directory.project.root();
        let Some(file) = python_packages::declaring_file(root, &submission.context.pipeline_file)
        else {
            return Ok(());
        };
        let tasks = submission.decode_graph()?.tasks;
        let mut environments = tasks.iter().map(|task| &task.environment);
        if environments
            .any(|environment| environment.python.is_none() && environment.container.is_none())
        {
            self.directory.notices.warn(format!(
                "a transferred run uses the packages of {file} only in steps that name it under \
                 `python`"
            ));
        }
        Ok(())
    }

    /// Plans the next generation, and uploads all files that it needs.
    fn plan_and_upload(&self, archive: &Archive) -> Result<(Submission, RetryPlan), Error> {
        let StandaloneBackend {
            project, notices, ..
        } = self.directory;
        let record = &archive.manifest.record;
        self.check_no_conflict_on_cluster(archive)?;
        sent_marker::check_not_sent(project, &record.run_id)?;
        dagmar_runs::check_not_reproduction(record)?;
        let graph = archive.run_log()?.decode_graph()?;
        let plan = plan::build(archive, RetryPlanner::new(&graph, RetrySelection::Failed))?;
        plan::check_results_exist(self.directory, &record.run_id, &plan)?;

        let mut submission =
            Submission::from_record(record.clone(), archive.graph()?, new_request_id()?);
        let Submission { graph, context, .. } = &mut submission;
        code_snapshot::record(self.cluster, project.dir(), graph, context, notices)?;

        // The attempts so far keep their snapshots and commits.
        code_snapshots::inherit(context, record);

        let store = BlobStore::open(&project.catalog())?;
        let mut checkpoints = current_checkpoints(project, &store, &record.run_id)?;
        for slot in OutdatedCheckpoints::of_plan(self.directory, archive, &plan)?.slots() {
            checkpoints.remove(&slot.step);
        }

        let uses = BlobUses::collect(&store, |references| {
            references.values(&record.initial_parameters)?;
            for replaced in &context.replaced_snapshots {
                if let Some(root) = replaced.snapshot {
                    references.tree(root)?;
                }
            }
            plan::follow_results(references, plan.stored_results())?;
            plan::follow_results(references, plan.traces())?;
            for listing in checkpoints.values() {
                references.tree(*listing)?;
            }
            Ok(())
        })?;
        let blobs = Vec::from_iter(uses.resolve(|pack| store.contains(pack)));
        self.cluster.upload(&|_progress| {}, &mut |sink| {
            upload::copy_blobs(&store, &blobs, sink)
        })?;

        let mut transfer = RunTransfer::default();
        for (key, listing) in checkpoints {
            transfer.checkpoints.push(Checkpoint {
                key: Some(key),
                tree: Some(listing),
            });
        }
        context.transfer = Some(transfer);
        Ok((submission, plan))
    }

    /// Fails if the cluster has another run of this name, or a later generation of this one.
    fn check_no_conflict_on_cluster(&self, archive: &Archive) -> Result<(), Error> {
        let record = &archive.manifest.record;
        let cluster = self.cluster_name;
        let run = &record.run_id;
        let remote = match self.cluster.run_log(run) {
            Err(error) if error.code == Code::NotFound => return Ok(()),
            run_log => run_log?.record,
        };
        if remote.status == RunStatus::Running {
            let message = format!("{run} is already running on {cluster}");
            return Err(Error::new(Code::StillRunning, message)
                .with_help(format!("dagmar logs -f {run} --on {cluster}")));
        }

        let identity = |other: &RunRecord| (other.generation, other.submitted_at, other.graph);
        let earlier = archive.earlier_generations()?;
        let mut generations = earlier
            .iter()
            .map(|other| &other.manifest.record)
            .chain([record]);
        if generations.any(|local| identity(local) == identity(&remote)) {
            return Ok(());
        }

        Err(Error::new(
            Code::RunIdTaken,
            format!("a different run named {run} already exists on {cluster}"),
        )
        .with_detail(
            "either the ID is taken by an unrelated run, or this run has already continued \
             there",
        )
        .with_help(format!("dagmar show {run} --on {cluster}")))
    }
}

/// The root of the current checkpoint of each step of a run, by the hash of the step.
fn current_checkpoints(
    project: &Project,
    store: &BlobStore,
    run: &RunId,
) -> Result<BTreeMap<Digest, Digest>, Error> {
    let run = run_hash(run);
    let mut roots = BTreeMap::new();
    for marker in checkpoints::list(project)? {
        if marker.slot.run == run && store.contains(marker.root) {
            roots.insert(marker.slot.step, marker.root);
        }
    }
    Ok(roots)
}
