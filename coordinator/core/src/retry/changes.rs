//! Compares a changed graph with that of an earlier run: which steps cannot reuse their results,
//! and why.

use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::{Composite, CompositeMode, Condition, EdgeKind, Graph, NodeKind, Task};
use dagmar_common::ids::{CompositeNo, NodeNo, SectionNo};
use dagmar_common::record::NodeRecord;
use dagmar_common::record::compare::general;
use dagmar_common::view::Rank;

/// The changes outside of the graph.
pub struct ExternalChanges<'a> {
    /// The changed parameters, each with its edit if it is a list in both runs.
    pub given: BTreeMap<Arc<str>, Option<ListEdit>>,
    /// Whether a task in a map may read the whole list of this name, beside its item.
    pub reads_list: &'a dyn Fn(&Task, &str) -> bool,
    /// Lists the changed inputs of the task at a path, such as `file a.csv`.
    pub files: &'a dyn Fn(&str, &Task) -> Vec<String>,
    /// Whether a stub stands in for the earlier run's step of the same name.
    pub has_stand_ins: bool,
    /// Collects the outputs of the earlier run's steps. Called only if steps were reordered.
    pub written: &'a dyn Fn() -> Written,
}

/// The difference between two lists.
#[derive(Clone, Debug)]
pub struct ListEdit {
    /// The indices of the earlier list whose item was replaced or removed.
    changed: BTreeSet<usize>,
    /// The items that the list has gained, or lost if negative.
    pub(super) growth: i64,
}

impl ListEdit {
    pub fn between<T: PartialEq>(earlier: &[T], now: &[T]) -> ListEdit {
        let changed = (0..earlier.len()).filter(|at| earlier.get(*at) != now.get(*at)).collect();
        ListEdit { changed, growth: now.len() as i64 - earlier.len() as i64 }
    }
}

/// The names of the values that steps wrote, by path with `*` for numbers of frames.
#[derive(Clone, Debug, Default)]
pub struct Written(BTreeMap<String, BTreeSet<Arc<str>>>);

impl Written {
    pub fn push(&mut self, node: &NodeRecord) {
        let names = self.0.entry(general(&node.path)).or_default();
        names.extend(node.outputs.iter().map(|(name, _)| name.clone()));
    }
}

/// All steps of the changed graph by path, with `*` for the items of maps and the iterations of
/// loops.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    /// Without a reason, a step that has succeeded keeps its result.
    pub(super) reasons: BTreeMap<String, Vec<String>>,
    /// Composites of which only some nested steps have changed.
    partly: BTreeSet<String>,
    /// Maps whose unchanged items keep their results, each with the name of its list and the edit.
    lists: BTreeMap<String, (Arc<str>, ListEdit)>,
    /// The paths of all tasks, in order of declaration.
    pub(super) tasks: Vec<String>,
    /// Non-idempotent steps of the earlier run in sections that will be generated again. The
    /// changed graph does not have them yet.
    pub(super) rewritten_once: BTreeSet<String>,
}

impl Changes {
    pub fn between(
        earlier: &Graph,
        changed: &Graph,
        surroundings: &ExternalChanges<'_>,
    ) -> Changes {
        let mut comparison = Comparison {
            graphs: [earlier, changed],
            surroundings,
            written: OnceCell::new(),
            changes: Changes::default(),
        };
        comparison.section("", Some(SectionNo(0)), SectionNo(0));
        let mut changes = comparison.changes;
        // Written sections, and branches whose names are numbers, share paths.
        let mut seen = BTreeSet::new();
        changes.tasks.retain(|path| seen.insert(path.clone()));
        if earlier.composites.iter().any(Composite::is_written) {
            let once = earlier.steps().filter(|(_, task)| task.care.once);
            let is_rewritten = |path: &String| {
                !changes.has(path) && changed.may_contain(&path.replace(".*.", ".0."))
            };
            let rewritten = once.map(|(path, _)| general(&path)).filter(is_rewritten).collect();
            changes.rewritten_once = rewritten;
        }
        changes
    }

    /// Why a task runs again: its own reasons, or those of an enclosing step.
    pub(super) fn why(&self, path: &str) -> Vec<String> {
        let mut reasons = self_and_ancestors(path).filter_map(|step| self.reasons.get(step));
        reasons.find(|reasons| !reasons.is_empty()).cloned().unwrap_or_default()
    }

    /// Whether the changed graph has such a step.
    pub(super) fn has(&self, path: &str) -> bool {
        self.reasons.contains_key(&general(path))
    }

    /// Whether a step has to run again, because of itself or of a step before it.
    pub(super) fn is_changed(&self, path: &str) -> bool {
        self.reasons.get(&general(path)).is_none_or(|reasons| !reasons.is_empty())
    }

    pub(super) fn is_partly_changed(&self, path: &str) -> bool {
        self.partly.contains(&general(path))
    }

    /// Whether the step or an enclosing one must run again or was removed.
    pub(super) fn contains(&self, path: &str) -> bool {
        let general = general(path);
        let mut steps = self_and_ancestors(&general).map(|step| self.reasons.get(step));
        steps.any(|reasons| reasons.is_none_or(|reasons| !reasons.is_empty()))
            || self.has_other_item(path)
    }

    /// Whether a step is in a frame that starts from scratch, and perhaps with other values.
    pub(super) fn is_in_changed_frame(&self, path: &str) -> bool {
        self.has_other_item(path) || enclosing(path).any(|step| self.is_changed(step))
    }

    /// Whether a step is in an item that its list no longer has at this index.
    pub(super) fn has_other_item(&self, path: &str) -> bool {
        let Some(index) = path.split('.').nth(1).and_then(|key| key.parse().ok()) else {
            return false;
        };
        self.list_around(&general(path)).is_some_and(|(_, edit)| edit.changed.contains(&index))
    }

    /// The edited list in whose items a step lies.
    pub(super) fn list_around(&self, general: &str) -> Option<&(Arc<str>, ListEdit)> {
        self.lists.get(general.split_once(".*.")?.0)
    }
}

/// The paths of the composites around a step, outermost first.
pub(super) fn enclosing(path: &str) -> impl Iterator<Item = &str> {
    // Names of steps and keys of frames alternate.
    path.match_indices('.').step_by(2).map(|(end, _)| &path[..end])
}

fn self_and_ancestors(path: &str) -> impl Iterator<Item = &str> {
    enclosing(path).chain([path])
}

struct Comparison<'a> {
    /// The earlier graph and the changed one.
    graphs: [&'a Graph; 2],
    surroundings: &'a ExternalChanges<'a>,
    written: OnceCell<Written>,
    changes: Changes,
}

impl Comparison<'_> {
    /// Compares two sections; true if anything differs in them. Without an `earlier` one, all steps
    /// are new.
    fn section(&mut self, around: &str, earlier: Option<SectionNo>, number: SectionNo) -> bool {
        let [graph, changed] = self.graphs;
        let section = changed.section(number);
        let known = earlier.map(|earlier| facts(graph, earlier)).unwrap_or_default();
        let now = facts(changed, number);
        let moved = self.moved(around, [&known, &now]);
        let mut reasons = BTreeMap::new();
        for node in section.nodes().filter(|node| !section.kind(*node).is_terminal()) {
            let name = section.name(node);
            let path = format!("{around}{name}");
            let mut own = match known.get(name) {
                Some(before) => self.node(&path, [before.kind, section.kind(node)]),
                None => {
                    self.node(&path, [NodeKind::Stub, section.kind(node)]);
                    vec!["it is new".to_owned()]
                }
            };
            if let (Some(before), Some(now)) = (known.get(name), now.get(name)) {
                own.extend((before.needs != now.needs).then(|| "what it needs".to_owned()));
                own.extend((before.condition != now.condition).then(|| "its condition".to_owned()));
            }
            let moved = moved.get(name);
            own.extend(moved.map(|value| format!("the order of steps that write {value}")));
            reasons.insert(node, own);
        }
        let is_partly = |node: &NodeNo| {
            self.changes.partly.contains(&format!("{around}{}", section.name(*node)))
        };
        let sources = reasons.iter().filter(|(node, own)| !own.is_empty() || is_partly(node));
        let sources: Vec<NodeNo> = sources.map(|(node, _)| *node).collect();
        let is_gone = known.keys().any(|name| !now.contains_key(name));
        let differs = is_gone || !sources.is_empty();
        if differs {
            spread(changed, number, sources, &mut reasons);
        }
        for (node, own) in reasons {
            // Branches whose names are numbers share a path.
            let path = format!("{around}{}", section.name(node));
            self.changes.reasons.entry(path).or_default().extend(own);
        }
        differs
    }

    /// Finds steps that write the same value and were reordered, which matters because the last
    /// writer wins. Returns the value for each step.
    fn moved<'g>(
        &self,
        around: &str,
        [before, now]: [&BTreeMap<&'g str, Facts<'g>>; 2],
    ) -> BTreeMap<&'g str, Arc<str>> {
        let both = before.keys().copied().filter(|name| now.contains_key(name));
        let both: Vec<&str> = both.collect();
        let ordered = |steps: &BTreeMap<&str, Facts<'_>>, mut names: Vec<&'g str>| {
            names.sort_by_key(|name| steps[name].rank);
            names
        };
        if ordered(before, both.clone()) == ordered(now, both.clone()) {
            return BTreeMap::new();
        }
        let written = self.written.get_or_init(self.surroundings.written);
        let mut writers: BTreeMap<&Arc<str>, Vec<&str>> = BTreeMap::new();
        for step in both {
            for value in written.0.get(&format!("{around}{step}")).into_iter().flatten() {
                writers.entry(value).or_default().push(step);
            }
        }
        writers.retain(|_, steps| ordered(before, steps.clone()) != ordered(now, steps.clone()));
        let each = writers
            .into_iter()
            .flat_map(|(value, steps)| steps.into_iter().map(move |step| (step, value.clone())));
        each.collect()
    }

    /// Compares two nodes of one name, and the steps that they hold.
    fn node(&mut self, path: &str, kinds: [NodeKind; 2]) -> Vec<String> {
        match kinds {
            [NodeKind::Task(earlier), NodeKind::Task(task)] => {
                self.changes.tasks.push(path.to_owned());
                self.task(path, self.graphs[0].task(earlier), self.graphs[1].task(task))
            }
            [NodeKind::Composite(earlier), NodeKind::Composite(composite)] => {
                self.composite(path, Some(earlier), composite)
            }
            [NodeKind::Approval(earlier), NodeKind::Approval(approval)] => {
                let [graph, changed] = self.graphs;
                let differs = graph.approval_message(earlier) != changed.approval_message(approval);
                differs.then(|| "another message".to_owned()).into_iter().collect()
            }
            [_, NodeKind::Composite(composite)] => {
                self.composite(path, None, composite);
                vec!["another kind of step".to_owned()]
            }
            [NodeKind::Task(_), NodeKind::Stub] if self.surroundings.has_stand_ins => {
                self.changes.tasks.push(path.to_owned());
                Vec::new()
            }
            [earlier, kind] => {
                if matches!(kind, NodeKind::Task(_)) {
                    self.changes.tasks.push(path.to_owned());
                }
                (earlier != kind).then(|| "another kind of step".to_owned()).into_iter().collect()
            }
        }
    }

    fn task(&self, path: &str, earlier: &Task, task: &Task) -> Vec<String> {
        let [before, now] = [&earlier.surroundings, &task.surroundings];
        let parts = [
            (earlier.function != task.function, "command"),
            (before.container != now.container, "image"),
            (before.python != now.python, "Python environment"),
            (before.working_dir != now.working_dir, "directory"),
            (earlier.catalog != task.catalog, "files that it gets or hands on"),
            (earlier.returns != task.returns, "what it returns"),
            (earlier.secrets.declared() != task.secrets.declared(), "secrets"),
        ];
        let mut found: Vec<String> = parts
            .iter()
            .filter(|(differs, _)| *differs)
            .map(|(_, name)| name.to_string())
            .collect();
        let names: BTreeSet<&String> =
            before.env.iter().chain(&now.env).map(|(name, _)| name).collect();
        let value = |env: &[(String, String)], name: &str| {
            env.iter().find(|(known, _)| known == name).map(|(_, value)| value.clone())
        };
        let variables =
            names.into_iter().filter(|name| value(&before.env, name) != value(&now.env, name));
        found.extend(variables.map(|name| format!("variable {name}")));
        let list = self.changes.list_around(path).map(|(name, _)| name);
        let unseen = list.filter(|list| !(self.surroundings.reads_list)(task, list));
        let given = self.surroundings.given.keys().filter(|name| Some(*name) != unseen);
        found.extend(given.map(|name| format!("parameter {name}")));
        found.extend((self.surroundings.files)(path, task));
        found
    }

    /// The edited list of a map of the pipeline itself. None if conditions or composites in its
    /// items could look at the whole list.
    fn edited_list(&self, path: &str, mode: &CompositeMode) -> Option<(Arc<str>, ListEdit)> {
        let CompositeMode::Map { iterate_on, body, .. } = mode else { return None };
        let (name, edit) = self.surroundings.given.get_key_value(iterate_on.as_str())?;
        let (graph, section) = (self.graphs[1], self.graphs[1].section(*body));
        let is_plain = |node| {
            !matches!(section.kind(node), NodeKind::Composite(_))
                && graph.condition(*body, node).is_none()
        };
        let edit =
            edit.as_ref().filter(|_| !path.contains('.') && section.nodes().all(is_plain))?;
        Some((name.clone(), edit.clone()))
    }

    fn composite(
        &mut self,
        path: &str,
        earlier: Option<CompositeNo>,
        composite: CompositeNo,
    ) -> Vec<String> {
        let [graph, changed] = self.graphs;
        let earlier = earlier.map(|earlier| graph.composite(earlier));
        let composite = changed.composite(composite);
        let list = self.edited_list(path, &composite.mode);
        let (mut differs, mut known) = (list.is_some(), BTreeMap::new());
        self.changes.lists.extend(list.map(|list| (path.to_owned(), list)));
        if let Some(earlier) = earlier {
            let sections = earlier.sections().into_iter().enumerate();
            known.extend(sections.map(|(frame, body)| (earlier.key(frame as u32, body), body)));
        }
        let bodies = composite.sections();
        for (frame, body) in (0..).zip(&bodies) {
            let key = composite.key(frame, *body);
            let before = match (&composite.mode, earlier) {
                // Written sections share one key, and differ in their source.
                (CompositeMode::Written { sections, .. }, Some(earlier)) => {
                    earlier.written(sections[frame as usize].source).map(|it| earlier.body(it))
                }
                _ => known.get(&key).copied(),
            };
            differs |= before.is_none();
            let around = format!("{}.", general(&format!("{path}.{key}")));
            differs |= self.section(&around, before, *body);
        }
        let earlier_bodies = earlier.map_or(0, |earlier| earlier.sections().len());
        differs |= earlier_bodies != bodies.len();
        let is_same = earlier.is_some_and(|earlier| shape(&earlier.mode) == shape(&composite.mode));
        if composite.is_written() && earlier_bodies != bodies.len() {
            vec!["a step writes the steps in it".to_owned()]
        } else if !is_same {
            vec!["how it runs its steps".to_owned()]
        } else if differs && composite.is_loop() {
            // Each iteration starts with the values of the one before.
            vec!["the steps in it".to_owned()]
        } else {
            if differs {
                self.changes.partly.insert(path.to_owned());
            }
            Vec::new()
        }
    }
}

/// Marks the steps downstream of those that run again.
fn spread(
    graph: &Graph,
    number: SectionNo,
    mut sources: Vec<NodeNo>,
    reasons: &mut BTreeMap<NodeNo, Vec<String>>,
) {
    let section = graph.section(number);
    let closing = graph.conditions.iter();
    let closing = closing.filter(|condition| condition.section == number && condition.ends_section);
    for node in closing.map(|condition| condition.node) {
        if let Some(own) = reasons.get_mut(&node).filter(|own| own.is_empty()) {
            own.push("it comes after all others".to_owned());
            sources.push(node);
        }
    }
    while let Some(node) = sources.pop() {
        for target in section.edges(node).targets {
            if let Some(own) = reasons.get_mut(target).filter(|own| own.is_empty()) {
                own.push(format!("it comes after {}", section.name(node)));
                sources.push(*target);
            }
        }
    }
}

/// A composite's mode without its section numbers and its concurrency limit.
fn shape(mode: &CompositeMode) -> CompositeMode {
    let none = SectionNo(0);
    let mut mode = mode.clone();
    match &mut mode {
        CompositeMode::Map { body, max_parallel, reducer, .. } => {
            (*body, *max_parallel, *reducer) = (none, None, reducer.map(|_| none));
        }
        CompositeMode::Parallel { branches, max_parallel } => {
            branches.clear();
            *max_parallel = None;
        }
        CompositeMode::Nested { body, .. } | CompositeMode::Loop { body, .. } => *body = none,
        CompositeMode::Written { sections, .. } => sections.clear(),
        CompositeMode::Conditional { branches, .. } => branches.clear(),
    }
    mode
}

/// A node with its incoming edges and its condition.
struct Facts<'a> {
    kind: NodeKind,
    rank: Rank,
    /// The edges that lead to it, in order.
    needs: Vec<(EdgeKind, &'a str)>,
    condition: Option<(Condition, Vec<&'a str>)>,
}

/// The steps of a section by name.
fn facts(graph: &Graph, number: SectionNo) -> BTreeMap<&str, Facts<'_>> {
    let section = graph.section(number);
    let mut needs = vec![Vec::new(); section.len() as usize];
    for node in section.nodes() {
        for (kind, target) in section.edges(node).iter() {
            needs[target.0 as usize].push((kind, section.name(node)));
        }
    }
    let named = section.nodes().zip(needs).filter(|(node, _)| !section.kind(*node).is_terminal());
    let named = named.map(|(node, mut needs)| {
        needs.sort_unstable();
        let condition = graph.condition(number, node).map(|condition| {
            let states = condition.states.iter().map(|node| section.name(*node)).collect();
            let condition = Condition {
                section: SectionNo(0),
                node: NodeNo(0),
                states: Vec::new(),
                ..condition.clone()
            };
            (condition, states)
        });
        (
            section.name(node),
            Facts { kind: section.kind(node), rank: section.rank(node), needs, condition },
        )
    });
    named.collect()
}
