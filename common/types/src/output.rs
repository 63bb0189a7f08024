//! The outputs of a step: the parameters and the artifacts that later steps see.
//!
//! Both kinds share one sorted map, so the same rules decide which steps see them, and merging the
//! outputs of two steps takes one string comparison for each entry. The key of a parameter is its
//! name, such as `rate`, and that of an artifact is `file model.pt`. Only this module knows the
//! encoding. A third kind records the scratch files of a failed step, and never enters that map.
//! Whatever else a step reports is in its `StepMetadata`.

use std::sync::Arc;

use bincode::{Decode, Encode};

use crate::value::Value;

// The prefixes are a stored format. Each has a space, which valid names of parameters do not.
const FILE_PREFIX: &str = "file ";
const PARAMETER_PREFIX: &str = "parameter ";
const SCRATCH_PREFIX: &str = "scratch ";

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum OutputKind {
    Parameter,
    /// An artifact, named by its path. The value is an `Artifact`.
    File,
    /// A part of the [`ScratchFiles`](crate::scratch_files::ScratchFiles) of a failed step.
    Scratch,
}

/// What identifies an output within its step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct OutputId<'a> {
    pub kind: OutputKind,
    pub name: &'a str,
}

/// One output of a trial.
#[derive(Clone, Debug, PartialEq, Eq, Encode, Decode)]
pub struct OutputValue {
    /// The kind and the name, as [`OutputKind::key`] encodes them.
    pub key: Arc<str>,
    pub value: Value,
    pub source: OutputSource,
}

/// How an output was written, which decides how the items of a map are merged.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Encode, Decode)]
pub enum OutputSource {
    /// A line in the file `$DAGMAR_OUTPUT`: the items of a map make a list.
    File,
    /// An exported `*_PRM_*` variable whose text has changed: the last item of a map wins.
    Variable,
}

impl OutputKind {
    /// The key of the output of this kind with a name. Whatever the name is, it decodes as this
    /// kind.
    pub fn key(self, name: &str) -> Arc<str> {
        let prefix = match self {
            OutputKind::File => FILE_PREFIX,
            OutputKind::Scratch => SCRATCH_PREFIX,
            // A parameter needs its prefix only if its name, such as `file x`, imitates a key.
            OutputKind::Parameter if OutputId::from_key(name).name == name => return name.into(),
            OutputKind::Parameter => PARAMETER_PREFIX,
        };
        [prefix, name].concat().into()
    }

    /// The name in a key, if the key is of this kind.
    #[inline]
    pub fn name_in(self, key: &str) -> Option<&str> {
        let output = OutputId::from_key(key);
        (output.kind == self).then_some(output.name)
    }

    #[inline]
    pub fn matches(self, key: &str) -> bool {
        self.name_in(key).is_some()
    }
}

impl<'a> OutputId<'a> {
    #[inline]
    pub fn from_key(key: &'a str) -> Self {
        let (kind, name) = if let Some(name) = key.strip_prefix(FILE_PREFIX) {
            (OutputKind::File, name)
        } else if let Some(name) = key.strip_prefix(SCRATCH_PREFIX) {
            (OutputKind::Scratch, name)
        } else {
            let name = key.strip_prefix(PARAMETER_PREFIX).unwrap_or(key);
            (OutputKind::Parameter, name)
        };
        OutputId { kind, name }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::parameter::is_name;

    #[test]
    fn no_name_changes_the_kind_of_an_output() {
        for name in ["", "x", "a b", "file", "file x", "parameter x", "scratch x"] {
            for kind in [OutputKind::Parameter, OutputKind::File, OutputKind::Scratch] {
                assert_eq!(OutputId::from_key(&kind.key(name)), OutputId { kind, name });
            }
        }
    }

    #[test]
    fn the_key_of_a_valid_parameter_is_its_name() {
        assert_eq!(&*OutputKind::Parameter.key("file_count"), "file_count");
        assert!(!is_name(FILE_PREFIX) && !is_name(PARAMETER_PREFIX));
    }
}
