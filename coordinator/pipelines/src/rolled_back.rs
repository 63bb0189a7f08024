//! Lists the versions whose data a rollback has made stale, and lets users adopt that data.

use std::ops::RangeInclusive;

use dagmar_automation::deployment::{DeployedPipeline, PipelineChange, Release};
use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};

use crate::Pipelines;
use crate::rollback::find_release;

impl Pipelines {
    pub(crate) fn adopt_version(&self, name: &str, version: u32, by: &str) -> Result<(), Error> {
        self.find(name)?;
        let by = by.to_owned();
        self.change(name, PipelineChange::AdoptVersion { version, by })?;
        Ok(())
    }

    /// This takes a command for each pipeline. If it is interrupted, it can simply be repeated.
    pub(crate) fn adopt_release(&self, number: u32, by: &str) -> Result<(), Error> {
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
        Ok(())
    }

    pub(crate) fn stale_versions_of(&self, release: &Release) -> Vec<v1::RolledBackVersion> {
        let mut found = Vec::new();
        for (name, transition) in &release.transitions {
            let version = transition.after.version;
            // The rollback has happened, and must be reported even if a pipeline is gone by now.
            if let Ok(pipeline) = self.find(name) {
                found.extend(stale_versions(name, &pipeline, version..=version));
            }
        }
        found
    }
}

pub(crate) fn stale_versions(
    name: &str,
    pipeline: &DeployedPipeline,
    numbers: RangeInclusive<u32>,
) -> Vec<v1::RolledBackVersion> {
    let mut found = Vec::new();
    for &version in pipeline.versions.keys() {
        if numbers.contains(&version) && pipeline.is_rolled_back(version) {
            found.push(v1::RolledBackVersion {
                pipeline: name.to_owned(),
                version,
                has_partitions: pipeline.settings.partition.is_some(),
            });
        }
    }
    found
}
