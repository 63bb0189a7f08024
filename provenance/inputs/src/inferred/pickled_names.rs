//! The names in the pickles that a Python step was given.
//!
//! A pickle refers to functions and classes by module and name, so it stays the same when they are
//! edited. That concerns arguments such as `train(build_model)`, and tasks that cannot be imported,
//! which travel as pickles themselves. Nothing is unpickled: every short string counts as a name.

use std::collections::HashMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use dagmar_run_log::{NodeRecord, RunRecord};
use dagmar_storage::BlobSource;
use dagmar_types::collections::SortedSet;
use dagmar_types::data::{self, DataRef};
use dagmar_types::graph::{StepArgument, Task};
use dagmar_types::ids::Digest;
use dagmar_types::value::Value;

/// A larger pickle is data, and is not read.
const PICKLE_BYTES_MAX: u64 = 1 << 20;
/// How much one comparison of runs reads.
const TOTAL_BYTES_MAX: u64 = 64 << 20;
const NAMES_MAX: usize = 1_000;
/// The opcode `SHORT_BINUNICODE`, which is followed by a length and a string.
const SHORT_STRING: u8 = 0x8c;
/// What precedes a pickle that is part of a value, in Base64.
const INLINE_PREFIX: &str = "\"pickle\": \"";

pub(super) struct PickledNames<'a> {
    blobs: &'a dyn BlobSource,
    by_blob: HashMap<Digest, Vec<String>>,
    read_bytes: u64,
}

impl<'a> PickledNames<'a> {
    pub fn new(blobs: &'a dyn BlobSource) -> Self {
        PickledNames {
            blobs,
            by_blob: HashMap::new(),
            read_bytes: 0,
        }
    }

    pub fn of_step(
        &mut self,
        run: &RunRecord,
        step: &NodeRecord,
        task: &Task,
    ) -> SortedSet<String> {
        let mut names = SortedSet::new();
        for argument in task.arguments.iter().flatten() {
            let value = match argument {
                StepArgument::Value { value, .. } => Some(value),
                StepArgument::Parameter { name, from } => {
                    let recorded = step.attempts.last().and_then(|last| last.parameter(name));
                    recorded.or_else(|| run.initial_value(from))
                }
            };
            if let Some(value) = value {
                self.add_value(value, &mut names);
            }
        }
        names
    }

    fn add_value(&mut self, value: &Value, names: &mut SortedSet<String>) {
        for rest in value.raw_json().split(INLINE_PREFIX).skip(1) {
            let text = rest.split('"').next().unwrap_or_default();
            names.extend(names_in(&STANDARD.decode(text).unwrap_or_default()));
        }
        for reference in data::references_in(value) {
            if let DataRef::Object { blob, size, .. } = reference
                && size <= PICKLE_BYTES_MAX
            {
                names.extend(self.read(blob).iter().cloned());
            }
        }
    }

    fn read(&mut self, blob: Digest) -> &[String] {
        if self.read_bytes < TOTAL_BYTES_MAX && !self.by_blob.contains_key(&blob) {
            let pickle = self.blobs.read_blob(blob).unwrap_or_default();
            self.read_bytes += pickle.len() as u64;
            self.by_blob.insert(blob, names_in(&pickle));
        }
        self.by_blob.get(&blob).map_or(&[], Vec::as_slice)
    }
}

fn names_in(pickle: &[u8]) -> Vec<String> {
    let name_at = |offset: usize| {
        let [SHORT_STRING, length, rest @ ..] = &pickle[offset..] else {
            return None;
        };
        let text = str::from_utf8(rest.get(..usize::from(*length))?).ok()?;
        let is_in_name = |c: char| c.is_alphanumeric() || "_.".contains(c);
        (!text.is_empty() && text.chars().all(is_in_name)).then(|| text.to_owned())
    };
    (0..pickle.len())
        .filter_map(name_at)
        .take(NAMES_MAX)
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_strings_of_a_pickle_that_could_be_names_are_found() {
        let pickle = b"\x80\x05\x8c\x0ashop.rules\x94\x8c\x05clean\x94\x93\x8c\x03a b\x8c\x09cut";
        assert_eq!(names_in(pickle), ["shop.rules", "clean"]);
    }
}
