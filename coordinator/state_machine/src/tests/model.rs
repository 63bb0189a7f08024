//! A tiny second implementation of the rules: a fixpoint over a whole frame, nothing incremental.

use dagmar_run_log::NodeStatus::{self, Failed, Skipped, Succeeded};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    Composite, CompositeMode, Condition, Dimension, DimensionValues, EdgeKind, Graph, ItemSource,
    MapItems, NodeKind, Section, StepArgument,
};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::value::Value;
use serde_json::{Value as Json, json};

/// Each written value, and whether a map collects it into a list.
pub type Values = SortedMap<String, (String, bool)>;
/// Outputs by name, each with the rank of its writer.
type RankedValues = SortedMap<String, (u32, String, bool)>;

/// The outcome of each task: whether it finally succeeds, and its outputs.
pub type TaskOutcome<'a> = &'a dyn Fn(&str) -> (bool, Values);

pub struct Model<'a> {
    pub(crate) graph: &'a Graph,
    pub(crate) task_outcome: TaskOutcome<'a>,
    /// Status and outputs of every step in every frame.
    pub(crate) results: SortedMap<String, (NodeStatus, Values)>,
    /// The values that every task sees when it starts.
    pub(crate) inputs: SortedMap<String, SortedMap<String, String>>,
    /// The steps in the state `upstream_failed`, each with the name of the step that has failed.
    pub(crate) upstream_failures: SortedMap<String, String>,
}

impl Model<'_> {
    /// Whether the frame succeeds, and its outputs.
    pub fn run_frame(
        &mut self,
        number: SectionNo,
        visible: &SortedMap<String, String>,
        indices: &[u32],
    ) -> (bool, Values) {
        let graph = self.graph;
        let section = graph.section(number);
        let mut statuses: SortedMap<NodeNo, NodeStatus> = SortedMap::new();
        let mut views: SortedMap<NodeNo, RankedValues> = SortedMap::new();
        let mut is_failed = false;
        let mut result = RankedValues::new();
        let is_finalizer = |node| {
            graph
                .condition(number, node)
                .is_some_and(|condition| condition.finalizer.is_some())
        };

        let is_step = |node: &NodeNo| !section.kind(*node).is_terminal() && !is_finalizer(*node);
        // Whether the section fails and what it has written, when its finalizers start.
        let mut at_end: Option<(bool, RankedValues)> = None;
        let mut bypassed: SortedSet<NodeNo> = SortedSet::new();
        let mut upstream_failures: SortedMap<NodeNo, NodeNo> = SortedMap::new();
        while statuses.len() < section.len() as usize {
            for node in section.nodes() {
                if statuses.contains_key(&node) {
                    continue;
                }
                let incoming = incoming_edges(section, node);
                if incoming
                    .iter()
                    .any(|(from, _)| !statuses.contains_key(from))
                {
                    continue;
                }

                let mut view = RankedValues::new();
                for (from, _) in incoming.iter() {
                    overlay(&mut view, &views[from]);
                }
                let condition = graph.condition(number, node);
                let mut is_reached =
                    join_succeeds(section.is_head(node), &incoming, &statuses, &bypassed);
                if condition.is_some_and(|condition| condition.ends_section) {
                    if section
                        .nodes()
                        .filter(is_step)
                        .any(|step| !statuses.contains_key(&step))
                    {
                        continue;
                    }

                    let (_, written) = at_end.get_or_insert_with(|| {
                        let fails = |no| fails_section(section, no, &statuses, &bypassed);
                        (section.nodes().filter(is_step).any(fails), result.clone())
                    });
                    overlay(&mut view, written);
                    is_reached = true;
                }

                let mut inputs = visible.clone();
                inputs.extend(
                    view.iter()
                        .map(|(name, (_, value, _))| (name.clone(), value.clone())),
                );
                let verdict = match condition {
                    Some(condition) if !condition.referenced_steps.is_empty() => verdict_by_state(
                        section,
                        condition,
                        is_reached,
                        &statuses,
                        &upstream_failures,
                    ),
                    _ if !is_reached => Verdict::Skip,
                    _ => match evaluate_condition(
                        condition,
                        at_end.as_ref().map(|end| end.0),
                        &inputs,
                    ) {
                        Some(true) => Verdict::Run,
                        Some(false) if is_finalizer(node) => Verdict::Skip,
                        Some(false) => Verdict::Bypass,
                        None => Verdict::Error,
                    },
                };
                let (end, outputs) = match verdict {
                    Verdict::Run => self.run_node(number, node, visible, &view, indices),
                    Verdict::Error => (Failed, Values::new()),
                    _ => (Skipped, Values::new()),
                };

                if matches!(verdict, Verdict::Bypass | Verdict::BypassToFail) {
                    bypassed.insert(node);
                }
                if matches!(verdict, Verdict::Skip | Verdict::BypassToFail)
                    && let Some(failed) =
                        first_upstream_failure(&incoming, &statuses, &upstream_failures)
                {
                    upstream_failures.insert(node, failed);
                }
                let is_fail = section.kind(node) == NodeKind::Fail && end == Succeeded;
                is_failed |= is_fail || (end == Failed && !section.has_on_failure(node));
                let is_last = condition.is_some_and(|condition| condition.ends_section);
                let rank = section.rank(node) + if is_last { section.len() } else { 0 };
                let own = outputs
                    .iter()
                    .map(|(n, (v, l))| (n.clone(), (rank, v.clone(), *l)));
                let own: RankedValues = own.collect();
                overlay(&mut view, &own);
                overlay(&mut result, &own);
                views.insert(node, view);
                statuses.insert(node, end);
                if !section.kind(node).is_terminal() {
                    if let Some(failed) = upstream_failures.get(&node) {
                        let name = section.name(*failed).to_owned();
                        self.upstream_failures
                            .insert(graph.path(number, node, indices), name);
                    }
                    self.results
                        .insert(graph.path(number, node, indices), (end, outputs));
                }
            }
        }

        let result = result
            .into_iter()
            .map(|(name, (_, value, list))| (name, (value, list)));
        (!is_failed, result.collect())
    }

    fn run_node(
        &mut self,
        number: SectionNo,
        node: NodeNo,
        visible: &SortedMap<String, String>,
        view: &RankedValues,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        let mut inputs = visible.clone();
        inputs.extend(
            view.iter()
                .map(|(name, (_, value, _))| (name.clone(), value.clone())),
        );
        let composite = match self.graph.section(number).kind(node) {
            NodeKind::Wait(_) | NodeKind::Stub | NodeKind::Success | NodeKind::Fail => {
                return (Succeeded, Values::new());
            }
            NodeKind::Task(task) => {
                if let Some(arguments) = &self.graph.task(task).arguments {
                    let Some(own) = resolve(arguments, &inputs) else {
                        return (Failed, Values::new());
                    };
                    inputs = own;
                }

                let path = self.graph.path(number, node, indices);
                let (succeeds, outputs) = (self.task_outcome)(&path);
                self.inputs.insert(path, inputs);
                return if succeeds {
                    (Succeeded, outputs)
                } else {
                    (Failed, Values::new())
                };
            }
            NodeKind::Composite(composite) => self.graph.composite(composite),
        };
        self.run_composite(composite, inputs, indices)
    }

    fn run_composite(
        &mut self,
        composite: &Composite,
        inputs: SortedMap<String, String>,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        match &composite.mode {
            CompositeMode::Map { .. } => self.run_map(&composite.mode, &inputs, indices),
            CompositeMode::Parallel { branches, .. } => {
                let mut all_succeed = true;
                let mut merged = Values::new();
                for (number, branch) in (0..).zip(branches) {
                    let (succeeds, outputs) =
                        self.run_frame(branch.body, &inputs, &append_index(indices, number));
                    all_succeed &= succeeds;
                    merge(&mut merged, outputs);
                }

                if all_succeed {
                    (Succeeded, merged)
                } else {
                    (Failed, Values::new())
                }
            }
            CompositeMode::Nested { body, arguments } => {
                let Some(given) = resolve(arguments, &inputs) else {
                    return (Failed, Values::new());
                };
                let own = inputs.into_iter().chain(given).collect();
                self.run_single_frame(*body, &own, &append_index(indices, 0))
            }
            CompositeMode::Dynamic { .. } => panic!("no random pipeline writes a section"),
            CompositeMode::Conditional {
                parameter,
                branches,
                has_default,
            } => {
                let Some(value) = inputs.get(parameter) else {
                    return (Failed, Values::new());
                };
                let bare = Value::from_raw_json(value.as_str()).unquoted();
                let named = branches.iter().position(|branch| branch.name == bare);
                match named.or(has_default.then_some(branches.len() - 1)) {
                    Some(position) => {
                        let indices = append_index(indices, position as u32);
                        self.run_single_frame(branches[position].body, &inputs, &indices)
                    }
                    None => (Failed, Values::new()),
                }
            }
            CompositeMode::Loop {
                body,
                max_iterations,
                break_on,
                ..
            } => {
                let mut carried = Values::new();
                for number in 0..*max_iterations {
                    let mut own = inputs.clone();
                    own.extend(without_list_flags(&carried));
                    own.insert("i".into(), number.to_string());
                    let (succeeds, outputs) =
                        self.run_frame(*body, &own, &append_index(indices, number));
                    own.extend(without_list_flags(&outputs));
                    merge(&mut carried, outputs);
                    if !succeeds {
                        return (Failed, carried);
                    }

                    if break_on
                        .as_ref()
                        .and_then(|name| own.get(name))
                        .is_some_and(|value| value == "true")
                    {
                        break;
                    }
                }
                (Succeeded, carried)
            }
        }
    }

    /// The only frame of a composite.
    fn run_single_frame(
        &mut self,
        body: SectionNo,
        visible: &SortedMap<String, String>,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        match self.run_frame(body, visible, indices) {
            (true, outputs) => (Succeeded, outputs),
            (false, _) => (Failed, Values::new()),
        }
    }

    fn run_map(
        &mut self,
        mode: &CompositeMode,
        inputs: &SortedMap<String, String>,
        indices: &[u32],
    ) -> (NodeStatus, Values) {
        let CompositeMode::Map {
            body,
            items: spec,
            index_as,
            reducer,
            allowance,
            ..
        } = mode
        else {
            unreachable!("the caller checked the mode")
        };

        let Some(items) = map_items(spec, inputs) else {
            return (Failed, Values::new());
        };
        let mut failed = Vec::new();
        let mut merged = SortedMap::<String, (Vec<String>, bool)>::new();
        for (index, item) in items.iter().enumerate() {
            let mut own = inputs.clone();
            if matches!(spec.source, ItemSource::Matrix(_)) {
                let fields = item.as_object().into_iter().flatten();
                own.extend(fields.map(|(key, value)| (key.clone(), text_of(value))));
            }

            own.extend(spec.iterate_as.clone().map(|name| (name, text_of(item))));
            own.extend(index_as.clone().map(|name| (name, index.to_string())));
            let item_indices = append_index(indices, index as u32);
            let (succeeds, outputs) = self.run_frame(*body, &own, &item_indices);
            if !succeeds {
                failed.push(json!({ "index": index, "item": item }));
                continue;
            }

            for (name, (value, is_list)) in outputs {
                let entry = merged.entry(name).or_default();
                entry.0.push(value);
                entry.1 |= is_list;
            }
        }

        let allowed = allowance
            .as_ref()
            .map_or(0, |allowance| allowance.max.unwrap_or(u32::MAX));
        if failed.len() > allowed as usize {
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
        let mut results = written.clone();
        results.remove("failed");
        let has_lists = results.values().any(|(_, is_list)| *is_list);
        if has_lists && let Some(reducer) = reducer {
            let mut own = inputs.clone();
            own.extend(without_list_flags(&results));
            let (succeeds, outputs) =
                self.run_frame(*reducer, &own, &append_index(indices, items.len() as u32));
            if !succeeds {
                return (Failed, Values::new());
            }
            merge(&mut written, outputs);
        }

        if let Some(allowance) = allowance {
            written.insert(
                allowance.failures_as.clone(),
                (text_of(&failed.into()), true),
            );
        }
        (Succeeded, written)
    }
}

/// None if a parameter is missing or not a list.
fn map_items(spec: &MapItems, inputs: &SortedMap<String, String>) -> Option<Vec<Json>> {
    let parse = |text: &str| serde_json::from_str::<Vec<Json>>(text).ok();
    let items = match &spec.source {
        ItemSource::Parameter(name) => parse(inputs.get(name)?)?,
        ItemSource::Matrix(dimensions) => {
            let mut combinations = vec![json!({})];
            for Dimension { key, values } in dimensions {
                let values = match values {
                    DimensionValues::Parameter(name) => parse(inputs.get(name)?)?,
                    DimensionValues::List(list) => parse(list.raw_json())?,
                };
                for combination in std::mem::take(&mut combinations) {
                    for value in &values {
                        let mut extended = combination.clone();
                        extended[key] = value.clone();
                        combinations.push(extended);
                    }
                }
            }
            combinations
        }
    };

    Some(match spec.batch {
        Some(size) => items.chunks(size as usize).map(Json::from).collect(),
        None => items,
    })
}

fn text_of(json: &Json) -> String {
    Value::from_json(json).raw_json().to_owned()
}

fn append_index(indices: &[u32], index: u32) -> Vec<u32> {
    indices.iter().copied().chain([index]).collect()
}

/// The later value wins; a name that is list-valued once stays list-valued.
fn merge(merged: &mut Values, outputs: Values) {
    for (name, (value, is_list)) in outputs {
        let was_list = merged.get(&name).is_some_and(|(_, was_list)| *was_list);
        merged.insert(name, (value, is_list || was_list));
    }
}

fn without_list_flags(values: &Values) -> impl Iterator<Item = (String, String)> {
    values
        .iter()
        .map(|(name, (value, _))| (name.clone(), value.clone()))
}

fn overlay(view: &mut RankedValues, over: &RankedValues) {
    for (name, (rank, value, is_list)) in over {
        let entry = view
            .entry(name.clone())
            .or_insert((0, String::new(), false));
        if *rank > entry.0 {
            *entry = (*rank, value.clone(), *is_list);
        }
    }
}

/// Whether a step makes its section fail.
fn fails_section(
    section: &Section,
    no: NodeNo,
    statuses: &SortedMap<NodeNo, NodeStatus>,
    bypassed: &SortedSet<NodeNo>,
) -> bool {
    let to_fail = |(kind, to): (EdgeKind, NodeNo)| {
        section.kind(to) == NodeKind::Fail
            && match kind {
                EdgeKind::Next => statuses[&no] == Succeeded || bypassed.contains(&no),
                EdgeKind::OnFailure => statuses[&no] == Failed,
                _ => false,
            }
    };
    let is_unhandled = statuses[&no] == Failed && !section.has_on_failure(no);
    is_unhandled || section.edges(no).iter().any(to_fail)
}

/// Whether the node starts, and what follows if it does not.
enum Verdict {
    Run,
    Error,
    /// Skipped, and its chain ends.
    Skip,
    /// Skipped, and its chain goes on.
    Bypass,
    /// Skipped after an upstream failure, and its chain goes on.
    BypassToFail,
}

/// For a condition `STEP is STATE`, which overrides the join.
fn verdict_by_state(
    section: &Section,
    condition: &Condition,
    is_reached: bool,
    statuses: &SortedMap<NodeNo, NodeStatus>,
    upstream_failures: &SortedMap<NodeNo, NodeNo>,
) -> Verdict {
    let step = condition.referenced_steps[0];
    let is_upstream_failed = upstream_failures.contains_key(&step);
    let ending = if is_upstream_failed {
        " is UpstreamFailed".to_owned()
    } else {
        format!(" is {:?}", statuses[&step])
    };

    if condition
        .when
        .as_ref()
        .is_some_and(|when| when.ends_with(&ending))
    {
        Verdict::Run
    } else if !is_reached || section.is_head(condition.node) {
        Verdict::Skip
    } else if !is_upstream_failed {
        Verdict::Bypass
    } else if leads_to_fail(section, condition.node) {
        Verdict::BypassToFail
    } else {
        Verdict::Skip
    }
}

fn leads_to_fail(section: &Section, node: NodeNo) -> bool {
    let mut edges = section.edges(node).iter();
    section.kind(node) == NodeKind::Fail
        || edges.any(|(kind, to)| kind == EdgeKind::Next && leads_to_fail(section, to))
}

/// The first declared of the failed steps before a node, except for those that it handles.
fn first_upstream_failure(
    incoming: &[(NodeNo, EdgeKind)],
    statuses: &SortedMap<NodeNo, NodeStatus>,
    upstream_failures: &SortedMap<NodeNo, NodeNo>,
) -> Option<NodeNo> {
    let mut failed = SortedSet::new();
    for (from, kind) in incoming {
        if statuses[from] == Failed && *kind != EdgeKind::OnFailure {
            failed.insert(*from);
        }
        failed.extend(upstream_failures.get(from).copied());
    }
    failed.pop_first()
}

/// The join rule: whether the node runs.
fn join_succeeds(
    is_head: bool,
    incoming: &[(NodeNo, EdgeKind)],
    statuses: &SortedMap<NodeNo, NodeStatus>,
    bypassed: &SortedSet<NodeNo>,
) -> bool {
    let is_taken = |(from, kind): &(NodeNo, EdgeKind)| match kind {
        EdgeKind::Next => statuses[from] == Succeeded || bypassed.contains(from),
        EdgeKind::Needs => statuses[from] == Succeeded,
        EdgeKind::OnFailure => statuses[from] == Failed,
        EdgeKind::State => false,
    };
    match incoming {
        [] => is_head,
        [(_, EdgeKind::Needs), ..] => incoming.iter().all(is_taken),
        _ => incoming.iter().any(is_taken),
    }
}

fn incoming_edges(section: &Section, node: NodeNo) -> Vec<(NodeNo, EdgeKind)> {
    section
        .nodes()
        .flat_map(|from| section.edges(from).iter().map(move |edge| (from, edge)))
        .filter(|(_, (_, to))| *to == node)
        .map(|(from, (kind, _))| (from, kind))
        .collect()
}

/// The value of a condition of random graphs; None: it has none.
fn evaluate_condition(
    condition: Option<&Condition>,
    fails: Option<bool>,
    inputs: &SortedMap<String, String>,
) -> Option<bool> {
    match condition.map(|condition| condition.when.as_deref()) {
        None | Some(Some("always()")) => Some(true),
        Some(None) => Some(false),
        Some(Some("failure()")) => fails,
        Some(Some(name)) => inputs.get(name).map(|value| value == "true"),
    }
}

/// The values of `with`; None if one is missing.
fn resolve(
    arguments: &[StepArgument],
    inputs: &SortedMap<String, String>,
) -> Option<SortedMap<String, String>> {
    let entry = |argument: &StepArgument| match argument {
        StepArgument::Value { name, value } => Some((name.clone(), value.raw_json().to_owned())),
        StepArgument::Parameter { name, from } => Some((name.clone(), inputs.get(from)?.clone())),
    };
    arguments.iter().map(entry).collect()
}
