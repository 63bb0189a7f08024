//! `dagmar deploy DIR`. The pipelines of a release are checked together, and become current in one
//! command. That also takes out of service the pipelines that an earlier release deployed from that
//! directory, and that are no longer in it.
//!
//! Each pipeline is compiled and stored before the next, so that only one graph is in memory at a
//! time. If the release is then refused, nothing refers to the stored versions, and garbage
//! collection deletes them.

use std::path::Path;
use std::sync::Arc;

use dagmar_automation::deployment::{
    DeployedPipeline, Membership, NewVersion, PipelineUpdate, PipelineVersion, Release,
    ReleaseAction, ReleaseChange, ReleaseOrigin, Releases, RolloutState,
};
use dagmar_history::cluster::blobs::PinGuard;
use dagmar_proto::convert::{request_id_bytes, timestamp};
use dagmar_proto::v1;
use dagmar_raft_io::refusals::pipeline_error;
use dagmar_runs::evaluator::Evaluator;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::RequestId;
use dagmar_types::limits::{RELEASE_BYTES_MAX, RELEASE_PIPELINES_MAX};
use dagmar_types::{encoding, project_path};

use crate::deploy::{DeployOptions, check_unset};
use crate::{Pipelines, optional_request_id};

/// The longest directory, project name or commit that a release can record.
const ORIGIN_BYTES_MAX: usize = 4 << 10;

/// Replaces the blob of a large submission by its content.
type ResolveSubmission<'a> =
    &'a dyn Fn(v1::SubmitRunRequest) -> Result<v1::SubmitRunRequest, Error>;

/// Collects, for each pipeline of a release or of its rollback, the update to propose and the
/// report for the client.
#[derive(Default)]
pub(crate) struct ReleasePlan {
    updates: SortedMap<Arc<str>, PipelineUpdate>,
    /// The size of `updates` in the command, which is limited.
    encoded_bytes: usize,
    /// Sorted by name.
    pub(crate) reports: Vec<v1::ReleasedPipeline>,
    pub(crate) warnings: Vec<String>,
}

/// A release whose pipelines are being compiled.
struct NewRelease {
    plan: ReleasePlan,
    origin: ReleaseOrigin,
    /// The file of each pipeline, by the pipeline's name.
    files: SortedMap<String, String>,
    /// The parameters to unset that none of the pipelines so far has.
    unknown_unset: SortedSet<String>,
    /// These protect the files of the stored versions from garbage collection.
    pins: Vec<PinGuard>,
}

impl Pipelines {
    pub fn deploy_release(
        &self,
        request: v1::DeployReleaseRequest,
        author: Submitter,
        resolve: ResolveSubmission<'_>,
    ) -> Result<v1::DeployReleaseResponse, Error> {
        check_request(&request)?;
        let id = optional_request_id(&request.request_id)?;
        if let Some(release) = self.release_of_request(id)? {
            return Ok(repeated_response(&release));
        }

        let number = self.releases()?.next_number();
        let options = DeployOptions {
            author,
            unset: request.unset_parameters,
            replace: request.replace,
            reset: request.reset,
            dry_run: request.dry_run,
        };
        let mut release = NewRelease::new(request.directory, &options);

        // Until the state refers to the versions, nothing else keeps their blobs from deletion.
        let _pause = self.blobs.pause_deletions()?;
        for pipeline in request.pipelines {
            let mut submission = pipeline.submission.unwrap_or_default();
            submission.request_id = request_id_bytes(id);
            self.add_to_release(&mut release, &pipeline.name, resolve(submission)?, &options)
                .map_err(|error| with_pipeline_name(error, &pipeline.name))?;
        }
        check_unset(&release.unknown_unset)?;
        self.withdraw_absent(&mut release)?;

        let mut plan = release.plan;
        let action = ReleaseAction::Deploy(release.origin);
        let change = self.checked_change(&mut plan, id, number, action)?;
        let is_change = change.updates.values().any(PipelineUpdate::is_change);
        if is_change && !options.dry_run {
            self.propose(&change.into_command(self.driver.namespace().clone()).into())?;
        }
        Ok(v1::DeployReleaseResponse {
            number: is_change.then_some(number),
            pipelines: plan.reports,
            warnings: plan.warnings,
        })
    }

    pub fn list_releases(&self) -> Result<v1::ListReleasesResponse, Error> {
        let all = self.releases()?;
        let releases = all.newest_first().map(|release| release_to_wire(release));
        Ok(v1::ListReleasesResponse {
            releases: releases.collect(),
        })
    }

    pub(crate) fn releases(&self) -> Result<Releases, Error> {
        Ok(self
            .driver
            .read(|state| state.deployments().releases().clone())?)
    }

    /// The release that an earlier call with this id has deployed or rolled back.
    pub(crate) fn release_of_request(&self, id: RequestId) -> Result<Option<Arc<Release>>, Error> {
        let Some(number) = self.earlier_result(id)? else {
            return Ok(None);
        };
        Ok(self.releases()?.get(number).cloned())
    }

    fn add_to_release(
        &self,
        release: &mut NewRelease,
        name: &str,
        submission: v1::SubmitRunRequest,
        options: &DeployOptions,
    ) -> Result<(), Error> {
        let evaluator = Evaluator::for_request(self.driver.namespace());
        let mut candidate = self.compile_version(name, submission, options, &evaluator)?;
        release.register(&candidate.name, &candidate.version)?;
        release
            .unknown_unset
            .retain(|name| candidate.unknown_unset.contains(name));
        if candidate.is_changed && !options.dry_run {
            release.pins.push(self.store_version(&mut candidate)?);
        }

        let old = candidate.old.as_deref();
        let update = PipelineUpdate {
            before: old.map(DeployedPipeline::rollout_state),
            activation: candidate.is_changed.then_some(candidate.activation),
            membership: Membership::Released,
        };
        for warning in candidate.warnings {
            // Many pipelines can have the same one, such as that about a pool.
            if !release.plan.warnings.contains(&warning) {
                release.plan.warnings.push(warning);
            }
        }
        let report = release.plan.add(&candidate.name, old, update)?;
        report.changes = candidate.changes;
        report.kept_parameters = candidate.kept.into_iter().map(|kept| kept.name).collect();
        Ok(())
    }

    /// Withdraws the pipelines that earlier releases deployed from this directory, and that this
    /// release lacks.
    fn withdraw_absent(&self, release: &mut NewRelease) -> Result<(), Error> {
        let origin = release.origin.clone();
        let deployed: SortedMap<Arc<str>, Arc<DeployedPipeline>> =
            self.driver.read(move |state| {
                state
                    .deployments()
                    .iter()
                    .filter(|(_, pipeline)| comes_from(pipeline.current_version(), &origin))
                    .map(|(name, pipeline)| (name.clone(), pipeline.clone()))
                    .collect()
            })?;

        for (name, pipeline) in deployed {
            if release.files.contains_key(&*name) {
                continue;
            }
            match pipeline.rollout.membership {
                Membership::Released => {
                    let update = PipelineUpdate {
                        before: Some(pipeline.rollout_state()),
                        activation: None,
                        membership: Membership::Withdrawn,
                    };
                    release.plan.add(&name, Some(&pipeline), update)?;
                }
                Membership::Independent => release.plan.warnings.push(format!(
                    "{name} was deployed from {} by itself, and stays at version {}",
                    pipeline.current_version().file,
                    pipeline.current
                )),
                Membership::Withdrawn => {}
            }
        }
        Ok(())
    }

    /// Builds the command of a plan, and checks that the state would accept it.
    pub(crate) fn checked_change(
        &self,
        plan: &mut ReleasePlan,
        request: RequestId,
        next_number: u32,
        action: ReleaseAction,
    ) -> Result<ReleaseChange, Error> {
        let warnings = self.withdrawn_upstream_warnings(plan)?;
        plan.warnings.extend(warnings);

        let change = ReleaseChange {
            request,
            action,
            next_number,
            updates: std::mem::take(&mut plan.updates),
        };
        let checked = change.clone();
        self.driver
            .read(move |state| state.deployments().check_release(&checked))?
            .map_err(pipeline_error)?;
        Ok(change)
    }

    /// Warns about the pipelines outside a release that wait for one which it withdraws.
    fn withdrawn_upstream_warnings(&self, plan: &ReleasePlan) -> Result<Vec<String>, Error> {
        let mut warnings = Vec::new();
        for report in plan.reports.iter().filter(|report| report.is_withdrawn) {
            for other in self.downstream(&report.name)? {
                if !plan.updates.contains_key(other.as_str()) {
                    warnings.push(format!("{other} still waits for {}", report.name));
                }
            }
        }
        Ok(warnings)
    }
}

impl ReleasePlan {
    /// Adds a pipeline, and returns its part of the response for the caller to complete.
    pub(crate) fn add(
        &mut self,
        name: &str,
        old: Option<&DeployedPipeline>,
        update: PipelineUpdate,
    ) -> Result<&mut v1::ReleasedPipeline, Error> {
        let mut bytes = name.as_bytes().to_vec();
        encoding::encode_into(&update, &mut bytes);
        self.encoded_bytes += bytes.len();
        if self.encoded_bytes > RELEASE_BYTES_MAX {
            let message = format!(
                "the triggers and partitions of the release take more than {} MiB",
                RELEASE_BYTES_MAX >> 20
            );
            return Err(Error::new(Code::Usage, message)
                .with_help("deploy its subdirectories as separate releases"));
        }

        let version = match update.activation.as_ref().map(|new| &new.version) {
            Some(NewVersion::RolledBack { number }) => *number,
            Some(NewVersion::Deployed(_)) => old.map_or(1, DeployedPipeline::next_version),
            None => old.map_or(1, |pipeline| pipeline.current),
        };
        let after = RolloutState {
            version,
            membership: update.membership,
        };
        let index = self.reports.partition_point(|other| *other.name < *name);
        self.reports
            .insert(index, report(name, update.before, after));
        self.updates.insert(name.into(), update);
        Ok(&mut self.reports[index])
    }
}

impl NewRelease {
    fn new(directory: String, options: &DeployOptions) -> Self {
        NewRelease {
            plan: ReleasePlan::default(),
            origin: ReleaseOrigin {
                author: options.author.name.clone(),
                directory,
                ..ReleaseOrigin::default()
            },
            files: SortedMap::new(),
            unknown_unset: options.unset.iter().cloned().collect(),
            pins: Vec::new(),
        }
    }

    /// Records where a pipeline comes from. The first one determines the project and the commit.
    fn register(&mut self, name: &str, version: &PipelineVersion) -> Result<(), Error> {
        if version.project.len().max(version.commit.len()) > ORIGIN_BYTES_MAX {
            let message = "the name of the project or of its commit is too long";
            return Err(Error::new(Code::Usage, message));
        }
        if self.files.is_empty() {
            self.origin.project.clone_from(&version.project);
            self.origin.commit.clone_from(&version.commit);
        }
        if version.project != self.origin.project {
            let message = "the pipelines of a release must come from one project";
            return Err(Error::new(Code::Usage, message)
                .with_help("deploy each project as a release of its own"));
        }

        let Some(other) = self.files.insert(name.to_owned(), version.file.clone()) else {
            return Ok(());
        };
        let message = format!("two pipelines of the release are named {name}");
        Err(Error::new(Code::BadPipeline, message)
            .with_detail(format!("they are in {other} and {}", version.file))
            .with_help("give one of them another `name`"))
    }
}

fn check_request(request: &v1::DeployReleaseRequest) -> Result<(), Error> {
    let count = request.pipelines.len();
    if !(1..=RELEASE_PIPELINES_MAX).contains(&count) {
        let message = format!("a release has 1 to {RELEASE_PIPELINES_MAX} pipelines, not {count}");
        return Err(Error::new(Code::Usage, message));
    }
    let directory = &request.directory;
    if directory.len() > ORIGIN_BYTES_MAX || !project_path::is_directory(directory) {
        let message = format!("invalid directory \"{}\"", sanitize(directory));
        return Err(Error::new(Code::Usage, message)
            .with_help("give a path from the root of the project, without `.` and `..`"));
    }
    Ok(())
}

fn comes_from(version: &PipelineVersion, origin: &ReleaseOrigin) -> bool {
    // Clients of the API need not name a project. Two that do not may be unrelated.
    !origin.project.is_empty()
        && version.project == origin.project
        && Path::new(&version.file).starts_with(&origin.directory)
}

/// Says which of the pipelines of a release an error is about.
pub(crate) fn with_pipeline_name(error: Error, name: &str) -> Error {
    if name.is_empty() {
        return error;
    }
    error.with_detail(format!("in pipeline {}", sanitize(name)))
}

pub(crate) fn report(
    name: &str,
    before: Option<RolloutState>,
    after: RolloutState,
) -> v1::ReleasedPipeline {
    let active_before = before.filter(|before| before.membership != Membership::Withdrawn);
    v1::ReleasedPipeline {
        name: name.to_owned(),
        version: after.version,
        previous_version: active_before.map(|before| before.version),
        is_withdrawn: after.membership == Membership::Withdrawn,
        ..v1::ReleasedPipeline::default()
    }
}

/// The response to a request that has been applied already, for example by the previous leader.
fn repeated_response(release: &Release) -> v1::DeployReleaseResponse {
    let pipelines = release
        .transitions
        .iter()
        .map(|(name, transition)| report(name, transition.before, transition.after));
    v1::DeployReleaseResponse {
        number: Some(release.number),
        pipelines: pipelines.collect(),
        warnings: Vec::new(),
    }
}

fn release_to_wire(release: &Release) -> v1::Release {
    let origin = release.origin.clone();
    v1::Release {
        number: release.number,
        create_time: Some(timestamp(release.created)),
        author: origin.author,
        project: origin.project,
        directory: origin.directory,
        commit: origin.commit,
        pipelines: release.transitions.keys().map(Arc::to_string).collect(),
        is_rolled_back: release.is_rolled_back,
    }
}
