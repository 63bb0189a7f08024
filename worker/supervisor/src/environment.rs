//! Environments that many tasks share, each under a number.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use crate::packed::{Packed, PackedView};

/// Variable in the environment of every task process: the supervisor's mark, by which processes are
/// found that left their process group.
pub const MARK_NAME: &str = "DAGMAR_SUPERVISOR";
/// Variable in the environment of every process of one trial: its fence.
pub const FENCE_NAME: &str = "DAGMAR_FENCE";

const PATH_IF_UNSET: &[u8] = b"/usr/local/bin:/usr/bin:/bin";

/// Environment variables with unique names.
#[derive(Debug)]
pub struct Environment {
    entries: Packed,
    path: Vec<u8>,
}

impl Environment {
    pub fn entries(&self) -> PackedView<'_> {
        self.entries.view()
    }

    /// The entries with changes: `name=value` sets a variable, `name` removes one.
    pub fn changed(&self, changes: PackedView<'_>) -> Packed {
        let mut packed = Packed::new();
        let is_changed = |name| changes.iter().any(|change| name_of(change.to_bytes()) == name);
        let kept = self.entries().iter().filter(|entry| !is_changed(name_of(entry.to_bytes())));
        let set = changes.iter().filter(|change| change.to_bytes().contains(&b'='));
        for entry in kept.chain(set) {
            packed.push(entry.to_bytes());
        }
        packed
    }

    /// The PATH in which programs without a slash in their name are looked up.
    pub fn path(&self) -> &[u8] {
        &self.path
    }
}

/// Environments by number.
#[derive(Debug, Default)]
pub struct Environments {
    mark: Vec<u8>,
    known: HashMap<u32, Arc<Environment>>,
}

impl Environments {
    /// Sets the mark that every environment carries.
    pub fn set_mark(&mut self, mark: &[u8]) {
        self.mark = mark.to_vec();
    }

    pub fn mark(&self) -> &[u8] {
        &self.mark
    }

    pub fn get(&self, number: u32) -> Option<&Arc<Environment>> {
        self.known.get(&number)
    }

    pub fn forget(&mut self, number: u32) {
        self.known.remove(&number);
    }

    /// Defines an environment. A later entry overrides an earlier one of the same name, and all of
    /// them override those of `over`.
    pub fn define(&mut self, number: u32, over: Option<u32>, entries: PackedView<'_>) {
        let base = over.and_then(|over| self.known.get(&over)).cloned();
        let mut packed = Packed::new();
        let mut names: HashSet<&[u8]> = HashSet::from([MARK_NAME.as_bytes()]);
        let _ = packed.push_entry(MARK_NAME, &self.mark);
        let mut own: Vec<_> = entries.iter().map(|entry| entry.to_bytes()).collect();
        own.reverse();
        for entry in own {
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
        let path = packed.view().value_of("PATH").unwrap_or(PATH_IF_UNSET).to_vec();
        self.known.insert(number, Arc::new(Environment { entries: packed, path }));
    }
}

fn name_of(entry: &[u8]) -> &[u8] {
    entry.split(|byte| *byte == b'=').next().unwrap_or(entry)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn later_entries_and_those_of_the_task_override_the_base() {
        let mut environments = Environments::default();
        environments.set_mark(b"m");
        let mut base = Packed::new();
        for entry in ["A=1", "B=2", "PATH=/x", "DAGMAR_SUPERVISOR=forged", "B=3"] {
            base.push(entry.as_bytes());
        }
        environments.define(1, None, base.view());
        let mut own = Packed::new();
        own.push(b"A=4=5");
        environments.define(2, Some(1), own.view());
        environments.forget(1);
        let environment = environments.get(2).unwrap();
        for (name, value) in [("A", "4=5"), ("B", "3"), ("PATH", "/x"), (MARK_NAME, "m")] {
            let found = environment.entries().value_of(name);
            assert_eq!(found, Some(value.as_bytes()), "{name}");
        }
        assert_eq!(environment.entries().iter().count(), 4);
        assert_eq!(environment.path(), b"/x");
    }
}
