//! Builder for test graphs: steps by name, with `next`, `on_failure` and `needs`.

use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{
    Backoff, Branch, Composite, CompositeMode, Condition, Dimension, DimensionValues, EdgeKind,
    ExecutionGuarantees, FailureAllowance, FinalizerKind, Function, Graph, ItemSource, MapItems,
    NodeKind, Placement, ProcessReuse, PythonFunction, Resources, Return, SectionBuilder,
    StepArgument, Task, TaskCommand, VerifyError, Wait,
};
use dagmar_types::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use dagmar_types::time::Span;
use dagmar_types::value::Value;

#[derive(Clone, Debug)]
pub struct Step {
    pub(crate) name: String,
    pub(crate) kind: StepKind,
    pub(crate) next: Option<String>,
    pub(crate) on_failure: Option<String>,
    pub(crate) needs: Option<Vec<String>>,
    /// `off`, or an expression that the test harness knows.
    pub(crate) when: Option<String>,
}

#[derive(Clone, Debug)]
pub enum StepKind {
    Task {
        attempts: u32,
        backoff: Option<Backoff>,
        cpu_millis: u32,
        guarantees: ExecutionGuarantees,
        mutex: Option<String>,
        pool: Option<String>,
        placement: Placement,
        /// The name of a value that the task declares.
        returns: Option<String>,
        arguments: Option<Vec<StepArgument>>,
    },
    Stub,
    Wait(Wait),
    Map {
        items: MapItems,
        allowance: Option<FailureAllowance>,
        max_parallel: Option<u32>,
        body: Vec<Step>,
        fail_fast: bool,
        is_reduced: bool,
    },
    Composite {
        mode: Mode,
        branches: Vec<(String, Vec<Step>)>,
        fail_fast: bool,
    },
    Success,
    Fail,
}

/// The settings of a composite other than a map.
#[derive(Clone, Debug)]
pub enum Mode {
    Parallel,
    Nested {
        with: Vec<StepArgument>,
    },
    /// A section that a step generates in this parameter.
    Dynamic {
        parameter: String,
    },
    /// The last branch is the default if it has that name.
    Conditional {
        parameter: String,
    },
    Loop {
        max_iterations: u32,
        break_on: String,
    },
}

pub fn task(name: &str) -> Step {
    let guarantees = ExecutionGuarantees::default();
    let mutex = None;
    let placement = Placement::default();
    let returns = None;
    let attempts = 1;
    let backoff = None;
    let cpu_millis = 1_000;
    step(
        name,
        StepKind::Task {
            attempts,
            backoff,
            cpu_millis,
            guarantees,
            mutex,
            pool: None,
            placement,
            returns,
            arguments: None,
        },
    )
}

pub fn approval(name: &str) -> Step {
    wait(
        name,
        Wait::Approval {
            message: "sure?".to_owned(),
            show: Vec::new(),
            timeout: None,
            approvers: Default::default(),
        },
    )
}

pub fn wait(name: &str, wait: Wait) -> Step {
    step(name, StepKind::Wait(wait))
}

pub fn stub(name: &str) -> Step {
    step(name, StepKind::Stub)
}

/// A map whose body sees each item as `x` and its index as `i`.
pub fn map(name: &str, on: &str, body: &[Step]) -> Step {
    let parallel = None;
    let body = body.to_vec();
    step(
        name,
        StepKind::Map {
            items: MapItems::of(on, "x"),
            allowance: None,
            max_parallel: parallel,
            body,
            fail_fast: false,
            is_reduced: false,
        },
    )
}

/// A composite with named branches; where the mode has none, their names do not matter.
pub fn composite(name: &str, mode: Mode, branches: &[(&str, &[Step])]) -> Step {
    let branches = branches
        .iter()
        .map(|(name, steps)| ((*name).to_owned(), steps.to_vec()));
    step(
        name,
        StepKind::Composite {
            mode,
            branches: branches.collect(),
            fail_fast: false,
        },
    )
}

fn step(name: &str, kind: StepKind) -> Step {
    Step {
        name: name.into(),
        kind,
        next: None,
        on_failure: None,
        needs: None,
        when: None,
    }
}

impl Step {
    pub fn next(mut self, name: &str) -> Self {
        self.next = Some(name.into());
        self
    }

    pub fn on_failure(mut self, name: &str) -> Self {
        self.on_failure = Some(name.into());
        self
    }

    pub fn needs(mut self, names: &[&str]) -> Self {
        self.needs = Some(names.iter().map(|name| name.to_string()).collect());
        self
    }

    pub fn when(mut self, condition: &str) -> Self {
        self.when = Some(condition.into());
        self
    }

    pub fn finalizer(&self) -> Option<FinalizerKind> {
        match self.when.as_deref()? {
            "always()" => Some(FinalizerKind::Always),
            "failure()" => Some(FinalizerKind::OnFailure),
            _ => None,
        }
    }

    /// The step whose state the condition names.
    pub fn referenced_step(&self) -> Option<&str> {
        self.when
            .as_deref()?
            .split_once(" is ")
            .map(|(step, _)| step)
    }

    pub fn attempts(mut self, count: u32) -> Self {
        if let StepKind::Task { attempts, .. } = &mut self.kind {
            *attempts = count;
        }
        self
    }

    pub fn backoff(mut self, first: Span) -> Self {
        if let StepKind::Task { backoff, .. } = &mut self.kind {
            *backoff = Some(Backoff {
                initial: first,
                max: Span::from_secs(3_600),
            });
        }
        self
    }

    pub fn cpus(mut self, millis: u32) -> Self {
        if let StepKind::Task { cpu_millis, .. } = &mut self.kind {
            *cpu_millis = millis;
        }
        self
    }

    /// Asks for a resource besides CPUs.
    pub fn resource(self, name: &str, amount: u64) -> Self {
        self.with_placement(|placement| placement.amounts.push((name.to_owned(), amount)))
    }

    pub fn requires(self, key: &str, value: &str) -> Self {
        self.with_placement(|placement| placement.requires.push((key.to_owned(), value.to_owned())))
    }

    pub fn nodes(self, count: u32) -> Self {
        self.with_placement(|placement| placement.nodes = Some(count))
    }

    pub fn priority(self, priority: i32) -> Self {
        self.with_placement(|placement| placement.priority = priority)
    }

    fn with_placement(mut self, change: impl FnOnce(&mut Placement)) -> Self {
        if let StepKind::Task { placement, .. } = &mut self.kind {
            change(placement);
        }
        self
    }

    pub fn returns(mut self, name: &str) -> Self {
        if let StepKind::Task { returns, .. } = &mut self.kind {
            *returns = Some(name.to_owned());
        }
        self
    }

    /// Sets `with`. The names must be sorted, and `$name` refers to a parameter.
    pub fn with(mut self, entries: &[(&str, &str)]) -> Self {
        let argument = |&(name, text): &(&str, &str)| match text.strip_prefix('$') {
            Some(from) => StepArgument::Parameter {
                name: name.into(),
                from: from.into(),
            },
            None => StepArgument::Value {
                name: name.into(),
                value: Value::infer(text),
            },
        };

        if let StepKind::Task { arguments, .. } = &mut self.kind {
            *arguments = Some(entries.iter().map(argument).collect());
        }
        self
    }

    pub fn exclusive(mut self) -> Self {
        if let StepKind::Task { guarantees, .. } = &mut self.kind {
            guarantees.exclusive = true;
        }
        self
    }

    pub fn pool(mut self, name: &str) -> Self {
        if let StepKind::Task { pool, .. } = &mut self.kind {
            *pool = Some(name.to_owned());
        }
        self
    }

    pub fn mutex(mut self, name: &str) -> Self {
        if let StepKind::Task {
            guarantees, mutex, ..
        } = &mut self.kind
        {
            guarantees.exclusive = true;
            *mutex = Some(name.to_owned());
        }
        self
    }

    /// Marks the step `idempotent: false`.
    pub fn non_idempotent(mut self) -> Self {
        if let StepKind::Task { guarantees, .. } = &mut self.kind {
            guarantees.at_most_once = true;
        }
        self
    }

    /// Marks the composite `fail_fast`.
    pub fn with_fail_fast(mut self) -> Self {
        if let StepKind::Composite { fail_fast, .. } | StepKind::Map { fail_fast, .. } =
            &mut self.kind
        {
            *fail_fast = true;
        }
        self
    }

    /// Gives the map a reducer: the task `NAME.all.reducer`.
    pub fn with_reducer(mut self) -> Self {
        if let StepKind::Map { is_reduced, .. } = &mut self.kind {
            *is_reduced = true;
        }
        self
    }

    /// Makes the map a matrix of its list, as `a`, and of `[5, 6]`, as `b`.
    pub fn with_matrix(mut self) -> Self {
        if let StepKind::Map { items, .. } = &mut self.kind
            && let ItemSource::Parameter(list) = items.source.clone()
        {
            items.source = ItemSource::Matrix(vec![
                Dimension {
                    key: "a".into(),
                    values: DimensionValues::Parameter(list),
                },
                Dimension {
                    key: "b".into(),
                    values: DimensionValues::List(Value::infer("[5, 6]")),
                },
            ]);
        }
        self
    }

    pub fn batch(mut self, size: u32) -> Self {
        if let StepKind::Map { items, .. } = &mut self.kind {
            items.batch = Some(size);
        }
        self
    }

    /// The failed items of the map become the parameter `failed`. None allows all.
    pub fn allow_failures(mut self, max: Option<u32>) -> Self {
        if let StepKind::Map { allowance, .. } = &mut self.kind {
            *allowance = Some(FailureAllowance {
                max,
                failures_as: "failed".into(),
            });
        }
        self
    }

    pub fn max_parallel(mut self, count: u32) -> Self {
        if let StepKind::Map {
            max_parallel: parallel,
            ..
        } = &mut self.kind
        {
            *parallel = Some(count);
        }
        self
    }
}

pub fn graph(steps: &[Step]) -> Graph {
    try_graph(steps).expect("the test graph is valid")
}

pub fn try_graph(steps: &[Step]) -> Result<Graph, VerifyError> {
    let mut graph = Graph {
        name: "test".into(),
        ..Graph::default()
    };
    graph.sections.push(Default::default());
    let root = section(&mut graph, SectionNo(0), steps);
    graph.sections[0] = root;
    let graph = graph.finish();
    graph.verify().map(|()| graph)
}

fn section(graph: &mut Graph, section: SectionNo, steps: &[Step]) -> dagmar_types::graph::Section {
    let targets: SortedSet<&str> = steps
        .iter()
        .flat_map(|step| [step.next.as_deref(), step.on_failure.as_deref()])
        .flatten()
        .collect();

    let mut steps = steps.to_vec();
    for (name, kind) in [("success", StepKind::Success), ("fail", StepKind::Fail)] {
        if targets.contains(name) {
            steps.push(step(name, kind));
        }
    }

    let mut builder = SectionBuilder::default();
    let mut numbers = SortedMap::new();
    for (number, step) in (0..).zip(&steps) {
        numbers.entry(step.name.clone()).or_insert(NodeNo(number));
        let kind = node_kind(graph, step);
        let is_head =
            step.needs.is_some() || step.finalizer().is_some() || !targets.contains(&*step.name);
        builder.node(&step.name, kind, is_head);
    }

    let number = |name: &String| {
        *numbers
            .get(name)
            .unwrap_or_else(|| panic!("no step {name}"))
    };
    for step in &steps {
        let node = number(&step.name);
        if let Some(next) = &step.next {
            builder.edge(node, EdgeKind::Next, number(next));
        }
        if let Some(handler) = &step.on_failure {
            builder.edge(node, EdgeKind::OnFailure, number(handler));
        }

        let edge_kind = if step.finalizer().is_some() {
            EdgeKind::State
        } else {
            EdgeKind::Needs
        };

        for source in step.needs.iter().flatten() {
            builder.edge(number(source), edge_kind, node);
        }
        let state = step.referenced_step().map(|name| number(&name.to_owned()));
        if let Some(state) = state {
            builder.edge(state, EdgeKind::State, node);
        }

        if let Some(when) = &step.when {
            graph.conditions.push(Condition {
                section,
                node,
                when: Some(when.clone()).filter(|when| when != "off"),
                referenced_steps: state.into_iter().collect(),
                finalizer: step.finalizer(),
                ends_section: step.finalizer().is_some() && step.needs.is_none(),
            });
        }
    }
    builder.finish()
}

fn node_kind(graph: &mut Graph, step: &Step) -> NodeKind {
    match &step.kind {
        StepKind::Wait(wait) => {
            graph.waits.push(wait.clone());
            NodeKind::Wait(dagmar_types::ids::WaitNo(graph.waits.len() as u32 - 1))
        }
        StepKind::Stub => NodeKind::Stub,
        StepKind::Success => NodeKind::Success,
        StepKind::Fail => NodeKind::Fail,
        StepKind::Task {
            attempts,
            backoff,
            cpu_millis,
            guarantees,
            mutex,
            pool,
            placement,
            returns,
            arguments,
        } => {
            let task = Task {
                function: Function::Process(TaskCommand::Argv(vec![step.name.clone()])),
                arguments: arguments.clone(),
                max_attempts: *attempts,
                backoff: *backoff,
                time_limit: None,
                resources: Resources {
                    cpu_millis: *cpu_millis,
                },
                guarantees: *guarantees,
                mutex: mutex.clone(),
                pool: pool.clone(),
                placement: placement.clone(),
                returns: returns.iter().map(|name| Return::named(name)).collect(),
                ..Task::default()
            };
            graph.tasks.push(task);
            NodeKind::Task(TaskNo(graph.tasks.len() as u32 - 1))
        }
        StepKind::Map {
            items,
            allowance,
            max_parallel: parallel,
            body,
            fail_fast,
            is_reduced,
        } => {
            let body = add_section(graph, body);
            let reducer = is_reduced.then(|| add_section(graph, &[task("reducer")]));
            let mode = CompositeMode::Map {
                body,
                items: items.clone(),
                allowance: allowance.clone(),
                index_as: (!items.stream).then(|| "i".into()),
                max_parallel: *parallel,
                reducer,
            };
            add_composite(graph, mode, *fail_fast)
        }
        StepKind::Composite {
            mode,
            branches,
            fail_fast,
        } => {
            let has_default = branches.last().is_some_and(|(name, _)| name == "default");
            let branches = branches.iter().map(|(name, steps)| Branch {
                name: name.clone(),
                body: add_section(graph, steps),
            });
            let branches: Vec<Branch> = branches.collect();
            let body = branches.first().map_or(SectionNo(0), |branch| branch.body);
            let mode = match mode.clone() {
                Mode::Parallel => CompositeMode::Parallel {
                    branches,
                    max_parallel: None,
                },
                Mode::Nested { with } => CompositeMode::Nested {
                    body,
                    arguments: with,
                },
                Mode::Dynamic { parameter } => CompositeMode::Dynamic {
                    parameter,
                    arguments: Vec::new(),
                    defaults: Default::default(),
                    has_calls: false,
                    sections: Vec::new(),
                },
                Mode::Conditional { parameter } => CompositeMode::Conditional {
                    parameter,
                    branches,
                    has_default,
                },
                Mode::Loop {
                    max_iterations,
                    break_on,
                } => CompositeMode::Loop {
                    body,
                    max_iterations,
                    break_on: Some(break_on),
                    index_as: Some("i".into()),
                },
            };
            add_composite(graph, mode, *fail_fast)
        }
    }
}

fn add_section(graph: &mut Graph, steps: &[Step]) -> SectionNo {
    let number = SectionNo(graph.sections.len() as u32);
    graph.sections.push(Default::default());
    let rows = section(graph, number, steps);
    graph.sections[number.0 as usize] = rows;
    number
}

fn add_composite(graph: &mut Graph, mode: CompositeMode, fail_fast: bool) -> NodeKind {
    graph.composites.push(Composite { mode, fail_fast });
    NodeKind::Composite(CompositeNo(graph.composites.len() as u32 - 1))
}

/// Makes each task whose name starts with `f` a call of the resident function `m:f`.
pub fn with_residents(mut graph: Graph) -> Graph {
    for task in &mut graph.tasks {
        if let Function::Process(command) = &mut task.function
            && matches!(command, TaskCommand::Argv(argv) if argv[0].starts_with('f'))
        {
            let function = PythonFunction {
                path: "m:f".into(),
                ..PythonFunction::default()
            };
            *command = TaskCommand::Python(PythonFunction {
                reuse: ProcessReuse::Always,
                ..function
            });
        }
    }
    graph
}
