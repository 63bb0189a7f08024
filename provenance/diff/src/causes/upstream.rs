//! Compares the upstream runs and the objects from which two runs of deployed pipelines were built.
//!
//! Steps usually read that data from a database or a bucket, which no trace shows. So a difference
//! is only a candidate, but for every step.

use dagmar_types::collections::SortedSet;
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::inputs::{InputChange, StepInput};

use super::Search;
use super::list::Blame;
use super::unobserved::first_names;

/// The differences, which are the same for all steps.
pub(super) fn differences(contexts: [&RunContext; 2]) -> Vec<InputChange> {
    let mut found = Vec::new();
    let [Some(left), Some(right)] = contexts.map(|context| context.deployment.as_ref()) else {
        return found;
    };

    let has_other_data = left.inputs_digest != right.inputs_digest;
    let runs = contexts.map(|context| upstream_runs(context, has_other_data));
    let values = [0, 1].map(|side| first_names(runs[side].difference(&runs[1 - side])));
    if values != [None, None] {
        found.push(InputChange {
            values,
            ..InputChange::modified(StepInput::UpstreamRuns)
        });
    }

    // Other changes show only in the hash, such as a rebuild that got the ID of a removed run.
    if objects(left) != objects(right) {
        found.push(InputChange::modified(StepInput::Objects));
    } else if found.is_empty() && has_other_data {
        found.push(InputChange::modified(StepInput::UpstreamData));
    }
    found
}

fn upstream_runs(context: &RunContext, has_other_data: bool) -> SortedSet<String> {
    let name = |run: &str, generation: u32| match generation {
        0 => run.to_owned(),
        retry => format!("{run} (retry {retry})"),
    };
    let mut names = SortedSet::new();
    let build = context.deployment.iter().flat_map(|own| &own.build);
    for source in build.flat_map(|build| &build.sources) {
        names.insert(name(&source.run_id, source.generation));
    }
    // Of upstream pipelines without partitions, a run without one records only what has triggered it.
    if names.is_empty() && has_other_data {
        let triggers = context.deployment.iter().flat_map(|own| &own.upstream_runs);
        names.extend(triggers.cloned());
    }
    for target in context.reference_targets() {
        names.insert(name(&target.run_id, target.generation));
    }
    names
}

fn objects(deployment: &RunDeployment) -> SortedSet<&String> {
    let of_partition = deployment.build.iter().flat_map(|build| &build.object_ids);
    of_partition.chain(&deployment.object_id).collect()
}

impl Search<'_> {
    pub(super) fn add_upstream_changes(&mut self, blame: Blame<'_>) {
        for change in &self.upstream {
            self.causes.add_change(blame, change);
        }
    }
}
