//! Environments that many tasks share, each under an id.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::packed::{PackedStrings, PackedView};

/// Variable in the environment of every task process: the supervisor's mark, by which processes are
/// found that left their process group.
pub const MARK_VARIABLE: &str = "DAGMAR_SUPERVISOR";
/// Variable in the environment of every process of one trial: its fence.
pub const FENCE_VARIABLE: &str = "DAGMAR_FENCE";

/// Variable in the environment of a resident process and of all that it starts: the fence of its
/// first trial. These processes belong to the resident, whichever trial started them.
pub const RESIDENT_VARIABLE: &str = "DAGMAR_RESIDENT";

const DEFAULT_PATH: &[u8] = b"/usr/local/bin:/usr/bin:/bin";

/// Environment variables with unique names.
#[derive(Debug)]
pub struct Environment {
    entries: PackedStrings,
    path: Vec<u8>,
}

impl Environment {
    pub fn entries(&self) -> PackedView<'_> {
        self.entries.view()
    }

    /// The entries with changes: `name=value` sets a variable, `name` removes one.
    pub fn with_changes(&self, changes: PackedView<'_>) -> PackedStrings {
        let mut packed = PackedStrings::new();
        let is_changed = |name| {
            changes
                .iter()
                .any(|change| name_of(change.to_bytes()) == name)
        };

        let unchanged = self
            .entries()
            .iter()
            .filter(|entry| !is_changed(name_of(entry.to_bytes())));
        let set = changes
            .iter()
            .filter(|change| change.to_bytes().contains(&b'='));
        for entry in unchanged.chain(set) {
            packed.push(entry.to_bytes());
        }
        packed
    }

    /// The PATH in which programs without a slash in their name are looked up.
    pub fn path(&self) -> &[u8] {
        &self.path
    }
}

/// Environments by id.
#[derive(Debug, Default)]
pub struct Environments {
    mark: Vec<u8>,
    by_id: HashMap<u32, Arc<Environment>>,
}

impl Environments {
    /// Sets the mark that every environment carries.
    pub fn set_mark(&mut self, mark: &[u8]) {
        self.mark = mark.to_vec();
    }

    pub fn mark(&self) -> &[u8] {
        &self.mark
    }

    pub fn get(&self, id: u32) -> Option<&Arc<Environment>> {
        self.by_id.get(&id)
    }

    pub fn remove(&mut self, id: u32) {
        self.by_id.remove(&id);
    }

    /// Defines an environment. A later entry overrides an earlier one of the same name, and all of
    /// them override those of `base_id`.
    pub fn define(&mut self, id: u32, base_id: Option<u32>, entries: PackedView<'_>) {
        let base = base_id
            .and_then(|base_id| self.by_id.get(&base_id))
            .cloned();
        let mut packed = PackedStrings::new();
        let mut names: HashSet<&[u8]> = HashSet::from([MARK_VARIABLE.as_bytes()]);
        let _ = packed.push_entry(MARK_VARIABLE, &self.mark);
        let mut overrides: Vec<_> = entries.iter().map(|entry| entry.to_bytes()).collect();
        overrides.reverse();
        for entry in overrides {
            if names.insert(name_of(entry)) {
                packed.push(entry);
            }
        }

        // Inherited names are already unique, and may be far more numerous.
        let inherited = base.iter().flat_map(|base| base.entries().iter());
        for entry in inherited.map(|entry| entry.to_bytes()) {
            if !names.contains(name_of(entry)) {
                packed.push(entry);
            }
        }

        let path = packed
            .view()
            .value_of("PATH")
            .unwrap_or(DEFAULT_PATH)
            .to_vec();
        self.by_id.insert(
            id,
            Arc::new(Environment {
                entries: packed,
                path,
            }),
        );
    }
}

pub(crate) fn name_of(entry: &[u8]) -> &[u8] {
    entry.split(|byte| *byte == b'=').next().unwrap_or(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_entries_and_task_entries_override_the_base() {
        let mut environments = Environments::default();
        environments.set_mark(b"m");
        let mut base = PackedStrings::new();
        for entry in ["A=1", "B=2", "PATH=/x", "DAGMAR_SUPERVISOR=forged", "B=3"] {
            base.push(entry.as_bytes());
        }

        environments.define(1, None, base.view());
        let mut overrides = PackedStrings::new();
        overrides.push(b"A=4=5");
        environments.define(2, Some(1), overrides.view());
        environments.remove(1);
        let environment = environments.get(2).unwrap();
        for (name, value) in [
            ("A", "4=5"),
            ("B", "3"),
            ("PATH", "/x"),
            (MARK_VARIABLE, "m"),
        ] {
            let found = environment.entries().value_of(name);
            assert_eq!(found, Some(value.as_bytes()), "{name}");
        }
        assert_eq!(environment.entries().iter().count(), 4);
        assert_eq!(environment.path(), b"/x");
    }
}
