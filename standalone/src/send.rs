//! Moves an ended or paused local run to a cluster, where it continues as its next generation.
//!
//! This works like a retry: a plan says which steps keep their results and which run again. We
//! upload the project's current code, the results that are kept, and the checkpoints. Then we
//! submit the run together with the records of the kept steps. A marker file (`sent_marker`)
//! prevents the run from also continuing on this machine.

use std::fmt::Display;

use dagmar_api::client::Client;
use dagmar_api::{ResultReuse, RunAccess, RunService, StartedRun, SubmitRequest, new_request_id};
use dagmar_history::Archive;
use dagmar_interpreter::retry::{RetryPlan, RetryPlanner};
use dagmar_proto::v1;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{RunRecord, RunStatus, Submission};
use dagmar_runs::retry::{OutdatedCheckpoints, end_paused, plan};
use dagmar_runs::{RunBackend as _, code_snapshots};
use dagmar_storage::checkpoint::run_hash;
use dagmar_storage::references::BlobUses;
use dagmar_storage::{BlobStore, upload};
use dagmar_submission::{Origin, code_snapshot, pipeline_files};
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{Checkpoint, RunContext, RunTransfer};
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RunId};

use crate::{Project, StandaloneBackend, checkpoints, sent_marker};

/// Continues a run of `directory` on a cluster, which the user knows by the context or the address
/// `cluster_name`. If the run is paused, it is ended here first.
pub fn send(
    directory: &StandaloneBackend,
    run: &RunId,
    cluster: &Client,
    cluster_name: &str,
) -> Result<StartedRun, Error> {
    let transfer = Transfer {
        directory,
        cluster,
        cluster_name,
    };
    transfer.send(run)
}

struct Transfer<'a> {
    directory: &'a StandaloneBackend,
    cluster: &'a Client,
    cluster_name: &'a str,
}

impl Transfer<'_> {
    fn send(&self, run: &RunId) -> Result<StartedRun, Error> {
        let project = &self.directory.project;
        let service = self.directory.service();
        let record = service.run_log(run)?.record;
        let own_record = match Origin::of(&*service, project.dir(), &record)? {
            Origin::Own(own) => own,
            Origin::Foreign(reason) => return Err(self.foreign_run_error(run, reason)),
        };

        let archive = match self.directory.archive_if_ended(run)? {
            Some(archive) => archive,
            None => self.upload_and_end_paused(run)?,
        };

        let (submission, plan) = self.plan_and_upload(&archive)?;
        if let Some(changed) = pipeline_files::changed_file(project.root(), own_record) {
            self.directory.notices.info(format!(
                "{changed}; {run} continues with the submitted version"
            ));
        }

        self.submit(run, &archive, submission, &plan)
    }

    /// Ends a paused run, and returns its archive.
    ///
    /// Ending cannot be undone, so we first try the planning and the upload with a draft of the
    /// archive. If that fails, the run stays paused. The caller repeats both with the real archive,
    /// which skips the files that the cluster has by then.
    fn upload_and_end_paused(&self, run: &RunId) -> Result<Archive, Error> {
        let purpose = format!("to continue on {}", self.cluster_name);
        end_paused(self.directory, run, &purpose, |draft| {
            self.plan_and_upload(draft).map(drop)
        })
    }

    /// Marks the run as sent, and starts its next generation on the cluster.
    fn submit(
        &self,
        run: &RunId,
        archive: &Archive,
        submission: Submission,
        plan: &RetryPlan,
    ) -> Result<StartedRun, Error> {
        let project = &self.directory.project;
        let generation = archive.manifest.record.generation + 1;
        let kept_steps = plan::transferred(plan, generation)?;
        let reuse = Some(ResultReuse::Transferred(kept_steps));

        // We write the marker before submitting, because the run may start on the cluster even if
        // we never get a response.
        sent_marker::record(project, run, generation, self.cluster_name)?;
        let started = self.cluster.submit(SubmitRequest {
            reuse,
            ..submission.into()
        });
        // An error may be just a lost response. Clear the marker only if the cluster confirms that
        // it does not have the new generation.
        if started.is_err() && self.check_no_conflict_on_cluster(archive).is_ok() {
            sent_marker::clear(project, run)?;
        }

        let started = started?;

        let summary = v1::RunPlan {
            generation,
            reused_count: plan.reused_count(),
            ..Default::default()
        };
        Ok(StartedRun {
            plan: Some(summary),
            ..started
        })
    }

    /// The error for a run that somebody else may have written, such as an imported one.
    fn foreign_run_error(&self, run: &RunId, reason: impl Display) -> Error {
        let cluster = self.cluster_name;
        Error::new(Code::Usage, format!("{run} {reason}, so it cannot be sent"))
            .with_detail("its pipeline would run in your name, with this directory's files")
            .with_help(format!(
                "dagmar run FILE --on {cluster}    starts your own run"
            ))
    }

    /// Plans the next generation, and uploads all files that it needs.
    fn plan_and_upload(&self, archive: &Archive) -> Result<(Submission, RetryPlan), Error> {
        let project = &self.directory.project;
        let record = &archive.manifest.record;
        self.check_no_conflict_on_cluster(archive)?;
        sent_marker::check_not_sent(project, &record.run_id)?;
        // A run made by `dagmar reproduce` has results that its own steps did not produce, so we
        // must not build on it.
        dagmar_runs::check_not_reproduction(record)?;
        let graph = archive.run_log()?.decode_graph()?;
        let plan = plan::build(archive, RetryPlanner::new(&graph, RetrySelection::Failed))?;
        plan::check_results_exist(self.directory, &record.run_id, &plan)?;

        let mut submission =
            Submission::from_record(record.clone(), archive.graph()?, new_request_id()?);
        let Submission { graph, context, .. } = &mut submission;
        // Upload the project's files as they are now, to be the code of the new generation.
        let notices = &self.directory.notices;
        code_snapshot::record(self.cluster, project.dir(), graph, context, notices)?;

        // The earlier attempts may have run other code. We carry over the record of which code and
        // which commit they used.
        code_snapshots::inherit(context, record);

        context.transfer = Some(self.upload_run_data(archive, &plan, context)?);
        Ok((submission, plan))
    }

    /// Uploads the data that the next generation takes over from the earlier ones. The result tells
    /// the cluster which checkpoint belongs to which step.
    fn upload_run_data(
        &self,
        archive: &Archive,
        plan: &RetryPlan,
        context: &RunContext,
    ) -> Result<RunTransfer, Error> {
        let project = &self.directory.project;
        let record = &archive.manifest.record;
        let store = BlobStore::open(&project.catalog())?;
        let mut checkpoints = current_checkpoints(project, &store, &record.run_id)?;
        // A step that the plan starts from scratch must not resume from its checkpoint.
        for owner in OutdatedCheckpoints::of_plan(self.directory, archive, plan)?.owners() {
            checkpoints.remove(&owner.step);
        }

        let blobs = needed_blobs(&store, record, context, plan, &checkpoints)?;
        self.cluster.upload(&|_progress| {}, &mut |sink| {
            upload::copy_blobs(&store, &blobs, sink)
        })?;

        let mut transfer = RunTransfer::default();
        for (step, root) in checkpoints {
            transfer.checkpoints.push(Checkpoint {
                key: Some(step),
                tree: Some(root),
            });
        }
        Ok(transfer)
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

        // The cluster has an ended run of this name. That is fine if it is one of the generations
        // that we have too, for example because the run was downloaded from there.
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

/// The blobs that the cluster needs: those of the run's parameters, of the code of its earlier
/// generations, of the results and traces that `plan` keeps, and of the checkpoints.
fn needed_blobs(
    store: &BlobStore,
    record: &RunRecord,
    context: &RunContext,
    plan: &RetryPlan,
    checkpoints: &SortedMap<Digest, Digest>,
) -> Result<Vec<Digest>, Error> {
    // Each call on `references` adds all blobs that are reachable from its argument.
    let uses = BlobUses::collect(store, |references| {
        references.values(&record.initial_parameters)?;
        references.artifacts(&record.context.initial_artifacts())?;
        for replaced in &context.replaced_snapshots {
            if let Some(root) = replaced.snapshot {
                references.tree(root)?;
            }
        }
        plan::follow_results(references, plan.stored_results())?;
        for trace in plan.traces() {
            references.trace(*trace)?;
        }
        for value in plan.frame_values() {
            references.value(value)?;
        }
        for root in checkpoints.values() {
            references.tree(*root)?;
        }
        Ok(())
    })?;
    // Small files are stored together in packs. We send the whole pack if we have it, and otherwise
    // the individual files.
    Ok(Vec::from_iter(uses.resolve(|pack| store.contains(pack))))
}

/// Finds the current checkpoint of each step of a run. The keys are the hashes that identify the
/// steps, and each value is the root blob of the stored checkpoint directory.
fn current_checkpoints(
    project: &Project,
    store: &BlobStore,
    run: &RunId,
) -> Result<SortedMap<Digest, Digest>, Error> {
    let run = run_hash(run);
    let mut roots = SortedMap::new();
    for checkpoint in checkpoints::list(project)? {
        if checkpoint.owner.run == run && store.contains(checkpoint.root) {
            roots.insert(checkpoint.owner.step, checkpoint.root);
        }
    }
    Ok(roots)
}
