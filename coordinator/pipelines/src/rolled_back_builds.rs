//! Counts what rolled-back versions have built, and lets users vouch for it.

use std::ops::RangeInclusive;

use dagmar_automation::deployment::{DeployedPipeline, PipelineChange, Release};
use dagmar_common::collections::SortedMap;
use dagmar_common::context::Submitter;
use dagmar_common::error::{Code, Error};
use dagmar_coordinator_core::query::NamespaceView;
use dagmar_proto::v1;

use crate::Pipelines;
use crate::rollback::find_release;

/// A run of a pipeline that has not ended.
struct LiveRun {
    version: u32,
    kept_versions: Vec<u32>,
    is_queued: bool,
    counts: bool,
}

impl Pipelines {
    pub fn vouch(
        &self,
        request: &v1::VouchForBuildsRequest,
        caller: &Submitter,
    ) -> Result<v1::VouchForBuildsResponse, Error> {
        let name = &request.name;
        let builds = match request.release {
            Some(_) if !name.is_empty() => {
                return Err(Error::new(
                    Code::Usage,
                    "name a pipeline or a release, not both",
                ));
            }
            Some(number) => self.vouch_for_release(number, caller)?,
            None => {
                self.find(name)?;
                self.vouch_for_version(name, request.version, caller)?;
                self.rolled_back_builds(name, request.version..=request.version)?
            }
        };
        Ok(v1::VouchForBuildsResponse { builds })
    }

    /// This takes a command for each pipeline. If it is interrupted, it can simply be repeated.
    fn vouch_for_release(
        &self,
        number: u32,
        caller: &Submitter,
    ) -> Result<Vec<v1::RolledBackBuilds>, Error> {
        let releases = self.releases()?;
        let release = find_release(&releases, number)?;
        if !release.is_rolled_back {
            let message = format!("release {number} is not rolled back");
            return Err(Error::new(Code::Usage, message).with_help("dagmar pipeline releases"));
        }
        for (name, transition) in &release.transitions {
            let version = transition.after.version;
            // If the release has only withdrawn the pipeline, that version is not its own.
            let is_own = transition
                .before
                .is_none_or(|before| before.version != version);
            if is_own && self.find(name)?.is_rolled_back(version) {
                self.vouch_for_version(name, version, caller)?;
            }
        }
        self.builds_of_release(release)
    }

    fn vouch_for_version(&self, name: &str, version: u32, caller: &Submitter) -> Result<(), Error> {
        let by = caller.name.clone();
        self.change(name, PipelineChange::Vouch { version, by })?;
        Ok(())
    }

    pub(crate) fn builds_of_release(
        &self,
        release: &Release,
    ) -> Result<Vec<v1::RolledBackBuilds>, Error> {
        let mut builds = Vec::new();
        for (name, transition) in &release.transitions {
            let version = transition.after.version;
            builds.extend(self.rolled_back_builds(name, version..=version)?);
        }
        Ok(builds)
    }

    /// Those of the `versions` that were rolled back and still have builds or runs, in order.
    pub(crate) fn rolled_back_builds(
        &self,
        name: &str,
        versions: RangeInclusive<u32>,
    ) -> Result<Vec<v1::RolledBackBuilds>, Error> {
        let owned_name = name.to_owned();
        // One read, so that a build that ends meanwhile is counted once.
        let found = self.driver.read(move |state| {
            let pipeline = state.deployments().get(&owned_name)?.clone();
            let live = live_runs(state, &pipeline);
            Some((pipeline, live))
        })?;
        let Some((pipeline, live)) = found else {
            return Ok(Vec::new());
        };

        let mut counts = SortedMap::<u32, v1::RolledBackBuilds>::new();
        let rows = pipeline.partitions.iter();
        let latest = rows.filter_map(|(_, row)| row.build.as_ref());
        for build in latest.chain(&pipeline.last_success) {
            if build.has_succeeded() {
                for version in build.versions() {
                    counts.entry(version).or_default().succeeded += 1;
                }
            }
        }
        for run in live {
            if run.is_queued {
                counts.entry(run.version).or_default().queued += 1;
            } else if run.counts {
                for version in std::iter::once(run.version).chain(run.kept_versions) {
                    counts.entry(version).or_default().running += 1;
                }
            }
        }

        let mut builds = Vec::new();
        for (version, counts) in counts {
            if versions.contains(&version) && pipeline.rolled_back.contains(version) {
                let vouched_by = pipeline.rolled_back.vouched_by(version);
                builds.push(v1::RolledBackBuilds {
                    pipeline: name.to_owned(),
                    version,
                    vouched_by: vouched_by.unwrap_or_default().to_owned(),
                    has_partitions: pipeline.settings.partition.is_some(),
                    ..counts
                });
            }
        }
        Ok(builds)
    }
}

fn live_runs(state: NamespaceView<'_>, pipeline: &DeployedPipeline) -> Vec<LiveRun> {
    let mut runs = Vec::new();
    for admitted in pipeline.live_runs() {
        if let Some(run) = state.find_run(&admitted.id)
            && let Some(deployment) = &run.context().deployment
        {
            runs.push(LiveRun {
                version: deployment.version,
                kept_versions: deployment.kept_versions.to_vec(),
                is_queued: deployment.build.is_none(),
                counts: run.context().counts(),
            });
        }
    }
    runs
}
