//! Propagates to each task what it must know about the others: their secrets and returned objects.

use std::collections::BTreeSet;

use super::{Function, SecretSource, Task, TaskCommand};
use crate::data;

/// Lets each task mask the secrets of all others, and get their objects if it is a function.
pub fn share(tasks: &mut [Task]) {
    mask_all_secrets(tasks);
    share_objects(tasks);
}

fn share_objects(tasks: &mut [Task]) {
    for task in tasks {
        let function = &task.function;
        if matches!(function, Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_)))
            && !task.catalog.get.iter().any(|pattern| data::is_all_objects(pattern))
        {
            task.catalog.get.push(data::all_objects());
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
        if secrets.given().next().is_none() {
            secrets.source = first.clone();
        }
        (secrets.masked, secrets.others) = (Vec::new(), Vec::new());
        for (source, names) in &all {
            if *source == secrets.source {
                let others = names.iter().filter(|name| secrets.given().all(|own| own != *name));
                secrets.masked = others.cloned().collect();
            } else {
                secrets.others.push((source.clone(), names.iter().cloned().collect()));
            }
        }
    }
}
