//! The key of a step: the hashes of everything that it is given, each under a name.
//!
//! The cache looks up results by the digest of the key. The parts are kept separately so that a
//! miss can be explained, for example by a change of `parameter rate`.

use std::fmt;

use bincode::{Decode, Encode};
use dagmar_types::collections::SortedMap;
use dagmar_types::ids::{Digest, Sha256};

#[derive(Clone, Debug, Default, PartialEq, Eq, Encode, Decode)]
pub struct StepKey {
    pub parts: SortedMap<KeyPart, Digest>,
    /// The [`Salt::id`] of the salt with which the key's secrets and variables, and the credential
    /// files of its trace, were hashed.
    pub salt: Digest,
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum KeyPart {
    /// A part of the step's definition, named as in a pipeline file: `run`, `env`, `returns`.
    Definition(String),
    /// The digest of the container image.
    Image,
    /// A parameter that the step is given, or one that it asked for and that did not exist.
    Value(String),
    /// The names of all parameters, for a step that sees all of them.
    ValueNames,
    /// The artifacts that the step fetched by this pattern while it ran.
    Artifacts(String),
    /// An inherited environment variable, salted.
    Variable(String),
    /// Salted.
    Secret(String),
    /// The absolute path of the project, for a step that runs in place. Programs write it into
    /// manifests and other results.
    Directory,
    /// How many CPUs a program finds on its machine. Many libraries start a thread for each, and
    /// the order in which threads add up numbers changes the sum.
    HostCpus,
    /// A key of the step that says how it is executed, such as `resources.cpus`.
    Setting(String),
    /// The upstream builds and objects from which the partition of a deployed pipeline is built.
    /// For a step that may use the network, also the runs that references point to.
    BuildInputs,
    /// Which of the equal calls in its run a cached step is.
    Occurrence,
}

/// Keeps anybody who reads a trace from guessing a secret from its hash. Each catalog has its own,
/// which is never exported.
#[derive(Clone, Copy, PartialEq, Eq)]
pub struct Salt(pub [u8; 32]);

impl StepKey {
    /// The hash of the parts that `is_selected` accepts.
    pub fn digest(&self, is_selected: impl Fn(&KeyPart) -> bool) -> Digest {
        let mut hash = Sha256::new();
        for (part, digest) in self.parts.iter().filter(|(part, _)| is_selected(part)) {
            let (kind, name) = part.kind_and_name();
            for field in [kind.as_bytes(), name.as_bytes(), &digest.0] {
                // The length keeps the fields `ab`, `c` from hashing like `a`, `bc`.
                hash.update((field.len() as u64).to_le_bytes());
                hash.update(field);
            }
        }
        hash.finish()
    }

    /// The parts that differ, or that only one key has. Salted parts are left out if the salts
    /// differ, and the occurrence, which only cached steps have, unless both keys have it.
    pub fn differences<'a>(&'a self, other: &'a StepKey) -> impl Iterator<Item = &'a KeyPart> {
        let added = other
            .parts
            .keys()
            .filter(|part| !self.parts.contains_key(part));
        let changed_or_removed = self
            .parts
            .keys()
            .filter(|part| self.parts.get(part) != other.parts.get(part));
        changed_or_removed.chain(added).filter(|part| match part {
            KeyPart::Occurrence => self.parts.contains_key(part) && other.parts.contains_key(part),
            _ => self.salt == other.salt || !part.is_salted(),
        })
    }
}

impl KeyPart {
    pub fn is_salted(&self) -> bool {
        matches!(self, KeyPart::Variable(_) | KeyPart::Secret(_))
    }

    /// Whether the part says under which circumstances a step ran, and not what it was asked to
    /// compute. A new run reuses no result from other circumstances. A retry keeps such results,
    /// because people change the circumstances to make the failed step succeed.
    pub fn is_circumstance(&self) -> bool {
        match self {
            KeyPart::Variable(_)
            | KeyPart::Secret(_)
            | KeyPart::Directory
            | KeyPart::HostCpus
            | KeyPart::Setting(_) => true,
            KeyPart::Definition(_)
            | KeyPart::Image
            | KeyPart::BuildInputs
            | KeyPart::Occurrence
            | KeyPart::Value(_)
            | KeyPart::ValueNames
            | KeyPart::Artifacts(_) => false,
        }
    }

    /// These strings are hashed into cache keys, so changing one invalidates cached results.
    fn kind_and_name(&self) -> (&'static str, &str) {
        match self {
            KeyPart::Definition(name) => ("definition", name),
            KeyPart::Image => ("image", ""),
            KeyPart::Value(name) => ("value", name),
            KeyPart::ValueNames => ("value names", ""),
            KeyPart::Artifacts(pattern) => ("artifacts", pattern),
            KeyPart::Variable(name) => ("variable", name),
            KeyPart::Secret(name) => ("secret", name),
            KeyPart::Directory => ("directory", ""),
            KeyPart::HostCpus => ("host cpus", ""),
            KeyPart::Setting(name) => ("setting", name),
            KeyPart::BuildInputs => ("build inputs", ""),
            KeyPart::Occurrence => ("occurrence", ""),
        }
    }
}

impl fmt::Display for KeyPart {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            KeyPart::Definition(name) | KeyPart::Setting(name) => write!(f, "the step's `{name}`"),
            KeyPart::Image => f.write_str("the container image"),
            KeyPart::Value(name) => write!(f, "parameter {name}"),
            KeyPart::ValueNames => f.write_str("the set of parameters"),
            KeyPart::Artifacts(pattern) => write!(f, "artifact {pattern}"),
            KeyPart::Variable(name) => write!(f, "variable {name}"),
            KeyPart::Secret(name) => write!(f, "secret {name}"),
            KeyPart::Directory => f.write_str("the project's directory"),
            KeyPart::BuildInputs => f.write_str("an upstream run, an object or a rollback"),
            KeyPart::Occurrence => f.write_str("the step's place among equal calls"),
            KeyPart::HostCpus => f.write_str("the number of CPUs of the machine"),
        }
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
