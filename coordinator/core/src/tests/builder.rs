//! Builder for test graphs: steps by name, with `next`, `fails` and `needs`.

use dagmar_common::graph::{
    Backoff, Branch, Closing, Composite, CompositeMode, Condition, EdgeKind, ExecutionGuarantees,
    Function, Given, Graph, NodeKind, Placement, Resources, Return, SecretSource, SectionBuilder,
    Task, TaskCommand, VerifyError,
};
use dagmar_common::ids::{CompositeNo, NodeNo, SectionNo, TaskNo};
use dagmar_common::time::Span;

#[derive(Clone, Debug)]
pub struct Step {
    pub name: String,
    pub kind: Kind,
    pub next: Option<String>,
    pub fails: Option<String>,
    pub needs: Option<Vec<String>>,
    /// `off`, or an expression that the test world knows.
    pub when: Option<String>,
}

#[derive(Clone, Debug)]
pub enum Kind {
    Task {
        attempts: u32,
        backoff: Option<Backoff>,
        cpu_millis: u32,
        care: ExecutionGuarantees,
        mutex: Option<String>,
        placement: Placement,
        /// The name of a value that the task declares.
        returns: Option<String>,
    },
    Stub,
    Approval,
    Map {
        on: String,
        parallel: Option<u32>,
        body: Vec<Step>,
        is_hasty: bool,
        is_reduced: bool,
    },
    Composite {
        mode: Mode,
        branches: Vec<(String, Vec<Step>)>,
        is_hasty: bool,
    },
    Success,
    Fail,
}

/// The settings of a composite other than a map.
#[derive(Clone, Debug)]
pub enum Mode {
    Parallel,
    Nested {
        with: Vec<Given>,
    },
    /// A section that a step generates in this parameter.
    Written {
        parameter: String,
    },
    /// The last branch is the default if it has that name.
    Conditional {
        parameter: String,
    },
    Loop {
        most: u32,
        break_on: String,
    },
}

pub fn task(name: &str) -> Step {
    let care = ExecutionGuarantees::default();
    let (mutex, placement, returns) = (None, Placement::default(), None);
    let (attempts, backoff, cpu_millis) = (1, None, 1_000);
    step(name, Kind::Task { attempts, backoff, cpu_millis, care, mutex, placement, returns })
}

pub fn approval(name: &str) -> Step {
    Step { kind: Kind::Approval, ..stub(name) }
}

pub fn stub(name: &str) -> Step {
    step(name, Kind::Stub)
}

/// A map whose body sees each item as `x` and its index as `i`.
pub fn map(name: &str, on: &str, body: &[Step]) -> Step {
    let (on, parallel, body) = (on.to_owned(), None, body.to_vec());
    step(name, Kind::Map { on, parallel, body, is_hasty: false, is_reduced: false })
}

/// A composite with named branches; where the mode has none, their names do not matter.
pub fn composite(name: &str, mode: Mode, branches: &[(&str, &[Step])]) -> Step {
    let branches = branches.iter().map(|(name, steps)| ((*name).to_owned(), steps.to_vec()));
    step(name, Kind::Composite { mode, branches: branches.collect(), is_hasty: false })
}

fn step(name: &str, kind: Kind) -> Step {
    Step { name: name.into(), kind, next: None, fails: None, needs: None, when: None }
}

impl Step {
    pub fn next(mut self, name: &str) -> Self {
        self.next = Some(name.into());
        self
    }

    pub fn fails(mut self, name: &str) -> Self {
        self.fails = Some(name.into());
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

    pub fn closing(&self) -> Option<Closing> {
        match self.when.as_deref()? {
            "always()" => Some(Closing::Always),
            "failure()" => Some(Closing::Failure),
            _ => None,
        }
    }

    /// The step whose state the condition names.
    fn state(&self) -> Option<&str> {
        self.when.as_deref()?.split_once(" is ").map(|(step, _)| step)
    }

    pub fn attempts(mut self, count: u32) -> Self {
        if let Kind::Task { attempts, .. } = &mut self.kind {
            *attempts = count;
        }
        self
    }

    pub fn backoff(mut self, first: Span) -> Self {
        if let Kind::Task { backoff, .. } = &mut self.kind {
            *backoff = Some(Backoff { first, most: Span::from_secs(3_600) });
        }
        self
    }

    pub fn cpus(mut self, millis: u32) -> Self {
        if let Kind::Task { cpu_millis, .. } = &mut self.kind {
            *cpu_millis = millis;
        }
        self
    }

    /// Asks for a resource besides CPUs.
    pub fn asks(self, name: &str, amount: u64) -> Self {
        self.placed(|placement| placement.amounts.push((name.to_owned(), amount)))
    }

    pub fn requires(self, key: &str, value: &str) -> Self {
        self.placed(|placement| placement.requires.push((key.to_owned(), value.to_owned())))
    }

    pub fn priority(self, priority: i32) -> Self {
        self.placed(|placement| placement.priority = priority)
    }

    fn placed(mut self, change: impl FnOnce(&mut Placement)) -> Self {
        if let Kind::Task { placement, .. } = &mut self.kind {
            change(placement);
        }
        self
    }

    pub fn returns(mut self, name: &str) -> Self {
        if let Kind::Task { returns, .. } = &mut self.kind {
            *returns = Some(name.to_owned());
        }
        self
    }

    pub fn exclusive(mut self) -> Self {
        if let Kind::Task { care, .. } = &mut self.kind {
            care.exclusive = true;
        }
        self
    }

    pub fn mutex(mut self, name: &str) -> Self {
        if let Kind::Task { care, mutex, .. } = &mut self.kind {
            care.exclusive = true;
            *mutex = Some(name.to_owned());
        }
        self
    }

    /// Marks the step `idempotent: false`.
    pub fn once(mut self) -> Self {
        if let Kind::Task { care, .. } = &mut self.kind {
            care.once = true;
        }
        self
    }

    /// Marks the composite `fail_fast`.
    pub fn with_fail_fast(mut self) -> Self {
        if let Kind::Composite { is_hasty, .. } | Kind::Map { is_hasty, .. } = &mut self.kind {
            *is_hasty = true;
        }
        self
    }

    /// Gives the map a reducer: the task `NAME.all.reducer`.
    pub fn reduced(mut self) -> Self {
        if let Kind::Map { is_reduced, .. } = &mut self.kind {
            *is_reduced = true;
        }
        self
    }

    pub fn parallel(mut self, count: u32) -> Self {
        if let Kind::Map { parallel, .. } = &mut self.kind {
            *parallel = Some(count);
        }
        self
    }
}

pub fn graph(steps: &[Step]) -> Graph {
    try_graph(steps).expect("a test draws graphs that verify")
}

pub fn try_graph(steps: &[Step]) -> Result<Graph, VerifyError> {
    let mut graph = Graph { name: "test".into(), ..Graph::default() };
    graph.sections.push(Default::default());
    let root = section(&mut graph, SectionNo(0), steps);
    graph.sections[0] = root;
    let graph = graph.finish();
    graph.verify().map(|()| graph)
}

fn section(graph: &mut Graph, section: SectionNo, steps: &[Step]) -> dagmar_common::graph::Section {
    let mut steps = steps.to_vec();
    let reached = |steps: &[Step], name: &str| {
        steps.iter().any(|step| [&step.next, &step.fails].contains(&&Some(name.to_owned())))
    };
    for (name, kind) in [("success", Kind::Success), ("fail", Kind::Fail)] {
        if reached(&steps, name) {
            steps.push(step(name, kind));
        }
    }
    let mut builder = SectionBuilder::default();
    for step in &steps {
        let kind = node_kind(graph, step);
        let is_head =
            step.needs.is_some() || step.closing().is_some() || !reached(&steps, &step.name);
        builder.node(&step.name, kind, is_head);
    }
    let number = |name: &String| {
        let position = steps.iter().position(|step| step.name == *name);
        NodeNo(position.unwrap_or_else(|| panic!("no step {name}")) as u32)
    };
    for step in &steps {
        let here = number(&step.name);
        if let Some(next) = &step.next {
            builder.edge(here, EdgeKind::Next, number(next));
        }
        if let Some(handler) = &step.fails {
            builder.edge(here, EdgeKind::OnFailure, number(handler));
        }
        let waits = if step.closing().is_some() { EdgeKind::State } else { EdgeKind::Needs };
        for source in step.needs.iter().flatten() {
            builder.edge(number(source), waits, here);
        }
        let state = step.state().map(|name| number(&name.to_owned()));
        if let Some(state) = state {
            builder.edge(state, EdgeKind::State, here);
        }
        if let Some(when) = &step.when {
            graph.conditions.push(Condition {
                section,
                node: here,
                when: Some(when.clone()).filter(|when| when != "off"),
                states: state.into_iter().collect(),
                closing: step.closing(),
                ends_section: step.closing().is_some() && step.needs.is_none(),
            });
        }
    }
    builder.finish()
}

fn node_kind(graph: &mut Graph, step: &Step) -> NodeKind {
    match &step.kind {
        Kind::Approval => {
            graph.approvals.push("sure?".to_owned());
            NodeKind::Approval(dagmar_common::ids::ApprovalNo(graph.approvals.len() as u32 - 1))
        }
        Kind::Stub => NodeKind::Stub,
        Kind::Success => NodeKind::Success,
        Kind::Fail => NodeKind::Fail,
        Kind::Task { attempts, backoff, cpu_millis, care, mutex, placement, returns } => {
            let task = Task {
                function: Function::Process(TaskCommand::Words(vec![step.name.clone()])),
                max_attempts: *attempts,
                backoff: *backoff,
                time_limit: None,
                resources: Resources { cpu_millis: *cpu_millis },
                care: *care,
                mutex: mutex.clone(),
                placement: placement.clone(),
                returns: returns.iter().map(|name| Return::json(name)).collect(),
                ..Task::default()
            };
            graph.tasks.push(task);
            NodeKind::Task(TaskNo(graph.tasks.len() as u32 - 1))
        }
        Kind::Map { on, parallel, body, is_hasty, is_reduced } => {
            let body = add_section(graph, body);
            let reducer = is_reduced.then(|| add_section(graph, &[task("reducer")]));
            let mode = CompositeMode::Map {
                body,
                iterate_on: on.clone(),
                iterate_as: "x".into(),
                index_as: Some("i".into()),
                max_parallel: *parallel,
                reducer,
            };
            add_composite(graph, mode, *is_hasty)
        }
        Kind::Composite { mode, branches, is_hasty } => {
            let has_default = branches.last().is_some_and(|(name, _)| name == "default");
            let branches = branches.iter().map(|(name, steps)| Branch {
                name: name.clone(),
                body: add_section(graph, steps),
            });
            let branches: Vec<Branch> = branches.collect();
            let body = branches.first().map_or(SectionNo(0), |branch| branch.body);
            let mode = match mode.clone() {
                Mode::Parallel => CompositeMode::Parallel { branches, max_parallel: None },
                Mode::Nested { with } => CompositeMode::Nested { body, with },
                Mode::Written { parameter } => CompositeMode::Written {
                    parameter,
                    with: Vec::new(),
                    data_folder: None,
                    executor: None,
                    secrets: SecretSource::default(),
                    sections: Vec::new(),
                },
                Mode::Conditional { parameter } => {
                    CompositeMode::Conditional { parameter, branches, has_default }
                }
                Mode::Loop { most, break_on } => CompositeMode::Loop {
                    body,
                    max_iterations: most,
                    break_on: Some(break_on),
                    index_as: Some("i".into()),
                },
            };
            add_composite(graph, mode, *is_hasty)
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
