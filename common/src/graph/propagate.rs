//! Propagates to each task what it must know about the others: their secrets and returned objects.

use std::collections::BTreeSet;

use super::{Function, SecretSource, Task, TaskCommand};
use crate::artifact;

/// Lets each task mask the secrets of all others, and get their objects if it is a function.
pub fn propagate_between_tasks(tasks: &mut [Task]) {
    mask_all_secrets(tasks);
    share_objects(tasks);
}

fn share_objects(tasks: &mut [Task]) {
    let pattern = artifact::all_objects_pattern();
    for task in tasks {
        let function = &task.function;
        if matches!(function, Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_)))
            && !task.catalog.get.contains(&pattern)
        {
            task.catalog.get.push(pattern.clone());
        }
    }
}

/// Other tasks' secrets may appear in a task's environment or files.
fn mask_all_secrets(tasks: &mut [Task]) {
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
