//! Tells each task the secrets of all other tasks, so that it masks them too.
//!
//! Masking removes the values of secrets from a step's output. One step can write a token to a file
//! that another prints, so masking only a task's own secrets is not enough. Only names are copied
//! here; workers look up the values.

use super::{SecretSource, Task};
use crate::collections::SortedSet;

/// Lets each task mask the secrets of all others, which may appear in its environment or files.
pub fn propagate_between_tasks(tasks: &mut [Task]) {
    let mut declared = DeclaredSecrets::default();
    declared.add(tasks);
    declared.propagate(tasks);
}

/// The secrets that the tasks of a graph declare, by source.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeclaredSecrets(Vec<(SecretSource, SortedSet<String>)>);

impl DeclaredSecrets {
    /// Adds the secrets of these tasks; true if any of them is new.
    pub fn add(&mut self, tasks: &[Task]) -> bool {
        let mut has_new = false;
        for (names, source) in tasks.iter().filter_map(|task| task.secrets.declared()) {
            let known = self.names_mut(source);
            for name in names {
                has_new |= known.insert(name.clone());
            }
        }
        has_new
    }

    /// The names that are declared for a source. Adds the source if it is new.
    fn names_mut(&mut self, source: &SecretSource) -> &mut SortedSet<String> {
        let index = match self.0.iter().position(|(known, _)| known == source) {
            Some(index) => index,
            None => {
                self.0.push((source.clone(), SortedSet::new()));
                self.0.len() - 1
            }
        };
        let (_, names) = &mut self.0[index];
        names
    }

    /// About how many bytes [`Self::propagate`] adds to each task.
    pub fn bytes(&self) -> usize {
        const BYTES_PER_NAME: usize = 32;
        self.0
            .iter()
            .flat_map(|(_, names)| names)
            .map(|name| BYTES_PER_NAME + name.len())
            .sum()
    }

    /// Lets each of these tasks mask all secrets that it does not declare.
    pub fn propagate(&self, tasks: &mut [Task]) {
        let Some((first_source, _)) = self.0.first() else {
            return;
        };
        for Task { secrets, .. } in tasks {
            // The source of a task without secrets is unused. Setting it to a declared source lets
            // `masked` hold the names of that source, which saves an entry in `other_sources`.
            if secrets.exposed().next().is_none() {
                secrets.source = first_source.clone();
            }
            // Start afresh, because this runs again when a generated section adds secrets.
            secrets.masked = Vec::new();
            secrets.other_sources = Vec::new();
            for (source, names) in &self.0 {
                if *source == secrets.source {
                    let others = names
                        .iter()
                        .filter(|name| secrets.exposed().all(|exposed| exposed != *name));
                    secrets.masked = others.cloned().collect();
                } else {
                    secrets
                        .other_sources
                        .push((source.clone(), names.iter().cloned().collect()));
                }
            }
        }
    }
}
