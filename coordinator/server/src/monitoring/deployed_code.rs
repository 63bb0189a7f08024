//! Finds deployed pipelines whose code is gone, as after the restore of a backup without its store.
//!
//! Otherwise nobody would notice until their next run. The leader checks each version once, and
//! repeats only the checks that have failed, so a healthy cluster sends no further requests.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use dagmar_automation::deployment::{Deployments, Stamp};
use dagmar_daemon::panics::isolated;
use dagmar_history::cluster::blobs::ClusterBlobs;
use dagmar_pipelines::template;
use dagmar_raft_io::handle::NamespaceHandle;
use dagmar_storage::references::BlobUses;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;
use dagmar_types::ids::Digest;
use dagmar_types::namespace::Namespace;

use crate::namespaces::NamespaceRegistry;

const RECHECK_INTERVAL: Duration = Duration::from_secs(10);
const LISTED_PIPELINES_MAX: usize = 10;

/// The result of checking one version of a pipeline.
struct Finding {
    /// The blob that defines the version, and refers to its code.
    template: Digest,
    status: CodeStatus,
    checked_at: Instant,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum CodeStatus {
    Complete,
    Incomplete,
    /// The check has failed, for example because the store did not answer.
    Unknown,
}

/// The findings for all namespaces. The monitor updates them, and reports them as a health check.
#[derive(Default)]
pub struct DeployedCode {
    namespaces: SortedMap<Namespace, NamespaceCode>,
}

#[derive(Default)]
struct NamespaceCode {
    /// For the current version of each pipeline.
    findings: SortedMap<Arc<str>, Finding>,
    /// The last change to the pipelines that `findings` includes.
    seen: Stamp,
}

/// What has happened to the pipelines of a namespace since the last check.
struct Changes {
    /// The number of the latest change.
    stamp: Stamp,
    /// The current template of each pipeline that has changed.
    templates: Vec<(Arc<str>, Digest)>,
    /// The state does not say which pipelines were removed, so `templates` then lists all others.
    has_removals: bool,
}

impl DeployedCode {
    pub fn update(&mut self, namespaces: &NamespaceRegistry) -> Result<(), Error> {
        let opened = namespaces.opened();
        self.namespaces.retain(|name, _| opened.contains_key(name));
        for (namespace, services) in opened {
            let driver = services.live.handle.monotonic().within(&namespace);
            let code = self.namespaces.entry(namespace).or_default();
            code.update(&driver, &services.blobs)?;
        }
        Ok(())
    }

    pub fn error(&self) -> Option<Error> {
        let mut incomplete = Vec::new();
        for (namespace, code) in &self.namespaces {
            for (pipeline, finding) in &code.findings {
                if finding.status == CodeStatus::Incomplete {
                    incomplete.push(format!("{pipeline} in namespace {namespace}"));
                }
            }
        }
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

impl NamespaceCode {
    fn update(&mut self, driver: &NamespaceHandle, blobs: &ClusterBlobs) -> Result<(), Error> {
        let seen = self.seen;
        let changes = driver.read(move |state| Changes::since(state.deployments(), seen))?;
        self.seen = changes.stamp;
        let templates = SortedMap::from_iter(changes.templates);
        if changes.has_removals {
            self.findings.retain(|name, _| templates.contains_key(name));
        }

        for (name, template) in templates {
            // Most changes are runs that start or end, which leave the version as it is.
            let known = self.findings.get(&name);
            if known.is_none_or(|finding| finding.template != template) {
                self.findings.insert(name, Finding::of(blobs, template));
            }
        }
        for finding in self.findings.values_mut() {
            if !finding.is_current() {
                *finding = Finding::of(blobs, finding.template);
            }
        }
        Ok(())
    }
}

impl Changes {
    fn since(all: &Deployments, seen: Stamp) -> Changes {
        // The stamp goes back only when the whole namespace is removed.
        let has_removals = all.last_removal() > seen || all.stamp() < seen;
        let pipelines: Vec<_> = if has_removals || seen == Stamp::default() {
            all.iter().collect()
        } else {
            all.changed_since(seen).collect()
        };
        let templates = pipelines
            .into_iter()
            .map(|(name, pipeline)| (name.clone(), pipeline.current_version().template));
        Changes {
            stamp: all.stamp(),
            templates: templates.collect(),
            has_removals,
        }
    }
}

impl Finding {
    fn of(blobs: &ClusterBlobs, template: Digest) -> Finding {
        let status = match isolated(|| has_all_blobs(blobs, template)) {
            Ok(true) => CodeStatus::Complete,
            Ok(false) => CodeStatus::Incomplete,
            Err(error) if error.code == Code::Damaged => CodeStatus::Incomplete,
            Err(_) => CodeStatus::Unknown,
        };
        Finding {
            template,
            status,
            checked_at: Instant::now(),
        }
    }

    fn is_current(&self) -> bool {
        self.status == CodeStatus::Complete || self.checked_at.elapsed() < RECHECK_INTERVAL
    }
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
