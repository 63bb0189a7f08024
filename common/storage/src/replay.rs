//! The results that the steps of a reproduction return instead of running.
//!
//! `dagmar reproduce` stores the original run's results as one [`RecordedResults`] blob. A worker
//! looks up a step that must not run again, returns its recorded outputs, and reports in a
//! `ReplayStatus` whether its inputs differ from the original's.

use std::sync::Arc;

use bincode::{Decode, Encode};
use dagmar_types::artifact::Artifact;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::envelope::EnvelopeKind;
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::lease::ExitReason;
use dagmar_types::metadata::StepMetadata;
use dagmar_types::output::OutputValue;
use dagmar_types::value::Value;
use dagmar_types::{data, large_value};

use crate::metered::{self, MeteredRecord};
use crate::{BlobSource, Charge};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RecordedResults {
    pub run: String,
    /// The [`fingerprint`]s of the run's initial parameters.
    pub parameters: SortedMap<Arc<str>, Digest>,
    /// The fingerprints of all values and artifacts of the run. The record of a step may omit
    /// some of those that it saw.
    pub known_values: SortedSet<Digest>,
    /// By dot path.
    pub steps: SortedMap<Arc<str>, RecordedStep>,
    pub charge: Charge,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct RecordedStep {
    /// None if the step has succeeded.
    pub failure: Option<ExitReason>,
    /// Sorted by name.
    pub outputs: Vec<OutputValue>,
    pub artifacts: Vec<Artifact>,
    /// Without the statuses of the cache and of a replay.
    pub metadata: StepMetadata,
    /// The [`fingerprint`]s of the values from other steps that it was given.
    pub inputs: SortedMap<Arc<str>, Digest>,
    pub input_artifacts: Vec<Artifact>,
    /// The labels of the items of its maps.
    pub items: Vec<Arc<str>>,
    /// The names under which it sees the indices of its maps and loops.
    pub index_names: Vec<String>,
    /// Whether the pipeline of the reproduction defines the step differently.
    pub is_redefined: bool,
}

/// Identifies a named value, wherever its data is stored.
pub fn fingerprint(name: &str, value: &Value) -> Digest {
    let identity = data::identity(&large_value::comparable(value));
    Digest::of(format!("{name}\0{}", identity.raw_json()).as_bytes())
}

/// Identifies an artifact, wherever its files are stored.
pub fn artifact_fingerprint(artifact: &Artifact) -> Digest {
    Digest::of_encoded(&(artifact.key(), artifact.hash()))
}

impl MeteredRecord for RecordedResults {
    const KIND: EnvelopeKind = EnvelopeKind::RecordedResults;
    const VERSION: u16 = 6;
    const FILE_BYTES_MAX: u64 = 512 << 20;
    const FIELD_BYTES: usize = 80;

    fn set_charge(&mut self, charge: Charge) {
        self.charge = charge;
    }
}

impl RecordedResults {
    pub fn load(source: &dyn BlobSource, blob: Digest) -> Result<RecordedResults, Error> {
        metered::load(source, blob)
    }

    /// A parameter that only the reproduction starts with is new to the early steps, even if a late
    /// step of the original has returned the same value under that name.
    pub fn forget_added_parameters(&mut self, initial: &[(Arc<str>, Value)]) {
        for (name, value) in initial {
            if !self.parameters.contains_key(name) {
                self.known_values.remove(&fingerprint(name, value));
            }
        }
    }

    pub fn to_bytes(&self) -> Vec<u8> {
        metered::seal(self)
    }
}
