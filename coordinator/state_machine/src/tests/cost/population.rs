//! Fills a simulated cluster with the workers, runs and pipelines that a case must not scan.

use dagmar_automation::deployment::{Activation, NewVersion, PipelineChange, PipelineVersion};
use dagmar_scheduler::command::{HistoryLookup, SubmitRun};
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_state_types::reply::Reply;
use dagmar_types::context::{RunContext, RunDeployment, TriggerKind};
use dagmar_types::graph::{self, MEMORY, PipelineSettings, ScheduleTrigger};
use dagmar_types::ids::{Fence, RunId, RunNo, WorkerId};
use dagmar_types::lease::{FromWorker, Hello, TrialStatus};
use dagmar_types::member::{MemberId, MemberName, TokenId};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::role::Role;
use dagmar_types::time::Span;
use dagmar_types::value::Value;

use super::cluster::Cluster;
use crate::command::Command;
use crate::members::{KeyId, MemberChange};
use crate::tests::authorization::{invitation, member_command};
use crate::tests::builder::{Step, approval, graph, map, task};
use crate::tests::harness::{nth_incarnation, outcome};
use crate::tests::quotas::{context_in, named};

/// The id of the fleet of all workers, and of its join token.
const FLEET: u64 = u64::MAX;
/// The label through which each step chooses its workers.
const GROUP: &str = "group";
/// The group of the workers that run the steps of the population, and the name of their pipeline.
pub const BUSY: &str = "busy";
pub const IDLE: &str = "idle";
pub const MAP_RUN: &str = "map";

/// Something of which a cluster can have many.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Dimension {
    RemovedWorkers,
    IdleWorkers,
    /// Each has a worker of its own. They are all of one run, which has as many queued steps.
    RunningSteps,
    /// Each has a queued step. They are all of one deployed pipeline.
    OpenRuns,
    /// Different requests for resources, which fit no worker.
    Shapes,
    /// Each has a pipeline, and a run that waits for an approval.
    Namespaces,
    Pipelines,
    /// Items of the map `each` in the run [`MAP_RUN`]. Each waits for its approval `a`.
    OpenItems,
}

impl Dimension {
    pub const ALL: &[Dimension] = &[
        Dimension::RemovedWorkers,
        Dimension::IdleWorkers,
        Dimension::RunningSteps,
        Dimension::OpenRuns,
        Dimension::Shapes,
        Dimension::Namespaces,
        Dimension::Pipelines,
        Dimension::OpenItems,
    ];
}

/// A worker that belongs to one case, and the run whose first step it has been granted.
pub struct BusyWorker {
    pub(crate) id: WorkerId,
    pub(crate) fence: Fence,
    pub(crate) run: SubmittedRun,
}

pub struct SubmittedRun {
    pub(crate) id: RunId,
    pub(crate) number: RunNo,
}

impl Cluster {
    pub fn populated(size: impl Fn(Dimension) -> u32) -> Self {
        let mut cluster = Cluster::empty();
        let mut fleet = invitation(FLEET, "fleet", Role::Worker, NamespaceSet::All);
        fleet.max_uses = Some(u32::MAX);
        cluster.apply(member_command(MemberChange::Invite(fleet)));

        for dimension in Dimension::ALL {
            let count = size(*dimension);
            match dimension {
                Dimension::RemovedWorkers => cluster.add_removed_workers(count),
                Dimension::IdleWorkers => _ = cluster.add_workers(IDLE, count),
                Dimension::RunningSteps => cluster.add_running_steps(count),
                Dimension::OpenRuns => cluster.add_open_runs(count),
                Dimension::Shapes => cluster.add_shapes(count),
                Dimension::Namespaces => cluster.add_namespaces(count),
                Dimension::Pipelines => cluster.add_pipelines(count),
                Dimension::OpenItems => cluster.add_open_items(count),
            }
        }
        // The first outcome fills a table of fixed size up to its fence.
        let worker = cluster.add_busy_worker();
        cluster.end_step(worker.id, TrialStatus::Succeeded);
        // Some work for a change is done in the entry after it.
        cluster.apply(Command::Continue);
        cluster
    }

    pub fn add_workers(&mut self, group: &str, count: u32) -> Vec<WorkerId> {
        let mut workers = Vec::new();
        let mut redemptions = Vec::new();
        let mut inputs = Vec::new();
        for _ in 0..count {
            let worker = WorkerId(self.new_number().into());
            redemptions.push(member_command(MemberChange::Redeem {
                token: TokenId(FLEET),
                key: KeyId(worker.0),
            }));
            inputs.extend(self.connect(hello(worker, group)));
            workers.push(worker);
        }
        self.apply_all(redemptions);
        self.deliver(inputs);
        workers
    }

    fn add_removed_workers(&mut self, count: u32) {
        let mut removals = Vec::new();
        let mut inputs = Vec::new();
        for worker in self.add_workers(BUSY, count) {
            removals.push(Command::RemoveWorker { worker });
            inputs.push(self.disconnect(worker));
        }
        self.apply_all(removals);
        self.deliver(inputs);
    }

    fn add_running_steps(&mut self, count: u32) {
        let workers = self.add_workers(BUSY, count);
        let steps = (0..2 * count).map(|number| task_in(BUSY, &format!("s{number}")));
        self.submit(&Vec::from_iter(steps));

        let mut inputs = Vec::new();
        for worker in workers {
            let fence = self.first_lease(worker);
            inputs.push(self.connection(worker).started(fence));
        }
        self.deliver(inputs);
    }

    fn add_open_runs(&mut self, count: u32) {
        let mut commands = vec![self.deployment(Namespace::DEFAULT, BUSY)];
        for _ in 0..count {
            commands.push(self.run_of_busy_pipeline());
        }
        self.apply_all(commands);
    }

    fn add_shapes(&mut self, count: u32) {
        let steps =
            (0..count).map(|number| task(&format!("s{number}")).needs(&[]).cpus(64_000 + number));
        self.submit(&Vec::from_iter(steps));
    }

    fn add_namespaces(&mut self, count: u32) {
        let mut commands = Vec::new();
        for number in 0..count {
            let name = format!("team-{number}");
            commands.push(Command::Namespace {
                namespace: named(&name),
                change: NamespaceChange::Create(Vec::new()),
            });
            commands.push(self.deployment(named(&name), "yearly"));
            commands.push(Command::Submit(SubmitRun {
                context: context_in(&name),
                ..self.submission(&[approval("a")])
            }));
        }
        self.apply_all(commands);
    }

    fn add_pipelines(&mut self, count: u32) {
        let commands = (0..count)
            .map(|number| self.deployment(Namespace::DEFAULT, &format!("yearly-{number}")))
            .collect();
        self.apply_all(commands);
    }

    fn add_open_items(&mut self, count: u32) {
        let items = format!("[{}]", vec!["0"; count as usize].join(","));
        let parameters = [("xs".into(), Value::from_raw_json(items.as_str()))];
        let submission = SubmitRun {
            run: RunId::new(MAP_RUN),
            parameters: Payload::Inline(encode_parameters(&parameters)),
            ..self.submission(&[map("each", "xs", &[approval("a")]).max_parallel(count)])
        };
        self.apply(Command::Submit(submission));
    }

    /// Adds a worker, and a run with the independent steps `a` and `b` that only it can run.
    pub fn add_busy_worker(&mut self) -> BusyWorker {
        let group = self.new_number().to_string();
        let id = self.add_workers(&group, 1)[0];
        let run = self.submit(&[task_in(&group, "a"), task_in(&group, "b")]);
        let fence = self.first_lease(id);
        BusyWorker { id, fence, run }
    }

    pub fn end_step(&mut self, worker: WorkerId, status: TrialStatus) {
        let outcome = outcome(self.first_lease(worker), status, &[]);
        self.send(worker, FromWorker::Outcomes(vec![outcome]));
    }

    pub fn submission(&mut self, steps: &[Step]) -> SubmitRun {
        let request = self.new_request();
        SubmitRun {
            request,
            run: RunId::new(&format!("run-{:06}", request.0)),
            is_generated_id: false,
            tag: String::new(),
            graph: Payload::Inline(graph::encode(&graph(steps))),
            parameters: Payload::Inline(encode_parameters(&[])),
            context: Vec::new(),
            history: HistoryLookup::default(),
        }
    }

    pub fn submit(&mut self, steps: &[Step]) -> SubmittedRun {
        let submission = self.submission(steps);
        match self.apply(Command::Submit(submission)) {
            Reply::Submitted { run, number } => SubmittedRun { id: run, number },
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    pub fn run_of_busy_pipeline(&mut self) -> Command {
        let context = RunContext {
            deployment: Some(RunDeployment {
                pipeline: BUSY.to_owned(),
                version: 1,
                trigger: TriggerKind::Manual.into(),
                ..RunDeployment::default()
            }),
            ..RunContext::default()
        };
        Command::Submit(SubmitRun {
            context: context.to_bytes().to_vec(),
            ..self.submission(&[task_in(BUSY, "a")])
        })
    }

    /// The first version of a pipeline whose schedule is not due during any case.
    pub fn activation(&mut self) -> Activation {
        let mut settings = PipelineSettings::default();
        settings.triggers.schedule = Some(ScheduleTrigger {
            cron: "0 0 1 1 *".into(),
            time_zone: None,
        });
        Activation {
            request: self.new_request(),
            replaces: None,
            version: NewVersion::Deployed(PipelineVersion::default()),
            description: String::new(),
            settings,
            children: Vec::new(),
            next_time: Some(self.wall_time().plus(Span::from_secs(86_400))),
            objects: None,
            reset: false,
            first_expected: None,
        }
    }

    pub fn deployment(&mut self, namespace: Namespace, name: &str) -> Command {
        PipelineChange::Activate(self.activation())
            .into_command(namespace, name)
            .into()
    }
}

/// A step that needs no other, and fills a worker of the group.
pub fn task_in(group: &str, name: &str) -> Step {
    task(name).needs(&[]).requires(GROUP, group)
}

fn hello(worker: WorkerId, group: &str) -> Hello {
    let name = format!("{:032x}", worker.0);
    Hello {
        worker,
        incarnation: nth_incarnation(1),
        name: name.clone(),
        cpu_millis: 1_000,
        labels: vec![(GROUP.to_owned(), group.to_owned())],
        resources: vec![(MEMORY.to_owned(), 4 << 30)],
        certificate: Some(MemberName {
            cluster: "c".into(),
            role: Role::Worker,
            name,
            id: Some(MemberId(FLEET)),
        }),
        ..Hello::default()
    }
}
