//! What the run log keeps about the result of a step, besides its outputs and artifacts.
//!
//! Of all this, only the [changed files](crate::changed_files) affect later steps.

use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::{Arc, LazyLock};

use bincode::{Decode, Encode};

use crate::cache_status::{CacheStatus, ReplayStatus};
use crate::changed_files::ChangedFiles;
use crate::code_identity;
use crate::collections::{SortedMap, SortedSet};
use crate::data::TreeRef;
use crate::ids::{Digest, RunId};
use crate::race::Race;
use crate::scratch_files::ScratchFiles;
use crate::step_metrics::MetricSummary;
use crate::time::WallTime;
use crate::unstored_files::UnstoredFiles;
use crate::usage::GpuUsage;

/// The [`MetadataFields`] of a step. They are allocated only when one is set, and copied only when
/// one is changed, so a step without any pays for one pointer.
#[derive(Clone, Default, Encode, Decode)]
pub struct StepMetadata(Option<Arc<MetadataFields>>);

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct MetadataFields {
    pub metrics: MetricSummary,
    /// The code that ran, such as the digest of an image, by the kinds in [`code_identity`].
    pub code_identities: SortedMap<String, String>,
    /// The blob with what a traced step has read and written.
    pub trace: Option<Digest>,
    /// The blob that describes the step's operating system, Python and packages.
    pub environment: Option<Digest>,
    /// Set if the step held GPUs that its worker can measure.
    pub gpu: Option<Box<GpuUsage>>,
    /// Whether the step has looked for a GPU on a worker that has one, without having requested it.
    pub has_missed_gpu: bool,
    pub cache: Option<Box<CacheStatus>>,
    /// Set if a reproduction has returned a recorded result, which also counts as a cache hit.
    pub replay: Option<Box<ReplayStatus>>,
    pub adoption: Option<Box<StepAdoption>>,
    pub changed_files: Vec<ChangedFiles>,
    pub unstored_files: Option<Box<UnstoredFiles>>,
    pub scratch_files: Option<Box<ScratchFiles>>,
    /// Why a Python step has repeated imports: it was not forked, or its fork server lacked a package.
    pub cold_start: Option<Arc<str>>,
    pub globals: Option<Box<GlobalHashes>>,
    /// What a failed step inside a call has raised, for the function that waits for it. Only
    /// `sdk/python/src/dagmar/runtime/exceptions.py` writes and reads this text.
    pub exception: Option<Arc<str>>,
    /// The races with steps that had ended before this one, errors first.
    pub races: Vec<Race>,
    /// Whether a retry was to repeat this step, which has `idempotent: false`, and has not started
    /// it. The step's attempts do not show that, since they include those of earlier generations.
    pub awaits_repetition: bool,
    /// The paths that the step asked to store while it ran. Its worker turns them into artifacts,
    /// so they never leave the worker.
    pub requested_files: SortedSet<String>,
}

/// Salted hashes of the Python globals that the code of a step names.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct GlobalHashes {
    pub salt: String,
    /// The first hexadecimal digits of each hash, by the name of the global.
    pub hashes: SortedMap<String, String>,
}

/// The record that a user has declared a step to have succeeded, for example after its work was
/// done by hand.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct StepAdoption {
    pub user: String,
    pub reason: String,
    pub adopted_at: WallTime,
}

/// `adopted by anna: loaded by hand (2026-12-25T04:25:38.389Z)`
impl fmt::Display for StepAdoption {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let StepAdoption {
            user,
            reason,
            adopted_at,
        } = self;
        write!(f, "adopted by {user}: {reason} ({})", adopted_at.rfc3339())
    }
}

static EMPTY: LazyLock<MetadataFields> = LazyLock::new(MetadataFields::default);

impl StepMetadata {
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.0.as_ref().is_none_or(|fields| **fields == *EMPTY)
    }

    /// The length of all texts and hashes, plus `overhead` for each of them.
    #[inline]
    pub fn bytes(&self, overhead: usize) -> usize {
        self.0.as_ref().map_or(0, |fields| fields.bytes(overhead))
    }

    /// The part that the record of a failed step keeps.
    #[must_use]
    pub fn after_failure(&self) -> StepMetadata {
        StepMetadata::from(MetadataFields {
            metrics: self.metrics.clone(),
            code_identities: self.code_identities.clone(),
            trace: self.trace,
            environment: self.environment,
            gpu: self.gpu.clone(),
            has_missed_gpu: self.has_missed_gpu,
            changed_files: self.changed_files.clone(),
            unstored_files: self.unstored_files.clone(),
            scratch_files: self.scratch_files.clone(),
            globals: self.globals.clone(),
            exception: self.exception.clone(),
            races: self.races.clone(),
            ..MetadataFields::default()
        })
    }

    /// The part that the record of a cancelled step keeps.
    #[must_use]
    pub fn after_cancellation(&self) -> StepMetadata {
        StepMetadata::from(MetadataFields {
            races: self.races.clone(),
            ..MetadataFields::default()
        })
    }
}

impl MetadataFields {
    pub fn is_cache_hit(&self) -> bool {
        self.cached_from().is_some()
    }

    /// For a cache hit, the step that produced the result, such as `etl-7/load`.
    pub fn cached_from(&self) -> Option<&str> {
        match self.cache.as_deref()? {
            CacheStatus::Hit { from, .. } => Some(from),
            CacheStatus::Miss { .. } => None,
        }
    }

    /// For a cache hit, the run that produced the result.
    pub fn cached_from_run(&self) -> Option<RunId> {
        let (run, _) = self.cached_from()?.split_once('/')?;
        Some(RunId::new(run))
    }

    /// The digest of the container image in which the step ran.
    pub fn image(&self) -> Option<String> {
        self.code_identities.get(code_identity::IMAGE).cloned()
    }

    pub fn kept_scratch_files(&self) -> Option<TreeRef> {
        self.scratch_files.as_ref()?.kept
    }

    pub fn has_restored_checkpoint(&self) -> bool {
        self.code_identities.contains_key(code_identity::CHECKPOINT)
    }

    fn bytes(&self, overhead: usize) -> usize {
        // Every field is named, so that a new one cannot escape the limits on sizes.
        let MetadataFields {
            metrics,
            code_identities,
            trace,
            environment,
            gpu,
            has_missed_gpu: _,
            cache,
            replay,
            adoption,
            changed_files,
            unstored_files,
            scratch_files,
            cold_start,
            exception,
            globals,
            races,
            awaits_repetition: _,
            requested_files,
        } = self;

        let mut total = 0;
        let mut add = |length| total += length + overhead;
        for (name, last) in &metrics.last_values {
            add(name.len() + last.json.len());
        }
        for (kind, identifier) in code_identities {
            add(kind.len() + identifier.len());
        }
        for blob in trace.iter().chain(environment) {
            add(blob.0.len());
        }
        if let Some(gpu) = gpu {
            add(gpu.model.len());
            add(gpu.driver.len());
        }
        for files in changed_files {
            add(files.bytes());
        }
        for file in unstored_files.iter().flat_map(|files| &files.largest) {
            add(file.path.len());
        }
        if let Some(files) = scratch_files {
            add(size_of_val(&files.kept));
            add(files.dropped.as_ref().map_or(0, String::len));
        }
        if let Some(globals) = globals {
            add(globals.salt.len());
            for (name, hash) in &globals.hashes {
                add(name.len() + hash.len());
            }
        }
        for text in cold_start.iter().chain(exception) {
            add(text.len());
        }
        for race in races {
            for text in [&*race.path, &race.step, &race.other] {
                add(text.len());
            }
        }
        for path in requested_files {
            add(path.len());
        }
        if let Some(status) = cache {
            add(0);
            for text in status.texts() {
                add(text.len());
            }
        }
        if let Some(status) = replay {
            add(0);
            for text in status.changes.iter().chain(&status.unrestored) {
                add(text.len());
            }
        }
        if let Some(mark) = adoption {
            add(mark.user.len() + mark.reason.len());
        }
        total
    }
}

impl From<MetadataFields> for StepMetadata {
    fn from(fields: MetadataFields) -> Self {
        StepMetadata((fields != *EMPTY).then(|| Arc::new(fields)))
    }
}

impl Deref for StepMetadata {
    type Target = MetadataFields;

    #[inline]
    fn deref(&self) -> &MetadataFields {
        self.0.as_deref().unwrap_or_else(|| &EMPTY)
    }
}

impl DerefMut for StepMetadata {
    fn deref_mut(&mut self) -> &mut MetadataFields {
        Arc::make_mut(self.0.get_or_insert_default())
    }
}

/// Fields that were set and cleared again equal those that were never allocated.
impl PartialEq for StepMetadata {
    fn eq(&self, other: &Self) -> bool {
        std::ptr::eq(&**self, &**other) || **self == **other
    }
}

impl Eq for StepMetadata {}

impl fmt::Debug for StepMetadata {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::encoding::encode_into;

    #[test]
    fn a_step_without_metadata_pays_for_one_pointer_and_one_encoded_byte() {
        let mut bytes = Vec::new();
        encode_into(&StepMetadata::from(MetadataFields::default()), &mut bytes);
        assert_eq!(bytes.len(), 1);
        assert_eq!(size_of::<StepMetadata>(), size_of::<usize>());
    }

    #[test]
    fn a_change_leaves_clones_alone_and_can_be_undone() {
        let mut metadata = StepMetadata::default();
        assert!(metadata.is_empty());
        metadata.trace = Some(Digest::of(b"trace"));
        let traced = metadata.clone();
        metadata.trace = None;

        assert!(metadata.is_empty() && !traced.is_empty());
        assert_eq!(metadata, StepMetadata::default());
        assert_eq!((metadata.bytes(8), traced.bytes(8)), (0, 40));
    }

    #[test]
    fn a_failed_step_keeps_its_trace_but_is_no_cache_hit() {
        let hit = StepMetadata::from(MetadataFields {
            trace: Some(Digest::of(b"trace")),
            cache: Some(Box::new(CacheStatus::hit("etl-7/load".to_owned()))),
            ..MetadataFields::default()
        });
        assert_eq!(hit.cached_from_run(), Some(RunId::new("etl-7")));

        let failed = hit.after_failure();
        assert_eq!((failed.trace, failed.is_cache_hit()), (hit.trace, false));
    }
}
