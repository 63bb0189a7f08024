//! Propagates to each task what it must know about the others: their secrets.

use std::collections::BTreeSet;

use super::{SecretSource, Task};

/// Lets each task mask the secrets of all others, which may appear in its environment or files.
pub fn propagate_between_tasks(tasks: &mut [Task]) {
    let mut all: Vec<(SecretSource, BTreeSet<String>)> = Vec::new();
    for (names, source) in tasks.iter().filter_map(|task| task.secrets.declared()) {
        match all.iter_mut().find(|(known, _)| known == source) {
            Some((_, known)) => known.extend(names.into_iter().cloned()),
            None => all.push((source.clone(), names.into_iter().cloned().collect())),
        }
    }
    let Some((first, _)) = all.first() else { return };
    for Task { secrets, .. } in tasks {
        if secrets.exposed().next().is_none() {
            secrets.source = first.clone();
        }
        (secrets.masked, secrets.other_sources) = (Vec::new(), Vec::new());
        for (source, names) in &all {
            if *source == secrets.source {
                let others =
                    names.iter().filter(|name| secrets.exposed().all(|exposed| exposed != *name));
                secrets.masked = others.cloned().collect();
            } else {
                secrets.other_sources.push((source.clone(), names.iter().cloned().collect()));
            }
        }
    }
}
