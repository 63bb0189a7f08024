//! The key of a step: the hashes of everything that it is given, each under a name.
//!
//! The cache looks up results by the digest of the key. The parts are kept separately so that a
//! miss can be explained, for example by a change of `parameter rate`.

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{Digest, Sha256};
use dagmar_types::inputs::{Evidence, InputChange, InputList, InputVersion, StepInput};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StepKey {
    pub parts: SortedMap<StepInput, Digest>,
    /// The [`Salt::id`] of the salt with which the key's secrets and variables, and the credential
    /// files of its trace, were hashed.
    pub salt: Digest,
}

/// Keeps anybody who reads a trace from guessing a secret from its hash. Each catalog has its own,
/// which is never exported.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Salt(pub [u8; 32]);

impl StepKey {
    /// The hash of the parts that `is_selected` accepts.
    pub fn digest(&self, is_selected: impl Fn(&StepInput) -> bool) -> Digest {
        let mut hash = Sha256::new();
        for (part, digest) in self.parts.iter().filter(|(part, _)| is_selected(part)) {
            let (kind, name) = kind_and_name(part);
            for field in [kind.as_bytes(), name.as_bytes(), &digest.0] {
                // The length keeps the fields `ab`, `c` from hashing like `a`, `bc`.
                hash.update((field.len() as u64).to_le_bytes());
                hash.update(field);
            }
        }
        hash.finish()
    }

    /// The parts that differ in `new`. Salted parts are unknown if the salts differ.
    pub fn changes(&self, new: &StepKey) -> Vec<InputChange> {
        let mut inputs = self.inputs();
        if self.salt != new.salt {
            inputs.mark_unknown(StepInput::is_salted);
        }
        inputs.changes(&new.inputs())
    }

    fn inputs(&self) -> InputList {
        let mut inputs = InputList::default();
        for (part, hash) in &self.parts {
            inputs.add(part.clone(), Evidence::Observed, InputVersion::Hash(*hash));
        }
        // Only the keys of cached steps have it.
        if !self.parts.contains_key(&StepInput::Occurrence) {
            inputs.mark_unknown(|input| *input == StepInput::Occurrence);
        }
        inputs
    }
}

/// These strings are hashed into cache keys, so changing one invalidates cached results.
fn kind_and_name(part: &StepInput) -> (&'static str, &str) {
    match part {
        StepInput::Definition(name) => ("definition", name),
        StepInput::Image => ("image", ""),
        StepInput::Parameter(name) => ("value", name),
        StepInput::ParameterNames => ("value names", ""),
        StepInput::Artifact(pattern) => ("artifacts", pattern),
        StepInput::Variable(name) => ("variable", name),
        StepInput::Secret(name) => ("secret", name),
        StepInput::Directory => ("directory", ""),
        StepInput::HostCpus => ("host cpus", ""),
        StepInput::Setting(name) => ("setting", name),
        StepInput::UpstreamData => ("build inputs", ""),
        StepInput::Occurrence => ("occurrence", ""),
        // No worker puts the others into a key.
        _ => ("other", ""),
    }
}

impl Salt {
    pub fn hash(&self, bytes: &[u8]) -> Digest {
        let mut hasher = Sha256::new();
        hasher.update(self.0);
        hasher.update(bytes);
        hasher.finish()
    }

    /// Shows whether two traces have the same salt, without revealing it.
    pub fn id(&self) -> Digest {
        Digest::of(&[b"salt id", &self.0[..]].concat())
    }
}
