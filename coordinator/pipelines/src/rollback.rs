//! `dagmar pipeline rollback`: makes an earlier version of a deployed pipeline current again.
//!
//! It can also undo a release. A release records a [`Transition`] (the state before and after) for
//! each pipeline that it has changed, and its rollback reverses all of them in one command.

use dagmar_automation::deployment::{
    Activation, DeployedPipeline, NewVersion, PipelineChange, PipelineUpdate, Release,
    ReleaseAction, Releases, Transition,
};
use dagmar_proto::v1;
use dagmar_raft_io::refusals::pipeline_error;
use dagmar_state_types::reply::PipelineRefusal;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RequestId;

use crate::release::{ReleasePlan, report, with_pipeline_name};
use crate::rolled_back::stale_versions;
use crate::{Pipelines, optional_request_id, template, version_diff};

/// A stored version that is about to become current again.
struct Rollback {
    activation: Activation,
    /// The differences from the current version.
    changes: Vec<String>,
}

#[derive(Clone, Copy)]
struct RollbackOptions {
    request: RequestId,
    /// Allows a change of period or time zone, which discards the records of the partitions.
    reset: bool,
}

impl Pipelines {
    pub fn roll_back(
        &self,
        request: &v1::RollBackPipelineRequest,
    ) -> Result<v1::RollBackPipelineResponse, Error> {
        let name = &request.name;
        let pipeline = self.find(name)?;
        let options = RollbackOptions {
            request: optional_request_id(&request.request_id)?,
            reset: request.reset,
        };

        // A repeated request must not go back twice, or fail because it has reached the first version.
        let mut changes = Vec::new();
        if self.earlier_result(options.request)?.is_none() {
            let number = match request.version {
                0 => previous_version(name, &pipeline)?,
                number => number,
            };
            let rollback = self.prepare_rollback(name, &pipeline, number, options)?;
            self.change(name, PipelineChange::Activate(rollback.activation))?;
            changes = rollback.changes;
        }
        let pipeline = self.find(name)?;
        Ok(v1::RollBackPipelineResponse {
            pipeline: Some(self.summary(name, &pipeline)),
            changes,
            rolled_back: stale_versions(name, &pipeline, pipeline.current..=u32::MAX),
        })
    }

    pub fn roll_back_release(
        &self,
        request: &v1::RollBackReleaseRequest,
    ) -> Result<v1::RollBackReleaseResponse, Error> {
        let options = RollbackOptions {
            request: optional_request_id(&request.request_id)?,
            reset: request.reset,
        };
        if let Some(release) = self.release_of_request(options.request)? {
            return Ok(v1::RollBackReleaseResponse {
                rolled_back: self.stale_versions_of(&release),
                ..repeated_response(&release)
            });
        }

        let releases = self.releases()?;
        let release = match request.number {
            Some(number) => numbered_release(&releases, number)?,
            None => latest_release(&releases)?,
        };
        let mut plan = ReleasePlan::default();
        for (name, transition) in &release.transitions {
            self.undo_transition(&mut plan, name, *transition, options)?;
        }

        let action = ReleaseAction::RollBack {
            number: release.number,
        };
        let change =
            self.checked_change(&mut plan, options.request, releases.next_number(), action)?;
        self.propose(&change.into_command(self.driver.namespace().clone()).into())?;
        Ok(v1::RollBackReleaseResponse {
            number: release.number,
            pipelines: plan.reports,
            warnings: plan.warnings,
            rolled_back: self.stale_versions_of(release),
        })
    }

    /// Adds to `plan` the update that returns one pipeline to its state before the release.
    fn undo_transition(
        &self,
        plan: &mut ReleasePlan,
        name: &str,
        transition: Transition,
        options: RollbackOptions,
    ) -> Result<(), Error> {
        let pipeline = self.find(name)?;
        let target = transition.undone();
        let mut update = PipelineUpdate {
            before: Some(pipeline.rollout_state()),
            activation: None,
            membership: target.membership,
        };

        let mut changes = Vec::new();
        if pipeline.current != target.version {
            // Somebody may have deployed a fix since, which must not be undone without their notice.
            if pipeline.current != transition.after.version {
                return Err(changed_since_error(name, &pipeline, transition));
            }
            let rollback = self
                .prepare_rollback(name, &pipeline, target.version, options)
                .map_err(|error| with_pipeline_name(error, name))?;
            update.activation = Some(rollback.activation);
            changes = rollback.changes;
        }
        let report = plan.add(name, Some(&pipeline), update)?;
        report.changes = changes;
        Ok(())
    }

    fn prepare_rollback(
        &self,
        name: &str,
        pipeline: &DeployedPipeline,
        number: u32,
        options: RollbackOptions,
    ) -> Result<Rollback, Error> {
        let Some(version) = pipeline.versions.get(&number) else {
            return Err(pipeline_error(PipelineRefusal::NoSuchVersion(number)));
        };
        let new = template::load(&self.blobs, version.template, name, options.request)?;
        let changes = match self.load_current(name, pipeline) {
            Err(error) if error.code == Code::FilesMissing => Vec::new(),
            old => version_diff::between(&self.blobs, &old?, &new)?,
        };

        let activation = self.prepare_activation(
            Some(pipeline),
            &new.decode_graph()?,
            options.request,
            NewVersion::RolledBack { number },
            options.reset,
        )?;
        Ok(Rollback {
            activation,
            changes,
        })
    }
}

fn previous_version(name: &str, pipeline: &DeployedPipeline) -> Result<u32, Error> {
    pipeline.rollout.previous().ok_or_else(|| {
        let current = pipeline.current;
        let message = format!("{name} has no version before {current} to return to");
        Error::new(Code::NotFound, message)
            .with_help(format!("dagmar pipeline show {name}    lists its versions"))
            .with_help(format!("dagmar pipeline rollback {name} --to N"))
    })
}

fn latest_release(releases: &Releases) -> Result<&Release, Error> {
    let Some(latest) = releases.in_effect().next() else {
        return Err(
            Error::new(Code::NotFound, "there is no release to roll back")
                .with_help("dagmar pipeline rollback NAME    rolls back one pipeline"),
        );
    };
    // The latest release may then be somebody else's.
    let has_several_projects = releases
        .newest_first()
        .any(|other| other.origin.project != latest.origin.project);
    if has_several_projects {
        let message = "this namespace has releases of several projects, so name the one to undo";
        return Err(Error::new(Code::Usage, message)
            .with_help("dagmar pipeline releases")
            .with_help("dagmar pipeline rollback --release N"));
    }
    Ok(latest)
}

pub(crate) fn find_release(releases: &Releases, number: u32) -> Result<&Release, Error> {
    let release = releases.get(number).ok_or_else(|| {
        Error::new(Code::NotFound, format!("release {number} not found"))
            .with_help("dagmar pipeline releases")
    })?;
    Ok(release)
}

/// Finds a release, and checks that it is still in effect and that no later one has changed its
/// pipelines.
fn numbered_release(releases: &Releases, number: u32) -> Result<&Release, Error> {
    let release = find_release(releases, number)?;
    if release.is_rolled_back {
        let message = format!("release {number} has been rolled back already");
        return Err(Error::new(Code::Usage, message).with_help("dagmar pipeline releases"));
    }

    for later in releases.in_effect().filter(|other| other.number > number) {
        let mut names = release.transitions.keys();
        if let Some(name) = names.find(|name| later.transitions.contains_key(*name)) {
            let later = later.number;
            let message = format!("release {later} has changed {name} since release {number}");
            return Err(Error::new(Code::Usage, message).with_help(format!(
                "dagmar pipeline rollback --release {later}    undoes that one first"
            )));
        }
    }
    Ok(release)
}

fn changed_since_error(name: &str, pipeline: &DeployedPipeline, transition: Transition) -> Error {
    let current = pipeline.current;
    let released = transition.after.version;
    let message = format!("{name} has gone from version {released} to {current} since the release");
    Error::new(Code::Usage, message)
        .with_detail("no pipeline was rolled back")
        .with_help(format!(
            "dagmar pipeline rollback {name} --to {released}    undoes that change first"
        ))
}

/// The response to a request that has been applied already, for example by the previous leader.
fn repeated_response(release: &Release) -> v1::RollBackReleaseResponse {
    let pipelines = release
        .transitions
        .iter()
        .map(|(name, transition)| report(name, Some(transition.after), transition.undone()));
    v1::RollBackReleaseResponse {
        number: release.number,
        pipelines: pipelines.collect(),
        ..Default::default()
    }
}
