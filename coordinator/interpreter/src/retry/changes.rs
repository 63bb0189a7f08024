//! Compares a changed graph with that of an earlier run: which steps cannot reuse their results,
//! and why.
//!
//! Steps are matched by name, section by section, and a change invalidates everything downstream.
//! Results are keyed by wildcard path: `each.*.fit` stands for `fit` in every item of the map
//! `each`.

use std::cell::OnceCell;
use std::sync::Arc;

use dagmar_run_log::NodeRecord;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    Composite, CompositeMode, Condition, DynamicSection, EdgeKind, Graph, MapItems, NodeKind,
    SectionRole, Task, Wait,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo};
use dagmar_types::scope::Rank;
use dagmar_types::step_path::wildcard_path;

use super::PlanReason;
use super::outcomes::non_idempotent_paths;
use super::owner_edges::OwnerEdges;
use crate::state::step_labels::{StepId, StepLabels};

/// The changes outside of the graph.
pub struct ExternalChanges<'a> {
    /// The changed parameters.
    pub parameters: SortedSet<Arc<str>>,
    /// Compares the items of a map in both runs, if their initial parameters determine them.
    pub item_edit: &'a dyn Fn(&MapItems) -> Option<ListEdit>,
    /// The parameters that tasks have used, by path with `*` for the numbers of frames. A task that
    /// is absent depends on all that it is given.
    pub used_values: &'a SortedMap<String, UsedValues>,
    /// The steps whose inputs have changed, by dot path.
    pub changed_inputs: &'a SortedMap<Arc<str>, Vec<PlanReason>>,
    /// Whether a stub stands in for the earlier run's step of the same name.
    pub has_stand_ins: bool,
    /// Collects the outputs of the earlier run's steps. Called only if steps were reordered.
    pub output_names: &'a dyn Fn() -> OutputNames,
}

/// The parameters on which the results of a task depend.
#[derive(Clone, Debug, Default)]
pub struct UsedValues {
    pub names: SortedSet<String>,
    /// The task also depends on every other parameter, except for the list of its map.
    pub sees_all: bool,
}

/// The difference between two lists.
#[derive(Clone, Debug)]
pub struct ListEdit {
    /// The indices of the earlier list whose item was replaced or removed.
    changed: SortedSet<usize>,
    /// The indices at which the number of equal items before the item differs.
    renumbered: SortedSet<usize>,
    /// The items that the list has gained, or lost if negative.
    pub(crate) growth: i64,
}

impl ListEdit {
    pub fn between<T: Ord>(earlier: &[T], current: &[T]) -> ListEdit {
        let changed = (0..earlier.len())
            .filter(|at| earlier.get(*at) != current.get(*at))
            .collect();
        let numbers = numbers_among_equal(earlier).zip(numbers_among_equal(current));
        let renumbered = numbers
            .enumerate()
            .filter_map(|(at, (before, now))| (before != now).then_some(at))
            .collect();
        ListEdit {
            changed,
            renumbered,
            growth: current.len() as i64 - earlier.len() as i64,
        }
    }
}

fn numbers_among_equal<T: Ord>(items: &[T]) -> impl Iterator<Item = u32> {
    let mut counts: SortedMap<&T, u32> = SortedMap::new();
    items.iter().map(move |item| {
        let count = counts.entry(item).or_default();
        *count += 1;
        *count
    })
}

/// The list of a map that differs from the list in the earlier run.
#[derive(Clone, Debug)]
pub(super) struct EditedList {
    /// The parameter that holds the list.
    name: Arc<str>,
    pub(crate) edit: ListEdit,
}

/// The names of the values and artifacts that steps wrote, by path with `*` for numbers of frames.
#[derive(Clone, Debug, Default)]
pub struct OutputNames(SortedMap<String, SortedSet<Arc<str>>>);

impl OutputNames {
    pub fn push(&mut self, node: &NodeRecord) {
        let names = self.0.entry(wildcard_path(&node.path)).or_default();
        names.extend(node.outputs.iter().map(|(name, _)| name.clone()));
        for artifact in &node.artifacts {
            names.insert(format!("file {}", artifact.path()).into());
        }
    }
}

/// All steps of the changed graph by path, with `*` for the items of maps and the iterations of
/// loops.
#[derive(Clone, Debug, Default)]
pub struct GraphChanges {
    /// Why each step runs again. Every step of the changed graph has an entry, so a missing entry
    /// means that the step was removed. With an empty entry, a successful step keeps its result.
    reasons: SortedMap<String, Vec<PlanReason>>,
    /// Steps in single items or iterations whose inputs have changed, by dot path.
    pub(super) instances: SortedMap<Arc<str>, Vec<PlanReason>>,
    /// All steps whose inputs have changed, by dot path.
    pub(super) edited: Vec<Arc<str>>,
    /// Composites of which only some nested steps have changed.
    partly_changed: SortedSet<String>,
    /// Streams and sections with calls whose owners run again. Only the search of the run log can
    /// tell which of their frames keep their results. These paths have no `*`.
    pub(super) continued: SortedSet<String>,
    /// Maps whose unchanged items keep their results. Only top-level maps qualify.
    lists: SortedMap<String, EditedList>,
    /// The paths of all tasks, in order of declaration.
    pub(crate) tasks: Vec<String>,
    /// Non-idempotent steps of the earlier run in sections that will be generated again. The
    /// changed graph does not have them yet.
    pub(super) regenerated_non_idempotent: SortedSet<String>,
}

impl GraphChanges {
    pub fn between(
        earlier: &Graph,
        changed: &Graph,
        external: &ExternalChanges<'_>,
    ) -> GraphChanges {
        let mut comparison = Comparison {
            earlier,
            changed,
            label_owners: label_owners(earlier, changed),
            external,
            output_names: OnceCell::new(),
            deciding: Vec::new(),
            changes: GraphChanges::default(),
        };
        comparison.compare_sections("", Some(SectionNo(0)), SectionNo(0));
        let mut changes = comparison.changes;
        changes.edited = external.changed_inputs.keys().cloned().collect();
        // The comparison has covered the paths without an item number. Keep the others separately.
        let instances = external
            .changed_inputs
            .iter()
            .filter(|(path, _)| wildcard_path(path) != ***path);
        changes.instances = instances
            .map(|(path, why)| (path.clone(), why.clone()))
            .collect();

        // Remove duplicates: generated sections, and branches whose names are numbers, share paths.
        let mut seen = SortedSet::new();
        changes.tasks.retain(|path| seen.insert(path.clone()));
        if earlier.composites.iter().any(Composite::is_dynamic) {
            changes.regenerated_non_idempotent = changes.find_regenerated(earlier, changed);
        }
        changes
    }

    /// Makes every step run again, because of something that concerns the run as a whole.
    pub fn rerun_all(&mut self, reason: PlanReason) {
        for reasons in self.reasons.values_mut() {
            reasons.insert(0, reason.clone());
        }
    }

    /// The non-idempotent steps of `earlier` that `changed` lacks now, but may generate again.
    fn find_regenerated(&self, earlier: &Graph, changed: &Graph) -> SortedSet<String> {
        // `may_contain` takes no wildcards, so item 0 stands for all items.
        let may_be_generated = |path: &str| changed.may_contain(&path.replace(".*.", ".0."));
        let mut paths = non_idempotent_paths(earlier);
        paths.retain(|path| !self.has_step(path) && may_be_generated(path));
        paths
    }

    /// Why a task runs again: the reasons of the outermost enclosing step that has any, or else
    /// its own. `path` is a wildcard path.
    pub(super) fn reasons_for(&self, path: &str) -> Vec<PlanReason> {
        let mut reasons = self_and_ancestors(path).filter_map(|step| self.reasons.get(step));
        reasons
            .find(|reasons| !reasons.is_empty())
            .cloned()
            .unwrap_or_default()
    }

    /// Follows the dependencies in `reasons` to a step that has changed itself.
    pub(super) fn root_cause(
        &self,
        path: &str,
        reasons: &[PlanReason],
    ) -> Option<(String, Vec<PlanReason>)> {
        // A dependency is a sibling of the step, or of the enclosing step whose reasons these are.
        let path = wildcard_path(path);
        let holder = self_and_ancestors(&path).find(|candidate| {
            self.reasons
                .get(*candidate)
                .is_some_and(|own| own == reasons)
        })?;
        let section_prefix = holder.rfind('.').map_or("", |dot| &holder[..=dot]);
        let upstream = |reasons: &[PlanReason]| {
            reasons.iter().find_map(|reason| match reason {
                PlanReason::DependsOn(step) => Some(format!("{section_prefix}{step}")),
                _ => None,
            })
        };

        let chain =
            std::iter::successors(upstream(reasons), |step| upstream(&self.reasons_for(step)));
        // A chain with more links than there are steps would be going round in a circle.
        let mut causes = chain.take(self.reasons.len()).map(|step| {
            let reasons = self.own_reasons(&step);
            (step, reasons)
        });
        causes.find(|(_, reasons)| !reasons.is_empty())
    }

    /// Why the step at a dot path runs again, if the cause lies in the step itself.
    pub(super) fn own_reasons(&self, path: &str) -> Vec<PlanReason> {
        let reasons = self
            .reasons
            .get(&wildcard_path(path))
            .into_iter()
            .chain(self.instances.get(path))
            .flatten();
        reasons
            .filter(|reason| !reason.is_inherited())
            .cloned()
            .collect()
    }

    /// Whether something may run again in a frame although `reasons` does not say so.
    pub(super) fn needs_search(&self) -> bool {
        !self.instances.is_empty() || !self.continued.is_empty()
    }

    /// Whether the changed graph has such a step.
    pub(super) fn has_step(&self, path: &str) -> bool {
        self.reasons.contains_key(&wildcard_path(path))
    }

    /// Whether a step has to run again, because of itself or of a step before it.
    pub(super) fn is_changed(&self, path: &str) -> bool {
        self.reasons
            .get(&wildcard_path(path))
            .is_none_or(|reasons| !reasons.is_empty())
            || self.instances.contains_key(path)
    }

    pub(super) fn is_partly_changed(&self, path: &str) -> bool {
        self.partly_changed.contains(&wildcard_path(path))
    }

    /// Whether the step or an enclosing one must run again or was removed.
    pub fn is_affected(&self, path: &str) -> bool {
        let pattern = wildcard_path(path);
        let mut steps = self_and_ancestors(&pattern).map(|step| self.reasons.get(step));
        steps.any(|reasons| reasons.is_none_or(|reasons| !reasons.is_empty()))
            || self.instances.contains_key(path)
            || self.is_in_changed_item(path)
    }

    /// Whether a step was removed, or something before or around it has changed.
    pub(super) fn is_removed_or_follows_change(&self, path: &str) -> bool {
        let Some(reasons) = self.reasons.get(&wildcard_path(path)) else {
            return true;
        };
        reasons.iter().any(PlanReason::is_inherited) || self.is_in_changed_frame(path)
    }

    /// Whether a step is in a frame that starts from scratch, and perhaps with other values.
    pub(super) fn is_in_changed_frame(&self, path: &str) -> bool {
        self.is_in_changed_item(path) || enclosing(path).any(|step| self.is_changed(step))
    }

    /// Whether a step is in an item that its list no longer has at this index.
    pub(super) fn is_in_changed_item(&self, path: &str) -> bool {
        // `lists` has only top-level maps, so the index is the second part, as in `each.3.fit`.
        let Some(index) = path.split('.').nth(1).and_then(|key| key.parse().ok()) else {
            return false;
        };
        self.enclosing_list(&wildcard_path(path))
            .is_some_and(|list| list.edit.changed.contains(&index))
    }

    /// The edited list whose items contain a step.
    pub(super) fn enclosing_list(&self, pattern: &str) -> Option<&EditedList> {
        self.lists.get(pattern.split_once(".*.")?.0)
    }
}

/// The paths of the composites around a step, outermost first.
pub(super) fn enclosing(path: &str) -> impl Iterator<Item = &str> {
    // Names of steps and keys of frames alternate.
    path.match_indices('.')
        .step_by(2)
        .map(|(end, _)| &path[..end])
}

/// The composites around a step, outermost first, and then the step itself.
pub(super) fn self_and_ancestors(path: &str) -> impl Iterator<Item = &str> {
    enclosing(path).chain([path])
}

/// The steps of the earlier graph whose label is still in use, each with the step that has it now.
/// That step will find the result in the cache, so no other may keep it.
fn label_owners(earlier: &Graph, changed: &Graph) -> SortedMap<StepId, StepId> {
    let has_child = |wait: &Wait| matches!(wait, Wait::Run { .. });
    if earlier.tasks.iter().all(|task| task.cache.is_none()) && !earlier.waits.iter().any(has_child)
    {
        return SortedMap::new();
    }
    StepLabels::of(earlier).matching(&StepLabels::of(changed))
}

struct Comparison<'a> {
    earlier: &'a Graph,
    changed: &'a Graph,
    label_owners: SortedMap<StepId, StepId>,
    external: &'a ExternalChanges<'a>,
    output_names: OnceCell<OutputNames>,
    /// The changed parameters that decide whether, or with which values, the current step runs:
    /// those in its condition, and those that enclosing composites read.
    deciding: Vec<Arc<str>>,
    changes: GraphChanges,
}

impl Comparison<'_> {
    /// Compares two sections; true if anything differs in them. Without an `earlier` one, all steps
    /// are new.
    fn compare_sections(
        &mut self,
        prefix: &str,
        earlier: Option<SectionNo>,
        number: SectionNo,
    ) -> bool {
        let changed = self.changed;
        let section = changed.section(number);
        let earlier_steps = earlier
            .map(|earlier| steps_by_name(self.earlier, earlier))
            .unwrap_or_default();
        let current = steps_by_name(changed, number);
        let reordered = self.reordered_writers(prefix, &earlier_steps, &current);

        // Find each step's own reasons to run again.
        let mut reasons = SortedMap::new();
        let mut reevaluated = SortedSet::new();
        for node in section.steps() {
            let name = section.name(node);
            let path = format!("{prefix}{name}");
            let deciding = self.deciding_at(number, node);
            if !deciding.is_empty() {
                reevaluated.insert(node);
            }

            let previous = earlier_steps.get(name);
            let mut step_reasons = self.compare_step(&path, previous, section.kind(node), deciding);
            if let (Some(previous), Some(current)) = (previous, current.get(name)) {
                step_reasons.extend(changed_position(previous, current));
                let owner = self.label_owners.get(&previous.step);
                if step_reasons.is_empty() && owner.is_some_and(|owner| *owner != current.step) {
                    step_reasons.push(PlanReason::redefined("place among equal calls"));
                }
            }
            if let Some(value) = reordered.get(name) {
                step_reasons.push(PlanReason::WritersReordered(value.clone()));
            }
            reasons.insert(node, step_reasons);
        }

        let mut owner_edges = self.connect_owners(prefix, number, &earlier_steps, &mut reasons);

        // Then invalidate what follows. A step without a reason of its own can still end
        // differently, if a nested step has changed or its condition reads a changed parameter.
        let may_end_differently = |node: &NodeNo| {
            reevaluated.contains(node)
                || self
                    .changes
                    .partly_changed
                    .contains(&format!("{prefix}{}", section.name(*node)))
        };

        let sources: Vec<NodeNo> = reasons
            .iter()
            .filter(|(node, step_reasons)| !step_reasons.is_empty() || may_end_differently(node))
            .map(|(node, _)| *node)
            .collect();
        let has_removed_steps = earlier_steps.keys().any(|name| !current.contains_key(name));
        let differs = has_removed_steps || !sources.is_empty();
        if differs {
            propagate_downstream(changed, number, sources, &mut owner_edges, &mut reasons);
        }
        self.record_section(prefix, number, reasons, &owner_edges);
        differs
    }

    /// Stores the result of comparing one section under the paths of its steps.
    fn record_section(
        &mut self,
        prefix: &str,
        number: SectionNo,
        reasons: SortedMap<NodeNo, Vec<PlanReason>>,
        owner_edges: &OwnerEdges,
    ) {
        let section = self.changed.section(number);
        for node in owner_edges.followed() {
            self.changes
                .continued
                .insert(format!("{prefix}{}", section.name(node)));
        }

        for (node, step_reasons) in reasons {
            // Branches whose names are numbers share a path.
            let path = format!("{prefix}{}", section.name(node));
            self.changes
                .reasons
                .entry(path)
                .or_default()
                .extend(step_reasons);
        }
    }

    /// Makes each function run again whose calls have changed, and returns the edges that a change
    /// of an owner follows without invalidating its calls or items.
    fn connect_owners(
        &self,
        prefix: &str,
        number: SectionNo,
        earlier_steps: &SortedMap<&str, StepInfo<'_>>,
        reasons: &mut SortedMap<NodeNo, Vec<PlanReason>>,
    ) -> OwnerEdges {
        let section = self.changed.section(number);
        let mut edges = OwnerEdges::default();
        for node in section.nodes() {
            let name = section.name(node);
            if let Some(NodeKind::Composite(earlier)) =
                earlier_steps.get(name).map(|step| step.kind)
                && self.earlier.composite(earlier).has_definitions()
                && let Some(function) = self.changed.function_of(number, node)
            {
                edges.add(function, node);
                let has_changed = reasons.get(&node).is_some_and(|own| !own.is_empty())
                    || self
                        .changes
                        .partly_changed
                        .contains(&format!("{prefix}{name}"));
                if has_changed {
                    reasons
                        .entry(function)
                        .or_default()
                        .push(PlanReason::CallRunsAgain);
                }
            }
        }
        // The search of the run log does not enter every item of a map, so a change that concerns
        // all items must invalidate their calls and streams here.
        if prefix.contains(".*.") {
            return OwnerEdges::default();
        }

        for stream in self.changed.streams(number) {
            edges.add(stream.owner, stream.map);
        }
        edges
    }

    /// Compares a step with the earlier one of its name. The `deciding` parameters also apply to
    /// the steps that it holds.
    fn compare_step(
        &mut self,
        path: &str,
        previous: Option<&StepInfo<'_>>,
        kind: NodeKind,
        deciding: Vec<Arc<str>>,
    ) -> Vec<PlanReason> {
        let outer_len = self.deciding.len();
        self.deciding.extend(deciding);
        let reasons = match previous {
            Some(previous) => self.compare_nodes(path, previous.kind, kind),
            None => {
                self.register_new(path, kind);
                vec![PlanReason::NewStep]
            }
        };
        self.deciding.truncate(outer_len);
        reasons
    }

    /// The changed parameters that the condition of a node, or its composite, may read.
    fn deciding_at(&self, section: SectionNo, node: NodeNo) -> Vec<Arc<str>> {
        let graph = self.changed;
        let when = graph
            .condition(section, node)
            .and_then(|condition| condition.when.as_deref())
            .unwrap_or("");
        let composite = graph.composite_of(section, node);
        let referenced = composite.map_or_else(Vec::new, Composite::referenced_names);
        // A substring match can only err towards running a step again.
        let is_read = |name: &str| when.contains(name) || referenced.contains(&name);
        self.external
            .parameters
            .iter()
            .filter(|name| is_read(name))
            .cloned()
            .collect()
    }

    /// Finds steps that write the same value and were reordered, which matters because the last
    /// writer wins. Returns the value for each step.
    fn reordered_writers<'g>(
        &self,
        prefix: &str,
        previous: &SortedMap<&'g str, StepInfo<'g>>,
        current: &SortedMap<&'g str, StepInfo<'g>>,
    ) -> SortedMap<&'g str, Arc<str>> {
        let common: Vec<&str> = previous
            .keys()
            .copied()
            .filter(|name| current.contains_key(name))
            .collect();
        let ordered = |steps: &SortedMap<&str, StepInfo<'_>>, mut names: Vec<&'g str>| {
            names.sort_by_key(|name| steps[name].rank);
            names
        };
        if ordered(previous, common.clone()) == ordered(current, common.clone()) {
            return SortedMap::new();
        }

        let output_names = self.output_names.get_or_init(self.external.output_names);
        let mut writers: SortedMap<&Arc<str>, Vec<&str>> = SortedMap::new();
        for step in common {
            let written = output_names.0.get(&format!("{prefix}{step}"));
            for value in written.into_iter().flatten() {
                writers.entry(value).or_default().push(step);
            }
        }

        writers
            .retain(|_, steps| ordered(previous, steps.clone()) != ordered(current, steps.clone()));
        let pairs = writers
            .into_iter()
            .flat_map(|(value, steps)| steps.into_iter().map(move |step| (step, value.clone())));
        pairs.collect()
    }

    /// Compares two nodes of one name, and the steps that they hold.
    fn compare_nodes(
        &mut self,
        path: &str,
        earlier_kind: NodeKind,
        kind: NodeKind,
    ) -> Vec<PlanReason> {
        match (earlier_kind, kind) {
            (NodeKind::Task(earlier), NodeKind::Task(task)) => {
                self.changes.tasks.push(path.to_owned());
                self.compare_tasks(path, self.earlier.task(earlier), self.changed.task(task))
            }
            (NodeKind::Composite(earlier), NodeKind::Composite(composite)) => {
                self.compare_composites(path, Some(earlier), composite)
            }
            (NodeKind::Wait(earlier), NodeKind::Wait(wait)) => {
                let mut reasons =
                    self.compare_waits(path, self.earlier.wait(earlier), self.changed.wait(wait));
                if let Some(inputs) = self.external.changed_inputs.get(path) {
                    reasons.extend_from_slice(inputs);
                }
                reasons
            }
            (NodeKind::Task(_), NodeKind::Stub) if self.external.has_stand_ins => {
                self.changes.tasks.push(path.to_owned());
                Vec::new()
            }
            _ if earlier_kind == kind => Vec::new(),
            _ => {
                self.register_new(path, kind);
                vec![PlanReason::redefined("step type")]
            }
        }
    }

    /// Records the tasks and nested steps of a node that has no counterpart in the earlier graph.
    fn register_new(&mut self, path: &str, kind: NodeKind) {
        match kind {
            NodeKind::Task(_) => self.changes.tasks.push(path.to_owned()),
            NodeKind::Composite(composite) => {
                self.compare_composites(path, None, composite);
            }
            _ => {}
        }
    }

    fn compare_waits(&self, path: &str, earlier: &Wait, wait: &Wait) -> Vec<PlanReason> {
        let difference = match (earlier, wait) {
            (Wait::Approval { message: asked, .. }, Wait::Approval { message, .. })
                if asked != message =>
            {
                Some("approval message")
            }
            (
                Wait::Approval {
                    approvers: asked, ..
                },
                Wait::Approval { approvers, .. },
            ) if asked != approvers => Some("approvers"),
            (Wait::Approval { .. }, Wait::Approval { .. }) => {
                (earlier.show() != wait.show()).then_some("`show`")
            }
            _ if earlier.type_name() != wait.type_name() => Some("step type"),
            (_, Wait::Run { .. }) => (earlier != wait).then_some("child run"),
            _ => (earlier != wait).then_some("time to wait"),
        };

        // An approver has agreed to the run with all its parameters, so any change voids the
        // approval. Other waits depend only on the parameters that they name.
        let is_used = |name: &str| {
            wait.is_approval() || wait.referenced_names().any(|referenced| referenced == name)
        };
        let list = self.changes.enclosing_list(path).map(|list| &list.name);
        let parameters = self
            .external
            .parameters
            .iter()
            .filter(|name| Some(*name) != list && is_used(name))
            .map(PlanReason::other_parameter);
        difference
            .map(PlanReason::redefined)
            .into_iter()
            .chain(parameters)
            .collect()
    }

    fn compare_tasks(&self, path: &str, earlier: &Task, task: &Task) -> Vec<PlanReason> {
        let mut differences = changed_definition(earlier, task);
        differences.extend(self.changed_parameters(path, task));
        if let Some(inputs) = self.external.changed_inputs.get(path) {
            differences.extend_from_slice(inputs);
        }
        differences
    }

    /// The changed parameters on which the result of a task depends.
    fn changed_parameters(&self, path: &str, task: &Task) -> Vec<PlanReason> {
        let list = self.changes.enclosing_list(path).map(|list| &list.name);
        let affects_task = |name: &&Arc<str>| {
            if task
                .referenced_names()
                .any(|referenced| *referenced == ***name)
            {
                return true;
            }

            // An edit to the list of the enclosing map does not affect every item, because
            // `is_in_changed_item` compares the items one by one.
            let is_list = Some(*name) == list;
            let decides = !is_list && self.deciding.contains(name);
            match (&task.arguments, self.external.used_values.get(path)) {
                // A task with `with` gets only the values that it names, which were checked above.
                (Some(_), _) => decides,
                (None, Some(used)) if used.names.contains(&***name) => true,
                (None, Some(used)) if !used.sees_all => decides,
                (None, _) => !is_list,
            }
        };

        self.external
            .parameters
            .iter()
            .filter(affects_task)
            .map(PlanReason::other_parameter)
            .collect()
    }

    /// The edited list of a top-level map. None if conditions or composites in its
    /// items could look at the whole list.
    fn edited_list(&self, path: &str, mode: &CompositeMode) -> Option<EditedList> {
        let CompositeMode::Map { items, body, .. } = mode else {
            return None;
        };

        // Only the first changed list is compared item by item. Any further one counts as an
        // ordinary changed parameter, which makes all items run again.
        let name = items
            .source_names()
            .find_map(|name| self.external.parameters.get(name))?;
        let graph = self.changed;
        let section = self.changed.section(*body);
        let is_plain = |node| {
            !matches!(section.kind(node), NodeKind::Composite(_))
                && graph.condition(*body, node).is_none()
        };
        if path.contains('.') || !section.nodes().all(is_plain) {
            return None;
        }
        let mut edit = (self.external.item_edit)(items)?;
        // See `label_owners`.
        let mut kinds = section.nodes().map(|node| section.kind(node));
        if kinds.any(|kind| graph.may_use_cache(kind)) {
            edit.changed.extend(edit.renumbered.iter().copied());
        }
        Some(EditedList {
            name: name.clone(),
            edit,
        })
    }

    /// Compares each section of a composite with its counterpart; true if any is new or differs.
    fn compare_bodies(
        &mut self,
        path: &str,
        earlier: Option<&Composite>,
        composite: &Composite,
    ) -> bool {
        let mut earlier_sections = SortedMap::new();
        if let Some(earlier) = earlier {
            for (frame, body) in (0..).zip(earlier.sections()) {
                earlier_sections.insert(earlier.frame_key(frame, body), body);
            }
        }

        let mut differs = false;
        let bodies = composite.sections();
        for (frame, body) in (0..).zip(&bodies) {
            let key = composite.frame_key(frame, *body);
            let previous = match (&composite.mode, earlier) {
                // Generated sections share one key, and differ in their source.
                (CompositeMode::Dynamic { sections, .. }, Some(earlier)) => {
                    let DynamicSection {
                        source_digest,
                        role,
                        ..
                    } = sections[frame as usize];
                    match role {
                        SectionRole::Definition => earlier.definition(source_digest),
                        SectionRole::Generated => earlier
                            .dynamic_frame(source_digest)
                            .map(|frame| earlier.body(frame)),
                    }
                }
                _ => earlier_sections.get(&key).copied(),
            };
            differs |= previous.is_none();
            let prefix = format!("{}.", wildcard_path(&format!("{path}.{key}")));
            differs |= self.compare_sections(&prefix, previous, *body);
        }
        differs
    }

    /// Returns the reasons for which a composite runs again as a whole. If only parts of it differ,
    /// there are none, and the composite is recorded in `partly_changed`.
    fn compare_composites(
        &mut self,
        path: &str,
        earlier: Option<CompositeNo>,
        composite: CompositeNo,
    ) -> Vec<PlanReason> {
        let changed = self.changed;
        let earlier = earlier.map(|earlier| self.earlier.composite(earlier));
        let composite = changed.composite(composite);
        let list = self.edited_list(path, &composite.mode);
        let mut differs = list.is_some();
        if let Some(list) = list {
            // The comparison of the nested steps below looks this list up.
            self.changes.lists.insert(path.to_owned(), list);
        }
        differs |= self.compare_bodies(path, earlier, composite);

        let earlier_bodies = earlier.map_or(0, |earlier| earlier.sections().len());
        let has_other_body_count = earlier_bodies != composite.sections().len();
        differs |= has_other_body_count;
        // With another `allow_failures`, the items keep their results, but the map may
        // end differently.
        differs |= earlier.is_some_and(|earlier| earlier.allowance() != composite.allowance());
        let has_same_settings = earlier.is_some_and(|earlier| {
            normalized_mode(&earlier.mode) == normalized_mode(&composite.mode)
        });
        if composite.is_dynamic() && has_other_body_count {
            vec![PlanReason::GeneratedSection]
        } else if !has_same_settings {
            vec![PlanReason::redefined("control flow settings")]
        } else if differs && composite.is_loop() {
            // Each iteration starts with the values of the one before.
            vec![PlanReason::redefined("loop body")]
        } else {
            if differs {
                self.changes.partly_changed.insert(path.to_owned());
            }
            Vec::new()
        }
    }
}

/// Marks the steps downstream of those that run again. It is called only for a section that
/// differs, so the finalizers, which follow every step, are always marked.
fn propagate_downstream(
    graph: &Graph,
    number: SectionNo,
    mut sources: Vec<NodeNo>,
    owner_edges: &mut OwnerEdges,
    reasons: &mut SortedMap<NodeNo, Vec<PlanReason>>,
) {
    let section = graph.section(number);
    for node in graph.ending_finalizers(number) {
        if let Some(step_reasons) = reasons.get_mut(&node)
            && step_reasons.is_empty()
        {
            step_reasons.push(PlanReason::FollowsAllSteps);
            sources.push(node);
        }
    }

    let mut downstream = SortedSet::new();
    while let Some(node) = sources.pop() {
        for target in section.edges(node).targets {
            if owner_edges.contains(node, *target) && !downstream.contains(&node) {
                if owner_edges.follow(*target) {
                    sources.push(*target);
                }
            } else if let Some(step_reasons) = reasons.get_mut(target)
                && downstream.insert(*target)
            {
                if step_reasons.is_empty() {
                    step_reasons.push(PlanReason::DependsOn(section.name(node).to_owned()));
                }
                sources.push(*target);
            }
        }
    }
}

fn changed_definition(earlier: &Task, task: &Task) -> Vec<PlanReason> {
    task.changed_fields(earlier)
        .iter()
        .filter(|field| field.effect.redefines_step())
        .map(|field| PlanReason::redefined(&field.name()))
        .collect()
}

/// A composite's mode without its section numbers and the settings that do not affect its frames.
fn normalized_mode(mode: &CompositeMode) -> CompositeMode {
    let none = SectionNo(0);
    let mut mode = mode.clone();
    match &mut mode {
        CompositeMode::Map {
            body,
            max_parallel,
            reducer,
            allowance,
            ..
        } => {
            *allowance = None;
            *body = none;
            *max_parallel = None;
            *reducer = reducer.map(|_| none);
        }
        CompositeMode::Parallel {
            branches,
            max_parallel,
        } => {
            branches.clear();
            *max_parallel = None;
        }
        CompositeMode::Nested { body, .. } | CompositeMode::Loop { body, .. } => *body = none,
        CompositeMode::Dynamic {
            sections, defaults, ..
        } => {
            sections.clear();
            defaults.caching = Default::default();
            defaults.values.python_values.clear();
        }
        CompositeMode::Conditional { branches, .. } => branches.clear(),
    }
    mode
}

/// A node with its incoming edges and its condition.
struct StepInfo<'a> {
    step: StepId,
    kind: NodeKind,
    rank: Rank,
    /// The edges that lead to it, each with the name of its source, sorted.
    needs: Vec<(EdgeKind, &'a str)>,
    /// The condition without its node numbers, and the names of the steps that it refers to.
    condition: Option<(Condition, Vec<&'a str>)>,
}

/// The differences in what a step comes after, and in whether it runs.
fn changed_position<'a>(previous: &StepInfo<'a>, current: &StepInfo<'a>) -> Vec<PlanReason> {
    let mut reasons = Vec::new();
    if previous.needs != current.needs {
        reasons.push(PlanReason::redefined("dependencies"));
    }
    if previous.condition != current.condition {
        reasons.push(PlanReason::redefined("condition"));
    }
    reasons
}

/// The steps of a section by name.
fn steps_by_name(graph: &Graph, number: SectionNo) -> SortedMap<&str, StepInfo<'_>> {
    let section = graph.section(number);
    let incoming = section.incoming_edges();

    let mut steps = SortedMap::new();
    for node in section.steps() {
        let edges = incoming[node.0 as usize].iter();
        let mut needs = Vec::from_iter(edges.map(|(kind, from)| (*kind, section.name(*from))));
        needs.sort_unstable();
        let condition = graph.condition(number, node).map(|condition| {
            let states = condition
                .referenced_steps
                .iter()
                .map(|node| section.name(*node))
                .collect();
            // Numbers shift when steps are added, so blank them and compare the names instead.
            let condition = Condition {
                section: SectionNo(0),
                node: NodeNo(0),
                referenced_steps: Vec::new(),
                ..condition.clone()
            };
            (condition, states)
        });
        let step = StepInfo {
            step: (number, node),
            kind: section.kind(node),
            rank: section.rank(node),
            needs,
            condition,
        };
        steps.insert(section.name(node), step);
    }
    steps
}
