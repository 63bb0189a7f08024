//! The runs of a load test, and how a simulated worker recognises their steps.
//!
//! Every step is the command `sleep SECONDS`, so real workers can run the same load. An ordinary run
//! consists of parallel chains of steps. Urgent, oversized and exclusive steps have one run each.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::Duration;

use dagmar_proto::v1;
use dagmar_types::graph::{
    EdgeKind, Function, Graph, MEMORY, NodeKind, Resources, SectionBuilder, Task, TaskCommand,
    encode,
};
use dagmar_types::ids::{Digest, TaskNo};
use dagmar_types::lease::StartTrial;
use dagmar_types::time::Span;

use super::arguments::LoadSettings;
use super::scope::TestScope;

pub const URGENT_RUN: &str = "urgent";
const PROGRAM: &str = "sleep";
/// Runs have different lengths, so that those that start together do not end together.
const CHAIN_STEPS_MAX: usize = 7;
/// Higher than the priority of any ordinary run.
const HIGH_PRIORITY: i32 = 100;
/// Ordinary steps request between half of this and all of it, so CPUs always run out first.
const MEMORY_PER_CPU: u64 = 1 << 30;
const OVERSIZED_MEMORY: u64 = 1 << 50;
/// Each worker has one of this resource, so that exclusive steps go to different workers.
const LICENCE: &str = "licence";
const EXCLUSIVE_STEP_TIME: Span = Span::from_secs(365 * 24 * 3_600);

pub struct Workload<'a> {
    pub settings: &'a LoadSettings,
    pub scope: &'a TestScope,
}

impl Workload<'_> {
    pub fn ordinary_run(&self, number: usize) -> v1::SubmitRunRequest {
        let shapes = u64::from(self.settings.shapes);
        let shape = number as u64 % shapes;
        let memory = MEMORY_PER_CPU - MEMORY_PER_CPU / 2 / shapes * shape;
        let mut task = self.task(self.settings.step_time);
        task.placement.amounts = vec![(MEMORY.to_owned(), memory)];
        task.placement.priority = (fraction(number) * f64::from(self.settings.priorities)) as i32;

        let section = chains(self.settings.width, 1 + number % CHAIN_STEPS_MAX);
        self.submission(&format!("run-{number}"), vec![task], section)
    }

    pub fn urgent_run(&self) -> v1::SubmitRunRequest {
        let mut task = self.task(self.settings.step_time);
        task.resources.cpu_millis = self.settings.cpus * 1_000;
        task.placement.priority = HIGH_PRIORITY;
        self.submission(URGENT_RUN, vec![task], chains(self.settings.urgent, 1))
    }

    pub fn exclusive_run(&self) -> v1::SubmitRunRequest {
        let mut task = self.task(EXCLUSIVE_STEP_TIME);
        task.guarantees.exclusive = true;
        task.placement.amounts = vec![(LICENCE.to_owned(), 1)];
        self.submission("exclusive", vec![task], chains(self.settings.exclusive, 1))
    }

    pub fn oversized_run(&self) -> v1::SubmitRunRequest {
        let mut tasks = Vec::new();
        let mut section = SectionBuilder::default();
        for number in 0..self.settings.oversized {
            let memory = OVERSIZED_MEMORY + u64::from(number) * MEMORY_PER_CPU;
            let mut task = self.task(self.settings.step_time);
            task.placement.amounts = vec![(MEMORY.to_owned(), memory)];
            task.placement.priority = HIGH_PRIORITY;
            tasks.push(task);
            section.node(
                &format!("step-{number}"),
                NodeKind::Task(TaskNo(number)),
                true,
            );
        }
        self.submission("oversized", tasks, section)
    }

    fn task(&self, time: Span) -> Task {
        let seconds = time.as_std().as_secs_f64().to_string();
        let mut task = Task {
            function: Function::Process(TaskCommand::Argv(vec![PROGRAM.to_owned(), seconds])),
            max_attempts: 1,
            resources: Resources { cpu_millis: 1_000 },
            ..Task::default()
        };
        // The label keeps the steps away from any real workers that the cluster has.
        if !self.settings.real_workers {
            task.placement.requires = vec![self.scope.label()];
        }
        task
    }

    fn submission(
        &self,
        run_id: &str,
        tasks: Vec<Task>,
        section: SectionBuilder,
    ) -> v1::SubmitRunRequest {
        let graph = Graph {
            name: "load-test".to_owned(),
            tasks,
            sections: vec![section.finish()],
            ..Graph::default()
        };
        v1::SubmitRunRequest {
            request_id: request_id(&format!("{} {run_id}", self.scope.name)),
            run_id: run_id.to_owned(),
            tag: self.scope.name.clone(),
            graph: encode(&graph.finish()).into(),
            ..Default::default()
        }
    }
}

fn chains(count: u32, length: usize) -> SectionBuilder {
    let mut section = SectionBuilder::default();
    for chain in 0..count {
        let mut previous = None;
        for position in 0..length {
            let name = format!("step-{chain}-{position}");
            let node = section.node(&name, NodeKind::Task(TaskNo(0)), previous.is_none());
            if let Some(previous) = previous {
                section.edge(previous, EdgeKind::Next, node);
            }
            previous = Some(node);
        }
    }
    section
}

/// What a simulated worker offers besides its CPUs, sorted by name.
pub fn worker_resources(cpus: u32) -> Vec<(String, u64)> {
    vec![
        (LICENCE.to_owned(), 1),
        (MEMORY.to_owned(), u64::from(cpus) * MEMORY_PER_CPU),
    ]
}

/// How long a step of this load test sleeps. None for any other step, whose result must never be
/// faked: an admin can submit a real run to the test's namespaces.
pub fn sleep_time(scope: &TestScope, start: &StartTrial) -> Option<Duration> {
    if *start.name.tag != *scope.name {
        return None;
    }
    let Function::Process(TaskCommand::Argv(arguments)) = &start.task.function else {
        return None;
    };
    match &arguments[..] {
        [program, seconds] if program == PROGRAM => {
            Duration::try_from_secs_f64(seconds.parse().ok()?).ok()
        }
        _ => None,
    }
}

/// The idempotency key of the request that `description` identifies within its namespace.
pub fn request_id(description: &str) -> Vec<u8> {
    Digest::of(description.as_bytes()).0[..16].to_vec()
}

/// A pseudo-random number that is at least 0 and less than 1.
pub fn fraction(seed: impl Hash) -> f64 {
    let mut hasher = DefaultHasher::new();
    seed.hash(&mut hasher);
    f64::from(hasher.finish() as u32) / (f64::from(u32::MAX) + 1.0)
}
