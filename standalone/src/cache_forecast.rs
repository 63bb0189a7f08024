//! Predicts the cache hits of a run in this directory before it starts.
//!
//! It follows the graph as the engine would if every step were a hit. What comes after a step that
//! runs is unknown, since that step may write any file and return any value.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_common::graph::{
    Composite, CompositeMode, EdgeKind, Graph, MapItems, NodeKind, ParameterKinds, Return,
    StepArgument, Task,
};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, RunNo, SectionNo};
use dagmar_common::lease::{MapNames, OutputSource, OutputValue, StartTrial, TrialName};
use dagmar_common::map_items::ItemsRequest;
use dagmar_common::namespace::Namespace;
use dagmar_common::output::OutputKind;
use dagmar_common::record::Submission;
use dagmar_common::scope::{Rank, Scope, ValueView};
use dagmar_common::value::Value;
use dagmar_common::{artifact, json_list};
use dagmar_runs::SecretLookups;
use dagmar_runs::dry_run::{CacheForecast, UNKNOWN_SECRET, initial_scope};
use dagmar_storage::StoredItems;
use dagmar_storage::trace::{KeyPart, StepKey};
use dagmar_worker::error_text::single_line;
use dagmar_worker::stages::{CacheForecaster, CachePrediction};

use crate::StandaloneBackend;

const NO_EARLIER_RESULT: &str = "no earlier run has a result for this step";

pub(crate) fn forecast(
    backend: &StandaloneBackend,
    submission: &Submission,
    graph: &Graph,
) -> CacheForecast {
    let mut walk = Walk {
        backend,
        submission,
        graph,
        project: submission.context.project.as_str().into(),
        kinds: Arc::new(ParameterKinds::of(graph)),
        tasks: graph.tasks.iter().cloned().map(Arc::new).collect(),
        cache: CacheForecaster::new(backend.project.root(), &backend.project.catalog()),
        forecast: CacheForecast::new(),
    };
    let scope = Arc::new(initial_scope(submission));
    let indices = Vec::new();
    let maps = Arc::default();
    walk.frame(&Frame {
        section: SectionNo(0),
        scope,
        indices,
        maps,
        reduced: None,
    });
    walk.forecast
}

/// The variables and secrets in a key that a task would now get with other values.
pub(crate) fn changed_variables(
    backend: &StandaloneBackend,
    submission: &Submission,
    task: &Task,
    key: &StepKey,
    secrets: SecretLookups,
) -> Vec<KeyPart> {
    let Submission {
        run, tag, context, ..
    } = submission;
    let name = TrialName {
        namespace: Namespace::DEFAULT,
        run: RunNo::default(),
        run_id: run.clone(),
        origin: Default::default(),
        tag: tag.as_str().into(),
        scheduled_time: None,
        path: Arc::default(),
        node: NodeNo(0),
        attempt: 1,
        indices: Arc::default(),
        maps: Arc::default(),
        granted: LogIndex(0),
    };
    let start = StartTrial {
        fence: Fence(0),
        name,
        task: Arc::new(task.clone()),
        scope: initial_scope(submission),
        kinds: Arc::default(),
        code_snapshot: context.code_snapshot,
        preceding_steps: None,
        project: context.project.as_str().into(),
        in_place_snapshot: context.in_place_snapshot,
        reuse: Default::default(),
        has_namespaces: false,
    };
    let cache = CacheForecaster::new(backend.project.root(), &backend.project.catalog());
    if secrets == SecretLookups::Allowed {
        cache.fetch_secrets(&start);
    }

    // If the key cannot be computed, nothing in it is known to be unchanged.
    let all = |_| {
        key.parts
            .keys()
            .filter(|part| part.is_salted())
            .take(1)
            .cloned()
            .collect()
    };

    let mut changed: Vec<KeyPart> = cache.changed_variables(&start, key).unwrap_or_else(all);
    if secrets == SecretLookups::Forbidden {
        changed.retain(|part| !matches!(part, KeyPart::Secret(_)));
    }
    changed
}

struct Walk<'a> {
    backend: &'a StandaloneBackend,
    submission: &'a Submission,
    graph: &'a Graph,
    project: Arc<str>,
    kinds: Arc<ParameterKinds>,
    tasks: Vec<Arc<Task>>,
    cache: CacheForecaster,
    forecast: CacheForecast,
}

/// One instance of a section.
struct Frame {
    section: SectionNo,
    scope: Arc<Scope>,
    /// Its number in each enclosing composite, and the names that those give to their items.
    indices: Vec<u32>,
    maps: Arc<[MapNames]>,
    /// What its task returns, if that is a reducer.
    reduced: Option<Vec<Return>>,
}

/// The outputs of a node or a frame. The lowest bit of a rank says whether a map collects the value
/// in a list. None if they are unknown.
type Outputs = Option<ValueView>;

impl Walk<'_> {
    fn frame(&mut self, frame: &Frame) -> Outputs {
        let section = self.graph.section(frame.section);
        // For each node: the number of incoming edges taken, and the values that they carried.
        let mut incoming = vec![(0, Some(ValueView::default())); section.len() as usize];
        let is_first = |node: &NodeNo| section.is_head(*node) && section.incoming(*node) == 0;
        let mut ready: Vec<NodeNo> = section.nodes().filter(is_first).collect();
        let mut result = Some(ValueView::default());
        while let Some(node) = ready.pop() {
            let view = incoming[node.0 as usize].1.take();
            let outputs = self.node(frame, node, view.clone());
            let view = view.zip(outputs).map(|(view, outputs)| {
                outputs
                    .iter()
                    .fold(view, |view, OutputValue { key, value, source }| {
                        let rank =
                            section.rank(node) << 1 | Rank::from(*source == OutputSource::File);
                        view.with(key, rank, value.clone())
                    })
            });
            result = join(&result, &view);
            for (_, next) in section
                .edges(node)
                .iter()
                .filter(|(kind, _)| *kind != EdgeKind::OnFailure)
            {
                let (edges, joined) = &mut incoming[next.0 as usize];
                *edges += 1;
                *joined = join(joined, &view);
                if *edges == section.incoming(next) {
                    ready.push(next);
                }
            }
        }

        // A step that also follows a failure handler has not been reached.
        let is_waiting = |node: NodeNo| {
            let edges = incoming[node.0 as usize].0;
            0 < edges && edges < section.incoming(node) && !section.kind(node).is_terminal()
        };
        if section.nodes().any(is_waiting) {
            return None;
        }
        result
    }

    /// The outputs of a node that sees `view`.
    fn node(&mut self, frame: &Frame, node: NodeNo, view: Outputs) -> Option<Vec<OutputValue>> {
        let graph = self.graph;
        let condition = graph.condition(frame.section, node);
        // A finalizer is given the state of the run.
        let is_finalizer = condition.is_some_and(|condition| condition.finalizer.is_some());
        let view = if is_finalizer { None } else { view };
        let scope = view.map(|overlay| Scope {
            overlay,
            base: Some(frame.scope.clone()),
        });
        let outputs = match graph.section(frame.section).kind(node) {
            NodeKind::Stub | NodeKind::Success => Some(Vec::new()),
            NodeKind::Fail | NodeKind::Wait(_) => None,
            NodeKind::Task(task) => self.task(frame, node, task.0 as usize, scope),
            NodeKind::Composite(number) => self.composite(frame, graph.composite(number), scope?),
        };
        if condition.is_some() { None } else { outputs }
    }

    fn task(
        &mut self,
        frame: &Frame,
        node: NodeNo,
        task: usize,
        scope: Option<Scope>,
    ) -> Option<Vec<OutputValue>> {
        self.tasks[task].cache.as_ref()?;
        let mut task = self.tasks[task].clone();
        if let Some(returns) = &frame.reduced {
            Arc::make_mut(&mut task).returns.clone_from(returns);
        }

        let start = scope.and_then(|scope| self.trial(frame, node, &task, scope));
        let step = self
            .forecast
            .entry(self.graph.path(frame.section, node, &[]))
            .or_default();
        match start.map(|start| self.cache.predict(&start)) {
            Some(Ok(CachePrediction::Hit(mut outputs))) => {
                step.hits += 1;
                outputs.retain(|output| !OutputKind::of(&output.key).is_log_only());
                return Some(outputs);
            }
            Some(Ok(CachePrediction::Miss(reasons))) if reasons.is_empty() => {
                step.add_miss(vec![NO_EARLIER_RESULT.to_owned()]);
            }
            Some(Ok(CachePrediction::Miss(reasons))) => step.add_miss(reasons),
            Some(Ok(CachePrediction::Unknown(reason))) => step.add_unknown(Some(reason)),
            Some(Ok(CachePrediction::NeedsSecret)) => {
                step.add_unknown(Some(UNKNOWN_SECRET.to_owned()));
            }
            Some(Err(error)) => step.add_unknown(Some(single_line(&error))),
            None => step.add_unknown(None),
        }
        None
    }

    fn composite(
        &mut self,
        parent: &Frame,
        composite: &Composite,
        scope: Scope,
    ) -> Option<Vec<OutputValue>> {
        let scope = Arc::new(scope);
        let names = composite
            .items()
            .map_or_else(MapNames::default, |items| MapNames {
                lists: items.source_names().map(Arc::from).collect(),
                items: items.item_names().map(Arc::from).collect(),
            });
        let maps: Arc<[MapNames]> = parent.maps.iter().cloned().chain([names]).collect();

        // Every frame is followed, also after one whose result is unknown.
        let mut results = Vec::new();
        for (index, overlay) in (0..).zip(self.frame_values(composite, &scope)?) {
            results.push(self.frame(&Frame {
                section: composite.body(index),
                scope: Arc::new(Scope {
                    overlay,
                    base: Some(scope.clone()),
                }),
                indices: [&parent.indices[..], &[index]].concat(),
                maps: maps.clone(),
                reduced: None,
            }));
        }

        let results = results.into_iter().collect::<Option<Vec<_>>>()?;
        let mut outputs = self.merge(composite, &results);
        let Some(section) = composite.reducer() else {
            return Some(outputs);
        };

        let (inputs, returns) = self.reducer_inputs(&mut outputs);
        if !returns.is_empty() {
            let reduced = self.frame(&Frame {
                section,
                scope: Arc::new(Scope {
                    overlay: inputs,
                    base: Some(scope),
                }),
                indices: [&parent.indices[..], &[results.len() as u32]].concat(),
                maps: parent
                    .maps
                    .iter()
                    .cloned()
                    .chain([MapNames::default()])
                    .collect(),
                reduced: Some(returns),
            })?;
            for output in &mut outputs {
                if let Some((_, value)) = reduced.get(&output.key) {
                    output.value = value.clone();
                }
            }
        }
        Some(outputs)
    }

    /// What a reducer is given and returns. An empty list becomes null without it.
    fn reducer_inputs(&self, merged: &mut [OutputValue]) -> (ValueView, Vec<Return>) {
        let is_failures = |name: &str| {
            let mut allowances = self
                .graph
                .composites
                .iter()
                .filter_map(Composite::allowance);
            allowances.any(|allowance| allowance.failures_as == name)
        };

        let mut inputs = ValueView::default();
        for output in merged.iter_mut().filter(|output| !is_failures(&output.key)) {
            let is_list = output.source == OutputSource::File;
            if is_list && output.value.raw_json() == "[]" {
                output.value = Value::from_raw_json("null");
            }
            inputs = inputs.with(&output.key, Rank::from(is_list), output.value.clone());
        }

        let mut returns = Vec::new();
        inputs.for_each(&mut |name, rank, value| {
            let is_list = rank & 1 == 1 && value.raw_json().starts_with('[');
            if is_list {
                returns.push(Return::named(name));
            }
        });
        (inputs, returns)
    }

    /// The values with which each frame of a composite starts.
    fn frame_values(&self, composite: &Composite, scope: &Scope) -> Option<Vec<ValueView>> {
        match &composite.mode {
            CompositeMode::Map {
                items, index_as, ..
            } => {
                let list = self.items(items, scope)?;
                let values = |(index, item): (usize, &str)| {
                    let index = index.to_string();
                    let number = index_as.as_deref().map(|name| (name, index.as_str()));
                    items.bindings(item).chain(number).fold(
                        ValueView::default(),
                        |view, (name, json)| {
                            view.with(&name.into(), Rank::MAX, Value::from_raw_json(json))
                        },
                    )
                };
                Some(json_list::items(&list).enumerate().map(values).collect())
            }
            CompositeMode::Parallel { branches, .. } => {
                Some(vec![ValueView::default(); branches.len()])
            }
            CompositeMode::Nested { arguments, .. } => Some(vec![
                StepArgument::resolve_all(arguments, &|name| scope.get(name).cloned()).ok()?,
            ]),
            CompositeMode::Dynamic { .. }
            | CompositeMode::Conditional { .. }
            | CompositeMode::Loop { .. } => None,
        }
    }

    fn items(&self, items: &MapItems, scope: &Scope) -> Option<String> {
        let request = ItemsRequest::new(items, |name| scope.get(name).cloned())?;
        request.compute(&StoredItems(self.backend)).ok()
    }

    /// The outputs of a composite: a map builds lists, and otherwise the last frame wins.
    fn merge(&self, composite: &Composite, results: &[ValueView]) -> Vec<OutputValue> {
        let mut merged: BTreeMap<Arc<str>, (Vec<Value>, bool)> = BTreeMap::new();
        for (index, result) in (0..).zip(results) {
            result.for_each(&mut |name, rank, value| {
                let (values, is_list) = merged.entry(name.clone()).or_default();
                values.push(artifact::nest(name, value, &[index, rank]));
                *is_list |= rank & 1 == 1;
            });
        }

        if composite.is_map() {
            for name in self.declared_returns(composite) {
                merged.entry(name.into()).or_default().1 = true;
            }
            if let Some(allowance) = composite.allowance() {
                merged.insert(allowance.failures_as.as_str().into(), (Vec::new(), true));
            }
        }

        let output = |(key, (mut values, is_list)): (Arc<str>, (Vec<Value>, bool))| {
            let value = if is_list && composite.is_map() {
                let items: Vec<&str> = values.iter().map(Value::raw_json).collect();
                Value::from_raw_json(format!("[{}]", items.join(", ")))
            } else {
                values.pop()?
            };
            let source = if is_list {
                OutputSource::File
            } else {
                OutputSource::Variable
            };
            Some(OutputValue { key, value, source })
        };
        merged.into_iter().filter_map(output).collect()
    }

    /// The names in `returns` of all tasks inside a composite.
    fn declared_returns(&self, composite: &Composite) -> BTreeSet<&str> {
        let mut names = BTreeSet::new();
        let mut sections = composite.sections();
        while let Some(section) = sections.pop().map(|number| self.graph.section(number)) {
            for node in section.nodes() {
                match section.kind(node) {
                    NodeKind::Task(task) => {
                        names.extend(
                            self.graph
                                .task(task)
                                .returns
                                .iter()
                                .map(|returned| &*returned.name),
                        );
                    }
                    NodeKind::Composite(inner) => {
                        sections.extend(self.graph.composite(inner).sections())
                    }
                    _ => {}
                }
            }
        }
        names
    }

    /// None if the task cannot be bound, and would fail.
    fn trial(
        &self,
        frame: &Frame,
        node: NodeNo,
        task: &Arc<Task>,
        scope: Scope,
    ) -> Option<StartTrial> {
        let bound = task.bind(&|name| scope.get(name).cloned()).ok()?;
        let (scope, maps) = match bound.arguments {
            Some(overlay) => (
                Scope {
                    overlay,
                    base: scope.only_artifacts(),
                },
                Arc::default(),
            ),
            None => (scope, frame.maps.clone()),
        };

        let Submission {
            run, tag, context, ..
        } = self.submission;
        let name = TrialName {
            namespace: Namespace::DEFAULT,
            run: RunNo::default(),
            run_id: run.clone(),
            origin: Default::default(),
            tag: tag.as_str().into(),
            scheduled_time: None,
            path: self.graph.path(frame.section, node, &frame.indices).into(),
            node,
            attempt: 1,
            indices: frame.indices.as_slice().into(),
            maps,
            granted: LogIndex(0),
        };
        Some(StartTrial {
            fence: Fence(0),
            name,
            task: bound.task,
            scope,
            kinds: self.kinds.clone(),
            code_snapshot: context.code_snapshot,
            preceding_steps: None,
            project: self.project.clone(),
            in_place_snapshot: context.in_place_snapshot,
            reuse: Default::default(),
            has_namespaces: false,
        })
    }
}

fn join(a: &Outputs, b: &Outputs) -> Outputs {
    Some(a.as_ref()?.join(b.as_ref()?))
}
