//! Finds deployed pipelines whose code is gone, as after the restore of a backup without its store.
//!
//! Otherwise nobody would notice until their next run. The leader checks each version once, and
//! repeats only the checks that have failed, so a healthy cluster sends no further requests.

use std::collections::{BTreeMap, HashSet};
use std::time::{Duration, Instant};

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::namespace::Namespace;
use dagmar_common::record::display::format_count;
use dagmar_coordinator_core::deployment::Stamp;
use dagmar_daemon::panics::isolated;
use dagmar_storage::references::BlobUses;

use crate::blobs::ClusterBlobs;
use crate::namespaces::NamespaceRegistry;
use crate::pipelines::template;

const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const LISTED_PIPELINES_MAX: usize = 10;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct CurrentVersion {
    namespace: Namespace,
    pipeline: String,
    template: Digest,
}

struct Finding {
    /// None if the store did not answer.
    is_complete: Option<bool>,
    checked_at: Instant,
}

#[derive(Default)]
pub struct DeployedCode {
    findings: BTreeMap<CurrentVersion, Finding>,
    /// The last change to the pipelines of each namespace that `findings` includes.
    seen: BTreeMap<Namespace, Stamp>,
}

impl DeployedCode {
    pub fn update(&mut self, namespaces: &NamespaceRegistry) -> Result<(), Error> {
        // Listing thousands of idle pipelines each time would keep the Raft thread busy.
        let stamps = last_changes(namespaces)?;
        if stamps == self.seen && self.findings.values().all(Finding::is_current) {
            return Ok(());
        }
        self.seen = stamps;

        let mut earlier = std::mem::take(&mut self.findings);
        for services in namespaces.opened().values() {
            let namespace = services.live.namespace.clone();
            let versions = services.live.handle.monotonic().read(move |state| {
                let pipelines = state.within(&namespace).deployments().iter();
                Vec::from_iter(pipelines.map(|(name, pipeline)| CurrentVersion {
                    namespace: namespace.clone(),
                    pipeline: name.to_string(),
                    template: pipeline.current_version().template,
                }))
            })?;
            for version in versions {
                let finding = match earlier.remove(&version) {
                    Some(finding) if finding.is_current() => finding,
                    _ => Finding::of(&services.blobs, version.template),
                };
                self.findings.insert(version, finding);
            }
        }
        Ok(())
    }

    pub fn error(&self) -> Option<Error> {
        let incomplete: Vec<String> = self
            .findings
            .iter()
            .filter(|(_, finding)| finding.is_complete == Some(false))
            .map(|(version, _)| format!("{} in namespace {}", version.pipeline, version.namespace))
            .collect();
        if incomplete.is_empty() {
            return None;
        }
        let count = format_count(incomplete.len() as u64, "deployed pipeline");
        let error = Error::new(
            Code::FilesMissing,
            format!("the code of {count} is missing"),
        )
        .with_help("dagmar deploy FILE    for each of them");
        Some(
            incomplete
                .into_iter()
                .take(LISTED_PIPELINES_MAX)
                .fold(error, Error::with_detail),
        )
    }
}

impl Finding {
    fn of(blobs: &ClusterBlobs, template: Digest) -> Finding {
        let is_complete = match isolated(|| has_all_blobs(blobs, template)) {
            Err(error) if error.code == Code::Damaged => Some(false),
            result => result.ok(),
        };
        Finding {
            is_complete,
            checked_at: Instant::now(),
        }
    }

    fn is_current(&self) -> bool {
        self.is_complete == Some(true) || self.checked_at.elapsed() < RECHECK_INTERVAL
    }
}

fn last_changes(namespaces: &NamespaceRegistry) -> Result<BTreeMap<Namespace, Stamp>, Error> {
    let mut stamps = BTreeMap::new();
    for services in namespaces.opened().values() {
        let namespace = services.live.namespace.clone();
        let handle = services.live.handle.monotonic();
        let stamp = handle.read(move |state| state.within(&namespace).deployments().stamp())?;
        stamps.insert(services.live.namespace.clone(), stamp);
    }
    Ok(stamps)
}

fn has_all_blobs(blobs: &ClusterBlobs, digest: Digest) -> Result<bool, Error> {
    let uses = BlobUses::collect(blobs, |references| {
        template::follow(blobs, digest, references)
    })?;
    let find_missing = |wanted: &[Digest]| {
        let mut missing: HashSet<Digest> = wanted.iter().copied().collect();
        for (blob, _) in blobs.sizes(wanted)? {
            missing.remove(&blob);
        }
        Ok(missing)
    };
    Ok(uses.unsatisfied(&find_missing)?.is_empty())
}
