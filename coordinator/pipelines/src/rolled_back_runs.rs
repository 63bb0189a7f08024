//! Counts what rolled-back versions have built, and lets users adopt it.

use std::ops::RangeInclusive;

use dagmar_automation::deployment::{DeployedPipeline, PipelineChange, Release};
use dagmar_common::collections::SortedMap;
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
    pub(crate) fn adopt_version(
        &self,
        name: &str,
        version: u32,
        by: &str,
    ) -> Result<Vec<v1::RolledBackRuns>, Error> {
        self.find(name)?;
        let by = by.to_owned();
        self.change(name, PipelineChange::Vouch { version, by })?;
        self.rolled_back_runs(name, version..=version)
    }

    /// This takes a command for each pipeline. If it is interrupted, it can simply be repeated.
    pub(crate) fn adopt_release(
        &self,
        number: u32,
        by: &str,
    ) -> Result<Vec<v1::RolledBackRuns>, Error> {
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
                self.adopt_version(name, version, by)?;
            }
        }
        self.runs_of_release(release)
    }

    pub(crate) fn runs_of_release(
        &self,
        release: &Release,
    ) -> Result<Vec<v1::RolledBackRuns>, Error> {
        let mut runs = Vec::new();
        for (name, transition) in &release.transitions {
            let version = transition.after.version;
            runs.extend(self.rolled_back_runs(name, version..=version)?);
        }
        Ok(runs)
    }

    /// Those of the `versions` that were rolled back and still have runs, in order.
    pub(crate) fn rolled_back_runs(
        &self,
        name: &str,
        versions: RangeInclusive<u32>,
    ) -> Result<Vec<v1::RolledBackRuns>, Error> {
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

        let mut counts = SortedMap::<u32, v1::RolledBackRuns>::new();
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

        let mut runs = Vec::new();
        for (version, counts) in counts {
            if versions.contains(&version) && pipeline.rolled_back.contains(version) {
                let adopted_by = pipeline.rolled_back.vouched_by(version);
                runs.push(v1::RolledBackRuns {
                    pipeline: name.to_owned(),
                    version,
                    adopted_by: adopted_by.unwrap_or_default().to_owned(),
                    has_partitions: pipeline.settings.partition.is_some(),
                    ..counts
                });
            }
        }
        Ok(runs)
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
