//! Checks that each map with `stream: true` gives the same result as it would without that key.
//!
//! The items of such a map run before `owner`, the step that writes its list, has ended. So they
//! see no output of that step, and an item is dropped if the final list turns out not to have it.
//! We refuse every declared use that depends on this. A run checks the rest.
//!
//! This pass also completes `fill`, the value that stands in for the failed items of an owner that
//! is itself a map.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    Composite, CompositeMode, Graph, NestedStep, NodeKind, STREAMS_PER_PRODUCER_MAX,
};
use dagmar_types::ids::{NodeNo, SectionNo};
use thiserror::Error;

use super::LocatedStep;
use crate::condition::{self, References};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::command_expands;

/// Why a map cannot be a stream. Each message follows "`NAME` cannot be a stream:".
#[derive(Debug, Error)]
enum Refusal {
    #[error("no step directly before it can stream `{0}`")]
    NoOwner(String),
    #[error("`fill` needs a map with `allow_failures` directly before it")]
    NothingToFill,
    #[error("`{0}` has `idempotent: false`, and could run for an item that is dropped later")]
    NotIdempotent(String),
    #[error("`{0}` uses `$DAGMAR_ITEM`, but the position of an item is only known at the end")]
    ReadsIndex(String),
    #[error("its `when` depends on how other steps end")]
    ConditionOnStates,
    #[error("`{step}` uses `{name}`, which exists only after `{owner}` has ended")]
    NamesOutput {
        step: String,
        name: String,
        owner: String,
    },
    #[error("`{step}` would receive `{name}`, which exists only after `{owner}` has ended")]
    ReceivesOutput {
        step: String,
        name: String,
        owner: String,
    },
    #[error("`{step}` could read the artifacts of `{owner}`, which exist only after it has ended")]
    ReadsArtifacts { step: String, owner: String },
}

impl Refusal {
    fn help(&self) -> String {
        let remedy = match self {
            Refusal::NoOwner(_) => &format!(
                "add to `needs` the task that has only this list under `returns`, or the map \
                 without a reducer that collects it (one step feeds at most \
                 {STREAMS_PER_PRODUCER_MAX} streams)"
            ),
            Refusal::NothingToFill => return "remove `fill`".to_owned(),
            Refusal::NotIdempotent(_) => "move that step to a later map",
            Refusal::ReadsIndex(_) => "make the index a part of each item",
            Refusal::ConditionOnStates => "move the condition to the step that writes the list",
            Refusal::NamesOutput { .. } => "make what it needs a part of each item",
            Refusal::ReceivesOutput { .. } => {
                "list the inputs of that step under `with`, as in `with: {item: $item}`"
            }
            Refusal::ReadsArtifacts { .. } => "return each file as a part of its item",
        };
        format!("{remedy}, or remove `stream`")
    }
}

pub(super) fn check(graph: &mut Graph, steps: &[LocatedStep], report: &mut Report<'_>) {
    // After an error, the graph may lack edges or have cycles.
    if report.has_errors() {
        return;
    }

    let mut owners_by_section: SortedMap<SectionNo, SortedMap<NodeNo, NodeNo>> = SortedMap::new();
    for step in steps {
        let owners = owners_by_section.entry(step.section).or_insert_with(|| {
            let streams = graph.streams(step.section).into_iter();
            streams.map(|stream| (stream.map, stream.owner)).collect()
        });
        if let Err(refusal) = check_stream(graph, step, owners) {
            let name = sanitize(graph.section(step.section).name(step.node));
            let message = format!("`{name}` cannot be a stream: {refusal}");
            report
                .error(DiagnosticCode::Stream, step.span, message)
                .help(refusal.help());
        }
    }
}

/// `owners` maps each stream in the step's section to its owner.
fn check_stream(
    graph: &mut Graph,
    step: &LocatedStep,
    owners: &SortedMap<NodeNo, NodeNo>,
) -> Result<(), Refusal> {
    let kind = graph.section(step.section).kind(step.node);
    let Some(owner) = owners.get(&step.node) else {
        let list = graph.streamed_list(kind).unwrap_or_default();
        return Err(Refusal::NoOwner(sanitize(list)));
    };
    let owner_kind = graph.section(step.section).kind(*owner);
    connect_fill(graph, kind, owner_kind)?;

    let checker = StreamChecker {
        graph,
        map: step,
        body: graph.steps_within(kind),
    };
    checker.check_own_keys()?;

    // In a chain of streams, an item can run while all of the earlier steps are still running.
    let mut consumer = step.node;
    while let Some(owner) = owners.get(&consumer) {
        checker.check_values_of(*owner, consumer)?;
        checker.check_artifacts_of(*owner)?;
        consumer = *owner;
    }
    Ok(())
}

/// Tells the `fill` of a map under which name its owner lists the failed items.
fn connect_fill(graph: &mut Graph, map: NodeKind, owner: NodeKind) -> Result<(), Refusal> {
    let failures = failure_list(graph, owner).map(str::to_owned);
    if let NodeKind::Composite(number) = map
        && let CompositeMode::Map { items, .. } = &mut graph.composites[number.0 as usize].mode
        && let Some(fill) = &mut items.fill
    {
        fill.failures = failures.ok_or(Refusal::NothingToFill)?;
    }
    Ok(())
}

/// The output in which a map with `allow_failures` lists its failed items.
fn failure_list(graph: &Graph, kind: NodeKind) -> Option<&str> {
    Some(&composite_of(graph, kind)?.allowance()?.failures_as)
}

fn composite_of(graph: &Graph, kind: NodeKind) -> Option<&Composite> {
    match kind {
        NodeKind::Composite(number) => Some(graph.composite(number)),
        _ => None,
    }
}

struct StreamChecker<'g> {
    graph: &'g Graph,
    map: &'g LocatedStep,
    /// All steps inside the map, at any depth.
    body: Vec<NestedStep<'g>>,
}

impl StreamChecker<'_> {
    /// Checks the rules that do not depend on the owner.
    fn check_own_keys(&self) -> Result<(), Refusal> {
        if let Some(condition) = self.graph.condition(self.map.section, self.map.node)
            && (condition.finalizer.is_some() || !condition.referenced_steps.is_empty())
        {
            return Err(Refusal::ConditionOnStates);
        }
        for step in &self.body {
            if self.graph.runs_once(step.kind) {
                return Err(Refusal::NotIdempotent(sanitize(step.name)));
            }
            if let NodeKind::Task(task) = step.kind
                && command_expands(&self.graph.task(task).function, "DAGMAR_ITEM")
            {
                return Err(Refusal::ReadsIndex(sanitize(step.name)));
            }
        }
        Ok(())
    }

    /// Checks that the map uses no value that `owner` returns. `consumer` is the stream that
    /// `owner` feeds directly: the map itself, or an earlier stream in its chain.
    fn check_values_of(&self, owner: NodeNo, consumer: NodeNo) -> Result<(), Refusal> {
        let section = self.graph.section(self.map.section);
        let mut lists = SortedSet::new();
        lists.extend(self.graph.streamed_list(section.kind(consumer)));
        lists.extend(failure_list(self.graph, section.kind(owner)));
        let returned = self.graph.returned_within(section.kind(owner));
        let item_names = composite_of(self.graph, section.kind(self.map.node))
            .map(Composite::frame_names)
            .unwrap_or_default();

        for name in returned.union(&lists) {
            let names_output = |step: &str| Refusal::NamesOutput {
                step: sanitize(step),
                name: sanitize(name),
                owner: sanitize(section.name(owner)),
            };
            if self.condition_uses(self.map.section, self.map.node, name) {
                return Err(names_output("when"));
            }
            // Inside the map, its item hides an output of the same name.
            if item_names.contains(name) {
                continue;
            }
            if let Some(step) = self.body.iter().find(|step| self.uses(step, name)) {
                return Err(names_output(step.name));
            }
            if let Some(step) = self.graph.reader_of(&self.body, name) {
                return Err(Refusal::ReceivesOutput {
                    step: sanitize(step),
                    name: sanitize(name),
                    owner: sanitize(section.name(owner)),
                });
            }
        }
        Ok(())
    }

    /// If `owner` stores artifacts, checks that no step in the map could fetch any.
    fn check_artifacts_of(&self, owner: NodeNo) -> Result<(), Refusal> {
        let section = self.graph.section(self.map.section);
        let has_put = |kind| match kind {
            NodeKind::Task(task) => !self.graph.task(task).catalog.put.is_empty(),
            _ => false,
        };
        let nested = self.graph.steps_within(section.kind(owner));
        let stores_artifacts =
            has_put(section.kind(owner)) || nested.iter().any(|step| has_put(step.kind));
        if stores_artifacts && let Some(step) = self.graph.reader_of_artifacts(&self.body) {
            return Err(Refusal::ReadsArtifacts {
                step: sanitize(step),
                owner: sanitize(section.name(owner)),
            });
        }
        Ok(())
    }

    fn uses(&self, step: &NestedStep<'_>, name: &str) -> bool {
        self.graph.refers_to(step.kind, name) || self.condition_uses(step.section, step.node, name)
    }

    fn condition_uses(&self, section: SectionNo, node: NodeNo, name: &str) -> bool {
        self.condition_references(section, node)
            .is_some_and(|used| used.uses_all_parameters || used.parameters.contains(name))
    }

    fn condition_references(&self, section: SectionNo, node: NodeNo) -> Option<References> {
        let text = self.graph.condition(section, node)?.when.as_deref()?;
        Some(condition::parse(text).ok()?.references)
    }
}
