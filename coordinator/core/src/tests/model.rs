//! A tiny second implementation of the rules: a fixpoint over a whole frame, nothing incremental.

use std::collections::{BTreeMap, BTreeSet};

use dagmar_common::graph::{
    Composite, CompositeMode, Condition, EdgeKind, Given, Graph, NodeKind, Section,
};
use dagmar_common::ids::{NodeNo, SectionNo};
use dagmar_common::record::NodeStatus::{self, Failed, Skipped, Succeeded};
use dagmar_common::value::Value;

/// Each written value, and whether a map collects it into a list.
pub type Values = BTreeMap<String, (String, bool)>;
/// Outputs by name, each with the rank of its writer.
type Ranked = BTreeMap<String, (u32, String, bool)>;

/// The outcome of each task: whether it finally succeeds, and its outputs.
pub type Fate<'a> = &'a dyn Fn(&str) -> (bool, Values);

pub struct Model<'a> {
    pub graph: &'a Graph,
    pub fate: Fate<'a>,
    /// Status and outputs of every step in every frame.
    pub ends: BTreeMap<String, (NodeStatus, Values)>,
    /// The values that every task sees when it starts.
    pub seen: BTreeMap<String, BTreeMap<String, String>>,
}

impl Model<'_> {
    /// Whether the frame succeeds, and its outputs.
    pub fn frame(
        &mut self,
        number: SectionNo,
        sees: &BTreeMap<String, String>,
        indices: &[u32],
    ) -> (bool, Values) {
        let graph = self.graph;
        let section = graph.section(number);
        let mut ends: BTreeMap<NodeNo, NodeStatus> = BTreeMap::new();
        let mut views: BTreeMap<NodeNo, Ranked> = BTreeMap::new();
        let (mut is_failed, mut result) = (false, Ranked::new());
        let closes = |node| graph.condition(number, node).is_some_and(|it| it.closing.is_some());
        let is_step = |node: &NodeNo| !section.kind(*node).is_terminal() && !closes(*node);
        // Whether the section fails and what it has written, when its closing steps begin.
        let mut at_end: Option<(bool, Ranked)> = None;
        let mut passed: BTreeSet<NodeNo> = BTreeSet::new();
        while ends.len() < section.len() as usize {
            for node in section.nodes() {
                if ends.contains_key(&node) {
                    continue;
                }
                let into = leading_to(section, node);
                if into.iter().any(|(from, _)| !ends.contains_key(from)) {
                    continue;
                }
                let mut view = Ranked::new();
                into.iter().for_each(|(from, _)| overlay(&mut view, &views[from]));
                let condition = graph.condition(number, node);
                let mut asked = joins(section.is_head(node), &into, &ends, &passed);
                if condition.is_some_and(|condition| condition.ends_section) {
                    if section.nodes().filter(is_step).any(|step| !ends.contains_key(&step)) {
                        continue;
                    }
                    let (_, written) = at_end.get_or_insert_with(|| {
                        let fails = |no| fails(section, no, &ends, &passed);
                        (section.nodes().filter(is_step).any(fails), result.clone())
                    });
                    overlay(&mut view, written);
                    asked = true;
                }
                let mut seen = sees.clone();
                seen.extend(view.iter().map(|(name, (_, value, _))| (name.clone(), value.clone())));
                let holds = holds(condition, at_end.as_ref().map(|end| end.0), &seen);
                let (end, wrote) = match (asked, holds) {
                    (true, Some(true)) => self.run(number, node, sees, &view, indices),
                    (true, None) => (Failed, Values::new()),
                    _ => (Skipped, Values::new()),
                };
                if asked && holds == Some(false) && !closes(node) {
                    passed.insert(node);
                }
                let is_fail = section.kind(node) == NodeKind::Fail && end == Succeeded;
                is_failed |= is_fail || (end == Failed && !section.has_on_failure(node));
                let is_last = condition.is_some_and(|condition| condition.ends_section);
                let rank = section.rank(node) + if is_last { section.len() } else { 0 };
                let own = wrote.iter().map(|(n, (v, l))| (n.clone(), (rank, v.clone(), *l)));
                let own: Ranked = own.collect();
                overlay(&mut view, &own);
                overlay(&mut result, &own);
                views.insert(node, view);
                ends.insert(node, end);
                if !section.kind(node).is_terminal() {
                    self.ends.insert(graph.path(number, node, indices), (end, wrote));
                }
            }
        }
        let result = result.into_iter().map(|(name, (_, value, list))| (name, (value, list)));
        (!is_failed, result.collect())
    }

    fn run(
        &mut self,
        number: SectionNo,
        node: NodeNo,
        sees: &BTreeMap<String, String>,
        view: &Ranked,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        let mut seen = sees.clone();
        seen.extend(view.iter().map(|(name, (_, value, _))| (name.clone(), value.clone())));
        let composite = match self.graph.section(number).kind(node) {
            NodeKind::Approval(_) | NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {
                return (Succeeded, Values::new());
            }
            NodeKind::Task(_) => {
                let path = self.graph.path(number, node, indices);
                let (succeeds, wrote) = (self.fate)(&path);
                self.seen.insert(path, seen);
                return if succeeds { (Succeeded, wrote) } else { (Failed, Values::new()) };
            }
            NodeKind::Composite(composite) => self.graph.composite(composite),
        };
        self.composite(composite, seen, indices)
    }

    fn composite(
        &mut self,
        composite: &Composite,
        seen: BTreeMap<String, String>,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        match &composite.mode {
            CompositeMode::Map { .. } => self.map(&composite.mode, &seen, indices),
            CompositeMode::Parallel { branches, .. } => {
                let (mut all_succeed, mut merged) = (true, Values::new());
                for (number, branch) in (0..).zip(branches) {
                    let (succeeds, wrote) = self.frame(branch.body, &seen, &with(indices, number));
                    all_succeed &= succeeds;
                    merge(&mut merged, wrote);
                }
                if all_succeed { (Succeeded, merged) } else { (Failed, Values::new()) }
            }
            CompositeMode::Nested { body, with: given } => {
                let mut own = seen.clone();
                for given in given {
                    let value = match given {
                        Given::Value { value, .. } => value.spelled().to_owned(),
                        Given::Parameter { from, .. } => match seen.get(from) {
                            Some(value) => value.clone(),
                            None => return (Failed, Values::new()),
                        },
                    };
                    own.insert(given.name().to_owned(), value);
                }
                self.only(*body, &own, &with(indices, 0))
            }
            CompositeMode::Written { .. } => panic!("no random pipeline writes a section"),
            CompositeMode::Conditional { parameter, branches, has_default } => {
                let Some(value) = seen.get(parameter) else { return (Failed, Values::new()) };
                let bare = Value::from_spelled(value.as_str()).bare();
                let named = branches.iter().position(|branch| branch.name == bare);
                match named.or(has_default.then_some(branches.len() - 1)) {
                    Some(position) => {
                        let indices = with(indices, position as u32);
                        self.only(branches[position].body, &seen, &indices)
                    }
                    None => (Failed, Values::new()),
                }
            }
            CompositeMode::Loop { body, max_iterations, break_on, .. } => {
                let mut carried = Values::new();
                for number in 0..*max_iterations {
                    let mut own = seen.clone();
                    own.extend(plain(&carried));
                    own.insert("i".into(), number.to_string());
                    let (succeeds, wrote) = self.frame(*body, &own, &with(indices, number));
                    own.extend(plain(&wrote));
                    merge(&mut carried, wrote);
                    if !succeeds {
                        return (Failed, carried);
                    }
                    if break_on
                        .as_ref()
                        .and_then(|name| own.get(name))
                        .is_some_and(|it| it == "true")
                    {
                        break;
                    }
                }
                (Succeeded, carried)
            }
        }
    }

    /// The only frame of a composite.
    fn only(
        &mut self,
        body: SectionNo,
        sees: &BTreeMap<String, String>,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        match self.frame(body, sees, indices) {
            (true, wrote) => (Succeeded, wrote),
            (false, _) => (Failed, Values::new()),
        }
    }

    fn map(
        &mut self,
        mode: &CompositeMode,
        seen: &BTreeMap<String, String>,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        let CompositeMode::Map { body, iterate_on, iterate_as, index_as, reducer, .. } = mode
        else {
            unreachable!("the caller has looked")
        };
        let list = seen.get(iterate_on).map(|text| Value::from_spelled(text.as_str()).to_json());
        let Some(serde_json::Value::Array(items)) = list else { return (Failed, Values::new()) };
        let (mut all_succeed, mut merged) = (true, BTreeMap::<String, (Vec<String>, bool)>::new());
        for (index, item) in items.iter().enumerate() {
            let mut own = seen.clone();
            own.insert(iterate_as.clone(), Value::from_json(item).spelled().into());
            own.extend(index_as.clone().map(|name| (name, index.to_string())));
            let around = with(indices, index as u32);
            let (succeeds, wrote) = self.frame(*body, &own, &around);
            all_succeed &= succeeds;
            for (name, (value, is_list)) in wrote {
                let slot = merged.entry(name).or_default();
                slot.0.push(value);
                slot.1 |= is_list;
            }
        }
        if !all_succeed {
            return (Failed, Values::new());
        }
        let written = merged.into_iter().map(|(name, (values, is_list))| {
            let value = if is_list {
                format!("[{}]", values.join(", "))
            } else {
                values.last().cloned().unwrap_or_default()
            };
            (name, (value, is_list))
        });
        let mut written: Values = written.collect();
        let has_lists = written.values().any(|(_, is_list)| *is_list);
        if let Some(reducer) = reducer.filter(|_| has_lists) {
            let mut own = seen.clone();
            own.extend(plain(&written));
            let (succeeds, wrote) = self.frame(reducer, &own, &with(indices, items.len() as u32));
            if !succeeds {
                return (Failed, Values::new());
            }
            merge(&mut written, wrote);
        }
        (Succeeded, written)
    }
}

fn with(indices: &[u32], more: u32) -> Vec<u32> {
    indices.iter().copied().chain([more]).collect()
}

/// The later value wins; a name that is list-valued once stays list-valued.
fn merge(merged: &mut Values, wrote: Values) {
    for (name, (value, is_list)) in wrote {
        let was_list = merged.get(&name).is_some_and(|(_, was_list)| *was_list);
        merged.insert(name, (value, is_list || was_list));
    }
}

fn plain(values: &Values) -> impl Iterator<Item = (String, String)> {
    values.iter().map(|(name, (value, _))| (name.clone(), value.clone()))
}

fn overlay(view: &mut Ranked, over: &Ranked) {
    for (name, (rank, value, is_list)) in over {
        let slot = view.entry(name.clone()).or_insert((0, String::new(), false));
        if *rank > slot.0 {
            *slot = (*rank, value.clone(), *is_list);
        }
    }
}

/// Whether a step makes its section fail.
fn fails(
    section: &Section,
    no: NodeNo,
    ends: &BTreeMap<NodeNo, NodeStatus>,
    passed: &BTreeSet<NodeNo>,
) -> bool {
    let to_fail = |(kind, to): (EdgeKind, NodeNo)| {
        section.kind(to) == NodeKind::Fail
            && match kind {
                EdgeKind::Next => ends[&no] == Succeeded || passed.contains(&no),
                EdgeKind::OnFailure => ends[&no] == Failed,
                _ => false,
            }
    };
    let is_unhandled = ends[&no] == Failed && !section.has_on_failure(no);
    is_unhandled || section.edges(no).iter().any(to_fail)
}

/// The join rule: whether the node runs.
fn joins(
    is_head: bool,
    into: &[(NodeNo, EdgeKind)],
    ends: &BTreeMap<NodeNo, NodeStatus>,
    passed: &BTreeSet<NodeNo>,
) -> bool {
    let takes = |(from, kind): &(NodeNo, EdgeKind)| match kind {
        EdgeKind::Next => ends[from] == Succeeded || passed.contains(from),
        EdgeKind::Needs => ends[from] == Succeeded,
        EdgeKind::OnFailure => ends[from] == Failed,
        EdgeKind::State => false,
    };
    match into {
        [] => is_head,
        [(_, EdgeKind::Needs), ..] => into.iter().all(takes),
        _ => into.iter().any(takes),
    }
}

fn leading_to(section: &Section, node: NodeNo) -> Vec<(NodeNo, EdgeKind)> {
    section
        .nodes()
        .flat_map(|from| section.edges(from).iter().map(move |edge| (from, edge)))
        .filter(|(_, (_, to))| *to == node)
        .map(|(from, (kind, _))| (from, kind))
        .collect()
}

/// The value of a condition of random graphs; None: it has none.
fn holds(
    condition: Option<&Condition>,
    fails: Option<bool>,
    seen: &BTreeMap<String, String>,
) -> Option<bool> {
    match condition.map(|condition| condition.when.as_deref()) {
        None | Some(Some("always()")) => Some(true),
        Some(None) => Some(false),
        Some(Some("failure()")) => fails,
        Some(Some(name)) => seen.get(name).map(|value| value == "true"),
    }
}
