//! Describes the differences between two versions of a deployed pipeline, in lines such as `added
//! step load`. `dagmar deploy` and rollbacks print them.
//!
//! The settings, the parameters and the files of a version are each reduced to a map by name, and
//! the old map is compared with the new one.

use dagmar_run_log::Submission;
use dagmar_run_log::definition_changes::{DefinitionChange, compare_definitions};
use dagmar_storage::trace::FileState;
use dagmar_storage::{BlobSource, code_snapshot};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::RunContext;
use dagmar_types::data::{self, display_path};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::formatting::format_span_short;
use dagmar_types::graph::{Graph, PipelineSettings};
use dagmar_types::parameter;
use dagmar_types::partition::Dependency;
use dagmar_types::step_path::format_step_path;

/// The most steps, and the most files, that are listed.
const LISTED_MAX: usize = 20;

/// Empty if runs of the two versions would do the same. The commit and the author do not count.
pub fn between(
    blobs: &dyn BlobSource,
    old: &Submission,
    new: &Submission,
) -> Result<Vec<String>, Error> {
    let old_graph = old.decode_graph()?;
    let new_graph = new.decode_graph()?;

    let old_settings = settings(&old_graph.settings);
    let new_settings = settings(&new_graph.settings);
    let mut lines = value_changes("", &old_settings, &new_settings);
    lines.extend(name_changes(
        "key",
        &partition_keys(&old_graph),
        &partition_keys(&new_graph),
    ));
    lines.extend(step_changes(&old_graph, &new_graph));
    // An empty result makes `deploy` skip the version, so report even changes with no description.
    if lines.is_empty() && old.graph != new.graph {
        lines.push("changed the definition of the pipeline".to_owned());
    }

    lines.extend(parameter_changes(old, new));
    if services(&old.context) != services(&new.context) || old.tag != new.tag {
        lines.push("changed the configuration".to_owned());
    }
    let new_files = files(blobs, &new.context)?;
    match files(blobs, &old.context) {
        Err(error) if error.code == Code::NotFound => lines.push("replaced lost files".to_owned()),
        old_files => lines.extend(name_changes("file", &old_files?, &new_files)),
    }
    Ok(lines)
}

/// The names that only one of the maps has, or whose values differ.
fn changed_names<'a, T: PartialEq>(
    old: &'a SortedMap<String, T>,
    new: &'a SortedMap<String, T>,
) -> SortedSet<&'a str> {
    let names = old.keys().chain(new.keys()).map(String::as_str);
    names
        .filter(|name| old.get(*name) != new.get(*name))
        .collect()
}

/// Lines such as `max_runs: 1 -> 2`.
fn value_changes(
    prefix: &str,
    old: &SortedMap<String, String>,
    new: &SortedMap<String, String>,
) -> Vec<String> {
    let show = |value: Option<&String>| value.map_or("(none)".to_owned(), |text| sanitize(text));
    let mut lines = Vec::new();
    for name in changed_names(old, new) {
        let before = show(old.get(name));
        let after = show(new.get(name));
        lines.push(format!("{prefix}{name}: {before} -> {after}"));
    }
    lines
}

/// Lines such as `added file fit.py`.
fn name_changes<T: PartialEq>(
    kind: &str,
    old: &SortedMap<String, T>,
    new: &SortedMap<String, T>,
) -> Vec<String> {
    let describe = |name: &str| match (old.get(name), new.get(name)) {
        (None, _) => format!("added {kind} {name}"),
        (_, None) => format!("removed {kind} {name}"),
        _ => format!("changed {kind} {name}"),
    };
    shortened(kind, changed_names(old, new).into_iter().map(describe))
}

/// Lines such as `added step load`.
fn step_changes(old: &Graph, new: &Graph) -> Vec<String> {
    let changes = compare_definitions([old, new]);
    let mut lines = Vec::new();
    for change in changes.iter().filter(|change| !change.is_rest()) {
        let step = format_step_path(&change.step);
        lines.push(match (&change.key, &change.values) {
            // A section that only one version has is reported by its steps.
            (None, [None, None]) => continue,
            (None, [None, Some(_)]) => format!("added step {step}"),
            (None, _) => format!("removed step {step}"),
            _ if step.is_empty() || change.is_order() => format!("changed {}", change.subject()),
            _ => format!("changed step {step}"),
        });
    }
    lines.dedup();
    if changes.iter().any(DefinitionChange::is_rest) {
        lines.truncate(LISTED_MAX);
        lines.push("and too many more steps to count".to_owned());
        return lines;
    }
    shortened("step", lines.into_iter())
}

fn shortened(kind: &str, mut all: impl Iterator<Item = String>) -> Vec<String> {
    let mut lines: Vec<String> = all.by_ref().take(LISTED_MAX).collect();
    let more = all.count();
    if more > 0 {
        lines.push(format!("and {more} more {kind}s"));
    }
    lines
}

fn dependency_list(dependencies: &[Dependency]) -> String {
    let entries: Vec<String> = dependencies.iter().map(Dependency::to_string).collect();
    entries.join(", ")
}

/// The keys of the partitions, such as customers, each with the name of its parameter.
fn partition_keys(graph: &Graph) -> SortedMap<String, String> {
    let partitioning = graph.settings.partition.as_ref();
    let Some(dimension) = partitioning.and_then(|partitioning| partitioning.dimension.as_ref())
    else {
        return SortedMap::new();
    };
    let keys = dimension.keys.iter();
    keys.map(|key| (key.to_string(), dimension.name.clone()))
        .collect()
}

fn settings(settings: &PipelineSettings) -> SortedMap<String, String> {
    let PipelineSettings {
        partition,
        triggers,
        max_runs,
        deadline,
        notify,
        refresh,
        referenced,
    } = settings;

    let mut entries = SortedMap::new();
    let mut set = |name: &str, value: String| {
        if !value.is_empty() {
            entries.insert(name.to_owned(), value);
        }
    };

    if let Some(partition) = partition {
        let description = format!("{}, every {}", partition.name, partition.period);
        set("partition", description);
        set("partition.time_zone", partition.time_zone.clone());
    }
    if let Ok(Some(calendar)) = settings.calendar() {
        let first = calendar.label(calendar.partitioning().first);
        set("partition.from", first);
        let dimension = calendar.partitioning().dimension.iter();
        for (key, start) in dimension.flat_map(|dimension| &dimension.starts) {
            set(&format!("start of key {key}"), calendar.label(*start));
        }
    }

    if let Some(schedule) = &triggers.schedule {
        set("on.schedule", schedule.cron.clone());
        if let Some(time_zone) = &schedule.time_zone {
            set("on.schedule.time_zone", time_zone.clone());
        }
    }
    if let Some(catch_up) = triggers.catch_up {
        set("on.catch_up", format_span_short(catch_up));
    }
    if let Some(objects) = &triggers.objects {
        set("on.objects", objects.url.clone());
        set("on.objects.every", format_span_short(objects.poll_interval));
    }
    set("on.success", dependency_list(&triggers.success));
    set("references", dependency_list(referenced));

    if let Some(refresh) = refresh {
        set("refresh", format_span_short(*refresh));
    }
    if let Some(limit) = max_runs {
        set("max_runs", limit.to_string());
    }
    if let Some(deadline) = deadline {
        set("deadline", format_span_short(*deadline));
    }
    let rules = notify.iter().map(|rule| {
        let events: Vec<&str> = rule.events.iter().map(|event| event.as_str()).collect();
        format!("{} to {}", events.join(", "), rule.notifier)
    });
    set("notify", rules.collect::<Vec<_>>().join("; "));
    entries
}

fn parameter_changes(old: &Submission, new: &Submission) -> Vec<String> {
    let mut sides = [old, new].map(parameters);
    let changed = changed_names(&sides[0], &sides[1]);
    let has_new_constants = changed.into_iter().any(parameter::is_hidden);
    for side in &mut sides {
        side.retain(|name, _| !parameter::is_hidden(name));
    }
    let mut lines = value_changes("parameter ", &sides[0], &sides[1]);
    if has_new_constants {
        lines.push("changed a constant of the pipeline".to_owned());
    }
    lines
}

/// The text of each value, with defaults marked as such. Setting a parameter to its default value
/// must count as a change, because later deployments keep a value that was set.
fn parameters(submission: &Submission) -> SortedMap<String, String> {
    let explicit = &submission.context.explicit_parameters;
    let mut described = SortedMap::new();
    for (name, value) in &submission.parameters {
        let is_default = !explicit
            .iter()
            .any(|explicit_name| **explicit_name == **name);
        let note = if is_default { " (default)" } else { "" };
        let text = format!("{}{note}", data::identity(value).raw_json());
        described.insert(name.to_string(), text);
    }
    described
}

fn services(context: &RunContext) -> impl PartialEq {
    let RunContext {
        executor,
        run_log_store,
        catalog,
        secrets,
        tracker,
        notifier,
        ..
    } = context;
    (executor, run_log_store, catalog, secrets, tracker, notifier)
}

fn files(
    blobs: &dyn BlobSource,
    context: &RunContext,
) -> Result<SortedMap<String, FileState>, Error> {
    let Some(root) = context.snapshot() else {
        return Ok(SortedMap::new());
    };
    let snapshot = code_snapshot::load(blobs, root)?;
    let states = snapshot
        .entries()
        .iter()
        .map(|entry| (display_path(&entry.path), FileState::of(entry)));
    Ok(states
        .filter(|(_, state)| *state != FileState::Directory)
        .collect())
}

#[cfg(test)]
mod tests {
    use dagmar_types::graph::{NodeKind, SectionBuilder, Task, propagate_between_tasks};
    use dagmar_types::ids::TaskNo;

    use super::*;

    #[test]
    fn a_new_secret_changes_only_the_step_that_gets_it() {
        let mut root = SectionBuilder::default();
        root.node("load", NodeKind::Task(TaskNo(0)), true);
        root.node("report", NodeKind::Task(TaskNo(1)), true);
        let old = Graph {
            tasks: vec![Task::default(), Task::default()],
            sections: vec![root.finish()],
            ..Graph::default()
        };

        let mut new = old.clone();
        new.tasks[0].secrets.names = vec!["TOKEN".to_owned()];
        propagate_between_tasks(&mut new.tasks);
        assert_eq!(step_changes(&old, &new), ["changed step load"]);
    }
}
