//! Deployed pipelines: which events start runs, and when those runs are admitted.

mod adoptions;
mod backfills;
mod builds;
mod child_builds;
mod keys;
mod missing_results;
mod rollbacks;
mod size_limits;
mod sources;
mod status;

use std::sync::Arc;

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    Activation, DeployedPipeline, DueEvent, HandledEvent, Launch, MissedTimes, NewVersion,
    PipelineChange, PipelineVersion, first_expected, parameters_digest,
};
use dagmar_automation::reconciler::Reconciler;
use dagmar_run_log::{RunStatus, Submission};
use dagmar_scheduler::command::{HistoryLookup, SubmitRun};
use dagmar_scheduler::namespaces::NamespaceSetting;
use dagmar_state_types::exceeded::NamespaceLimit;
use dagmar_state_types::payload::{Payload, encode_parameters};
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::{ExecutorConfig, ParentRun, RunContext, RunDeployment, TriggerKind};
use dagmar_types::graph::{self, Graph, PipelineSettings, ScheduleTrigger};
use dagmar_types::ids::{ClusterId, RequestId, RunId};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{Dependency, PartitionNo, PartitionRange, Partitioning, Period};
use dagmar_types::time::{Span, WallTime};
use dagmar_types::value::Value;

use super::budgets::refused_limit;
use super::builder::{graph, task};
use super::harness::{Harness, snapshot};
use super::waits::{child_request, child_step, submit_child};
use crate::State;
use crate::command::Command;

const HARNESS_START: WallTime = WallTime(1_700_000_000_000_000);
const NOTHING: [&str; 0] = [];
const NOT_DUE: Reply = Reply::Refused(Refusal::Pipeline(PipelineRefusal::NotDue));
/// The days of 2024 on which daylight saving starts and ends in Europe.
const MARCH_31: i32 = 91;
const OCTOBER_27: i32 = 301;

/// A day of 2024, counted from January 1.
fn day(number: i32) -> PartitionNo {
    PartitionNo(19_722 + number)
}

fn utc(day_of_year: i32, hour: i64, minute: i64) -> WallTime {
    WallTime(((i64::from(day(day_of_year).0) * 24 + hour) * 60 + minute) * 60_000_000)
}

#[derive(Clone, Default)]
struct Settings(PipelineSettings);

fn plain() -> Settings {
    Settings::default()
}

fn daily() -> Settings {
    plain().partition(Period::Day, "UTC")
}

impl Settings {
    fn partition(mut self, period: Period, zone: &str) -> Self {
        let name = period.to_string();
        let first = day(1);
        self.0.partition = Some(Partitioning {
            name,
            period,
            first,
            time_zone: zone.into(),
            max_per_run: 1,
            dimension: None,
        });
        self
    }

    fn schedule(mut self, cron: &str, catch_up: Option<&str>) -> Self {
        self.0.triggers.catch_up = catch_up.map(|text| Span::parse(text).expect("a duration"));
        self.0.triggers.schedule = Some(ScheduleTrigger {
            cron: cron.into(),
            time_zone: None,
        });
        self
    }

    fn after(mut self, upstream: &[&str]) -> Self {
        self.0.triggers.success = upstream.iter().copied().map(Dependency::on).collect();
        self
    }

    fn max_runs(mut self, limit: u32) -> Self {
        self.0.max_runs = Some(limit);
        self
    }
}

/// The harness, with the parts of a leader that deploy and launch. It starts on January 10.
struct Cluster {
    harness: Harness,
    graphs: SortedMap<(String, u32), Graph>,
    last_request: u128,
    /// The context of the runs that are submitted next.
    context: RunContext,
    idempotency_key: Option<String>,
    /// The parameters of the next manual runs. No pipeline is deployed with any.
    arguments: Vec<(Arc<str>, Value)>,
    /// The runs that only the history has.
    history: SortedMap<RunId, (RunStatus, WallTime)>,
}

impl Cluster {
    fn with(pipelines: &[(&str, Settings)]) -> Self {
        Cluster::starting_at(utc(10, 0, 0), pipelines)
    }

    fn starting_at(time: WallTime, pipelines: &[(&str, Settings)]) -> Self {
        let harness = Harness::new(64);
        let context = RunContext::default();
        let mut cluster = Cluster {
            harness,
            graphs: SortedMap::new(),
            // Above the request ids of the harness.
            last_request: 1 << 64,
            context,
            idempotency_key: None,
            arguments: Vec::new(),
            history: SortedMap::new(),
        };
        cluster.set_time(time);
        for (name, settings) in pipelines {
            assert_eq!(cluster.deploy(name, settings.clone()), Reply::Created(1));
        }
        cluster
    }

    fn now(&self) -> WallTime {
        HARNESS_START.plus(Span(self.harness.time))
    }

    fn set_time(&mut self, time: WallTime) {
        self.harness.time = time.since(HARNESS_START).0;
    }

    fn request(&mut self) -> RequestId {
        self.last_request += 1;
        RequestId(self.last_request)
    }

    fn apply(&mut self, command: Command) -> Reply {
        let reply = self.harness.apply(vec![command]).remove(0);
        self.harness.settle();
        reply
    }

    fn change(&mut self, name: &str, change: PipelineChange) -> Reply {
        self.apply(change.into_command(Namespace::DEFAULT, name).into())
    }

    fn pipeline(&self, name: &str) -> &DeployedPipeline {
        self.harness
            .state
            .within_default()
            .deployments()
            .get(name)
            .expect("it is deployed")
    }

    fn activation(&mut self, name: &str, version: NewVersion, settings: Settings) -> Activation {
        let schedule = settings.0.cluster_schedule().expect("it is valid");
        Activation {
            objects: None,
            reset: true,
            first_expected: first_expected(&settings.0, self.now()).expect("it is valid"),
            request: self.request(),
            replaces: self
                .harness
                .state
                .within_default()
                .deployments()
                .get(name)
                .map(|pipeline| pipeline.current),
            version,
            description: String::new(),
            settings: settings.0,
            children: Vec::new(),
            next_time: schedule.and_then(|schedule| schedule.next_time(self.now())),
        }
    }

    fn deploy(&mut self, name: &str, settings: Settings) -> Reply {
        self.deploy_graph(name, settings, graph(&[task("work")]))
    }

    fn deploy_graph(&mut self, name: &str, settings: Settings, mut graph: Graph) -> Reply {
        graph.settings = settings.0.clone();
        let version = NewVersion::Deployed(PipelineVersion {
            parameters: parameters_digest(&settings.0, &[]),
            ..PipelineVersion::default()
        });
        let activation = self.activation(name, version, settings);
        let reply = self.change(name, PipelineChange::Activate(activation));
        if let Reply::Created(number) = reply {
            self.graphs.insert((name.to_owned(), number as u32), graph);
        }
        reply
    }

    fn trigger_commands(&self) -> Vec<Command> {
        let work = self
            .harness
            .state
            .within_default()
            .automation()
            .trigger_work(self.now(), true);
        work.iter()
            .flat_map(|work| work.commands(self.now()).expect("the zones exist"))
            .map(Command::from)
            .collect()
    }

    fn handle_triggers(&mut self) {
        for command in self.trigger_commands() {
            assert_eq!(self.apply(command), Reply::Done);
        }
    }

    fn template(&mut self, name: &str) -> Submission {
        Submission {
            request: self.request(),
            run: RunId::new(name),
            is_id_generated: true,
            tag: String::new(),
            graph: Default::default(),
            parameters: Vec::new(),
            context: self.context.clone(),
        }
    }

    fn graph_of(&self, name: &str, version: u32) -> &Graph {
        &self.graphs[&(name.to_owned(), version)]
    }

    fn submit(&mut self, launch: &Launch) -> Reply {
        let mut submission = self.template(&launch.name);
        let graph = self.graph_of(&launch.name, launch.version);
        launch
            .prepare(&mut submission, graph, self.now())
            .expect("the launch is valid");
        self.apply(Command::Submit(self.encode(submission, graph)))
    }

    fn encode(&self, submission: Submission, graph: &Graph) -> SubmitRun {
        SubmitRun {
            history: HistoryLookup {
                position: self.harness.state.within_default().history_position(),
                run: self.history.get(&submission.run).copied(),
                last_suffix: 0,
            },
            request: submission.request,
            run: submission.run,
            is_generated_id: submission.is_id_generated,
            tag: submission.tag,
            graph: Payload::Inline(graph::encode(graph)),
            parameters: Payload::Inline(encode_parameters(&submission.parameters)),
            context: submission.context.to_bytes().to_vec(),
        }
    }

    /// What a new leader would derive from the state.
    fn reconciler(&self) -> Reconciler {
        let mut reconciler = Reconciler::default();
        let changes = self
            .harness
            .state
            .within_default()
            .automation()
            .changes_since(reconciler.seen());
        reconciler.update(changes, self.now());
        reconciler
    }

    fn launches(&self) -> Vec<Launch> {
        let mut launches = self.reconciler().launches();
        launches.extend(self.harness.state.within_default().automation().launches());
        launches
    }

    fn plan_inputs(&mut self) {
        for work in self
            .harness
            .state
            .within_default()
            .automation()
            .input_work()
        {
            assert_eq!(
                self.apply(work.command().expect("the zones exist").into()),
                Reply::Done
            );
        }
    }

    /// Does all the work of the launcher, and returns the ids of the new runs.
    fn launch(&mut self) -> Vec<String> {
        self.handle_triggers();
        self.plan_inputs();
        let mut started = Vec::new();
        while let Some(launch) = self.launches().into_iter().next() {
            if let Reply::Submitted { run, .. } = self.submit(&launch) {
                started.push(run.to_string());
            }
            assert!(!self.launches().contains(&launch), "{launch:?} is stuck");
        }
        started
    }

    fn launch_at(&mut self, time: WallTime) -> Vec<String> {
        self.set_time(time);
        self.launch()
    }

    fn try_start(&mut self, name: &str, partition: Option<PartitionNo>) -> Reply {
        self.try_start_under(None, name, partition)
    }

    fn try_start_under(
        &mut self,
        parent: Option<ParentRun>,
        name: &str,
        partition: Option<PartitionNo>,
    ) -> Reply {
        let trigger = match parent {
            Some(_) => TriggerKind::Parent,
            None => TriggerKind::Manual,
        };
        let mut submission = self.template(name);
        let version = self.pipeline(name).current;
        let graph = self.graph_of(name, version);
        let calendar = graph.settings.calendar().expect("the zone exists");
        if let Some((calendar, number)) = calendar.zip(partition) {
            let range = PartitionRange {
                key: None,
                first: number,
                last: number,
            };
            submission.context.partition = calendar.partition(&range);
            submission.run = calendar.run_id(name, &range);
        }
        submission.parameters.clone_from(&self.arguments);
        submission.context.deployment = Some(RunDeployment {
            pipeline: name.to_owned(),
            version,
            trigger: trigger.into(),
            parent,
            idempotency_key: self.idempotency_key.clone(),
            ..RunDeployment::default()
        });
        let reply = self.apply(Command::Submit(self.encode(submission, graph)));
        self.plan_inputs();
        reply
    }

    fn start(&mut self, name: &str, partition: Option<PartitionNo>) -> String {
        match self.try_start(name, partition) {
            Reply::Submitted { run, .. } => run.to_string(),
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    /// The runs whose step the worker has.
    fn running(&self) -> Vec<String> {
        self.harness
            .running
            .values()
            .map(|start| start.name.run_id.to_string())
            .collect()
    }

    #[track_caller]
    fn end(&mut self, run: &str, status: TrialStatus) {
        let found = self
            .harness
            .running
            .iter()
            .find(|(_, start)| start.name.run_id.as_str() == run);
        let fence = *found.expect("the run has started its step").0;
        self.harness.finish(fence, status, &[]);
    }

    #[track_caller]
    fn succeed(&mut self, run: &str) {
        self.end(run, TrialStatus::Succeeded);
    }

    fn run(&mut self, name: &str, partition: Option<PartitionNo>) {
        let run = self.start(name, partition);
        self.succeed(&run);
    }

    fn run_and_fail(&mut self, name: &str, partition: Option<PartitionNo>) {
        let run = self.start(name, partition);
        self.end(&run, TrialStatus::Failed(ExitReason::Code(1)));
    }

    fn status(&self, run: &str) -> RunStatus {
        self.harness
            .state
            .within_default()
            .find_run(&RunId::new(run))
            .expect("it exists")
            .status()
    }

    fn context_of(&self, run: &str) -> RunContext {
        self.harness
            .state
            .within_default()
            .find_run(&RunId::new(run))
            .expect("it exists")
            .record()
            .context
    }

    fn missed(&self) -> Option<MissedTimes> {
        self.trigger_commands()
            .into_iter()
            .find_map(|command| match command {
                Command::Automation(AutomationCommand::Pipeline { change, .. }) => match *change {
                    PipelineChange::Tick(tick) => tick.missed,
                    _ => None,
                },
                _ => None,
            })
    }

    fn backup(&mut self) -> State {
        State::restore(snapshot(&mut self.harness.state)).expect("it can be restored")
    }

    /// Returns to a backup. The history has the runs that have ended in the present state.
    fn restore(&mut self, backup: State) {
        let runs = self.harness.state.runs();
        let mut ended: Vec<_> = runs.map(|run| run.record()).collect();
        ended.retain(|record| record.ended_at.is_some());
        self.harness.state = backup;
        self.harness.replica = self.backup();
        self.apply(Command::Restored {
            cluster: ClusterId(5),
        });

        let now = self.now();
        let state = &mut self.harness.state;
        state.skip_history_until(now);
        state.skip_stamps_until(now);
        for record in &ended {
            if let Some(event) = HandledEvent::of(record) {
                state.report_archived_build(&Namespace::DEFAULT, &event);
            }
            state.mark_archived_after_backup(&Namespace::DEFAULT, &record.run_id, 0, record.status);
            self.history
                .insert(record.run_id.clone(), (record.status, now));
        }
        for event in ended.iter().filter_map(HandledEvent::of) {
            state.mark_handled(&Namespace::DEFAULT, &event);
        }

        assert_eq!(state.check(), Ok(()));
        self.harness.replica = State::restore(snapshot(state)).expect("it can be restored");
        self.apply(Command::Continue);
    }
}

fn refused(refusal: PipelineRefusal) -> Reply {
    Reply::Refused(Refusal::Pipeline(refusal))
}

#[test]
fn pipelines_and_pools_count_against_the_state_limit() {
    const LIMIT: u64 = 400_000;
    let mut cluster = Cluster::with(&[]);
    cluster.harness = Harness::with_ruleset(1, Ruleset::current().with_state_limit(LIMIT));
    let footprint = |cluster: &Cluster| cluster.harness.state.footprint(&Namespace::DEFAULT);
    let deploy = |cluster: &mut Cluster, name: &str| {
        let version = NewVersion::Deployed(PipelineVersion::default());
        let activation = Activation {
            description: "x".repeat(100_000),
            ..cluster.activation(name, version, plain())
        };
        cluster.change(name, PipelineChange::Activate(activation))
    };

    for name in ["a", "b", "c"] {
        assert_eq!(deploy(&mut cluster, name), Reply::Created(1));
    }
    assert!(footprint(&cluster) > 300_000);
    let limit = refused_limit(deploy(&mut cluster, "d"));
    assert!(matches!(limit, NamespaceLimit::State { .. }), "{limit:?}");

    for name in ["a", "b", "c"] {
        cluster.change(name, PipelineChange::Remove);
    }
    assert_eq!(footprint(&cluster), 0);

    let mut replies = (0..1_000).map(|number| {
        cluster.apply(Command::SetPool {
            namespace: Namespace::DEFAULT,
            name: format!("pool-{number}"),
            size: Some(1),
            rate: None,
        })
    });
    refused_limit(replies.find(|reply| *reply != Reply::Done).unwrap());
    assert!(footprint(&cluster) <= LIMIT);
}

#[test]
fn maintenance_delays_triggers_and_accepts_only_children() {
    let mut cluster = Cluster::with(&[
        ("p", plain().schedule("0 * * * *", None)),
        ("report", plain()),
    ]);
    let parent = cluster
        .harness
        .submit(&graph(&[child_step()]), &[("target", "prod")]);
    cluster.apply(Command::Maintenance { enabled: true });

    assert_eq!(
        cluster.try_start("report", None),
        Reply::Refused(Refusal::Maintenance)
    );
    assert_eq!(cluster.launch_at(utc(10, 1, 0)), NOTHING);
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), NOTHING);

    let harness = &mut cluster.harness;
    let link = child_request(harness, parent).unwrap().parent;
    submit_child(harness, &graph(&[task("x")]), &link).unwrap();
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.run_result(parent), "run ✓");
    let restored = State::restore(snapshot(&mut harness.state)).unwrap();
    assert!(restored.is_in_maintenance());

    cluster.apply(Command::Maintenance { enabled: false });
    assert_eq!(cluster.launch(), ["p-20240110-0100", "p-20240110-0200"]);
}

#[test]
fn a_scheduled_time_starts_one_run_that_knows_it() {
    let mut cluster = Cluster::with(&[("p", plain().schedule("0 6 * * *", None))]);
    assert_eq!(cluster.launch_at(utc(10, 5, 59)), NOTHING);
    assert_eq!(cluster.launch_at(utc(10, 6, 2)), ["p-20240110-0600"]);
    assert_eq!(cluster.launch(), NOTHING);
    let context = cluster.context_of("p-20240110-0600");
    assert_eq!(context.scheduled_time, Some(utc(10, 6, 0)));
    assert_eq!(
        context.deployment.map(|deployment| deployment.trigger()),
        Some(TriggerKind::Schedule)
    );
}

#[test]
fn catch_up_runs_the_times_in_its_window_and_reports_the_rest() {
    let mut cluster = Cluster::with(&[("p", plain().schedule("0 * * * *", Some("2h")))]);
    cluster.set_time(utc(10, 5, 30));
    assert_eq!(
        cluster.missed(),
        Some(MissedTimes {
            first: utc(10, 1, 0),
            count: 3
        })
    );
    assert_eq!(cluster.launch(), ["p-20240110-0400", "p-20240110-0500"]);
}

#[test]
fn without_catch_up_only_the_latest_time_of_the_last_day_runs() {
    let mut cluster = Cluster::with(&[("p", plain().schedule("0 1,2 10,12 * *", None))]);
    cluster.set_time(utc(10, 9, 0));
    assert_eq!(
        cluster.missed(),
        Some(MissedTimes {
            first: utc(10, 1, 0),
            count: 1
        })
    );
    assert_eq!(cluster.launch(), ["p-20240110-0200"]);

    cluster.set_time(utc(14, 0, 0));
    assert_eq!(
        cluster.missed(),
        Some(MissedTimes {
            first: utc(12, 1, 0),
            count: 2
        })
    );
    assert_eq!(cluster.launch(), NOTHING);
}

#[test]
fn a_pause_holds_triggers_but_not_manual_runs_and_misses_nothing() {
    let settings = plain().schedule("0 * * * *", None).after(&["a"]);
    let mut cluster = Cluster::with(&[("a", plain()), ("p", settings)]);
    cluster.change(
        "p",
        PipelineChange::Pause {
            by: Some("anna".into()),
        },
    );
    cluster.run("a", None);
    assert_eq!(cluster.launch_at(utc(10, 3, 30)), NOTHING);

    cluster.run("p", None);
    cluster.change("p", PipelineChange::Pause { by: None });
    assert_eq!(cluster.missed(), None);
    assert_eq!(cluster.launch(), ["p-2", "p-20240110-0300"]);
}

#[test]
fn upstream_runs_wait_rather_than_lose_their_successes() {
    let mut cluster = Cluster::with(&[("a", plain()), ("p", plain().after(&["a"]))]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.due_runs = 3);
    cluster.change(
        "p",
        PipelineChange::Pause {
            by: Some("anna".into()),
        },
    );
    let runs = [(); 3].map(|()| cluster.start("a", None));
    assert_eq!(
        refused_limit(cluster.try_start("a", None)),
        NamespaceLimit::DueRuns(3)
    );

    let second_follower = cluster.deploy("q", plain().after(&["a"]));
    assert_eq!(refused_limit(second_follower), NamespaceLimit::DueRuns(3));

    for run in &runs {
        cluster.succeed(run);
    }
    let due = cluster
        .pipeline("p")
        .due
        .iter()
        .map(|due| due.event.clone());
    let successes = runs.map(|run| DueEvent::Successes(vec![RunId::new(&run)]));
    assert_eq!(Vec::from_iter(due), successes);
    assert_eq!(
        refused_limit(cluster.try_start("a", None)),
        NamespaceLimit::DueRuns(3)
    );

    cluster.change("p", PipelineChange::Pause { by: None });
    assert_eq!(cluster.launch().len(), 3);
    cluster.start("a", None);
}

#[test]
fn a_schedule_waits_for_room_without_losing_a_time_or_holding_up_others() {
    let hourly = || plain().schedule("0 * * * *", None);
    let mut cluster = Cluster::with(&[("p", hourly().max_runs(1)), ("q", hourly())]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.due_runs = 4);
    cluster.start("p", None);
    for hour in 1..=6 {
        assert_eq!(
            cluster.launch_at(utc(10, hour, 0)),
            [format!("q-20240110-0{hour}00")]
        );
        assert!(cluster.pipeline("p").due.len() <= 2);
    }

    assert!(
        cluster.trigger_commands().is_empty(),
        "the leader has nothing to repeat"
    );

    let mut active = "p".to_owned();
    for hour in 1..=6 {
        cluster.succeed(&active);
        active = format!("p-20240110-0{hour}00");
        assert_eq!(cluster.launch(), [active.as_str()]);
    }
}

#[test]
fn a_full_queue_holds_back_only_the_runs_that_would_join_it() {
    let mut cluster = Cluster::with(&[("busy", plain().max_runs(1)), ("idle", plain())]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.queued_runs = 1);
    cluster.start("busy", None);
    cluster.start("busy", None);
    assert_eq!(
        refused_limit(cluster.try_start("busy", None)),
        NamespaceLimit::QueuedRuns(1)
    );
    cluster.start("idle", None);
}

#[test]
fn a_due_run_keeps_its_ticket_while_the_queue_is_full() {
    let mut cluster = Cluster::with(&[("a", plain()), ("p", plain().after(&["a"]))]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.queued_runs = 1);
    cluster.run("a", None);
    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(Some(0))]);
    cluster.start("a", None);
    let launch = cluster
        .harness
        .state
        .within_default()
        .automation()
        .launches()
        .remove(0);
    assert_eq!(
        refused_limit(cluster.submit(&launch)),
        NamespaceLimit::QueuedRuns(1)
    );

    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(None)]);
    assert_eq!(cluster.launch(), ["p"]);
}

#[test]
fn a_queue_full_of_runs_that_wait_for_a_parent_takes_one_child_of_each_pipeline() {
    let mut cluster = Cluster::with(&[("report", plain().max_runs(1))]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.queued_runs = 1);
    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(Some(2))]);
    let parents = [(); 2].map(|()| {
        cluster
            .harness
            .submit(&graph(&[child_step()]), &[("target", "prod")])
    });
    cluster.start("report", None);

    let harness = &mut cluster.harness;
    let links = parents.map(|parent| child_request(harness, parent).unwrap().parent);
    let child = graph(&[task("x")]);
    assert!(submit_child(harness, &child, &links[0]).is_some());
    assert!(submit_child(harness, &child, &links[1]).is_none());

    harness.run_to_end(&[], &[]);
    assert!(submit_child(harness, &child, &links[1]).is_some());
    harness.run_to_end(&[], &[]);
    assert_eq!(
        parents.map(|parent| harness.run_result(parent)),
        ["run ✓"; 2]
    );
}

#[test]
fn a_clock_that_was_ahead_neither_stalls_the_schedule_nor_repeats_a_time() {
    let mut cluster = Cluster::with(&[("p", plain().schedule("0 * * * *", None))]);
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), ["p-20240110-0200"]);
    assert_eq!(cluster.launch_at(utc(10, 0, 10)), NOTHING);
    assert_eq!(cluster.launch_at(utc(10, 1, 0)), ["p-20240110-0100"]);
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), NOTHING);
    assert_eq!(cluster.launch_at(utc(10, 3, 0)), ["p-20240110-0300"]);
}

#[test]
fn daylight_saving_neither_skips_nor_doubles_a_day() {
    // 02:30 does not exist on the first of these days, and occurs twice on the second.
    let settings = plain()
        .partition(Period::Day, "Europe/Oslo")
        .schedule("30 2 * * *", Some("7d"));
    for (change, runs, hours) in [
        (
            MARCH_31,
            ["p-2024-03-30", "p-2024-03-31", "p-2024-04-01"],
            23,
        ),
        (
            OCTOBER_27,
            ["p-2024-10-26", "p-2024-10-27", "p-2024-10-28"],
            25,
        ),
    ] {
        let mut cluster = Cluster::starting_at(utc(change - 1, 12, 0), &[("p", settings.clone())]);
        assert_eq!(cluster.launch_at(utc(change + 2, 12, 0)), runs);
        let partition = cluster.context_of(runs[1]).partition.expect("it has one");
        let length = partition
            .end_time
            .unwrap()
            .since(partition.start_time.unwrap());
        assert_eq!(length, Span::from_secs(hours * 3_600));
    }
}

#[test]
fn daylight_saving_neither_skips_nor_doubles_an_hour() {
    let settings = plain()
        .partition(Period::Hour, "Europe/Oslo")
        .schedule("5 * * * *", Some("1d"));
    for (change, runs) in [
        (
            MARCH_31,
            ["p-2024-03-31T01", "p-2024-03-31T03", "p-2024-03-31T04"],
        ),
        (
            OCTOBER_27,
            ["p-2024-10-27T02", "p-2024-10-27T02b", "p-2024-10-27T03"],
        ),
    ] {
        let mut cluster = Cluster::starting_at(utc(change, 0, 30), &[("p", settings.clone())]);
        assert_eq!(cluster.launch_at(utc(change, 3, 30)), runs);
    }
}

#[test]
fn a_repeated_tick_is_dropped() {
    let mut cluster = Cluster::with(&[("p", plain().schedule("0 * * * *", None))]);
    cluster.set_time(utc(10, 1, 0));
    let tick = cluster.trigger_commands().remove(0);
    assert_eq!(
        cluster.harness.apply(vec![tick.clone(), tick]),
        [Reply::Done, Reply::Dropped]
    );
    assert_eq!(cluster.pipeline("p").due.len(), 1);
}

#[test]
fn a_ticket_starts_one_run_of_the_current_version() {
    let mut cluster = Cluster::with(&[("a", plain()), ("p", plain().after(&["a"]))]);
    cluster.run("a", None);
    let stale = cluster
        .harness
        .state
        .within_default()
        .automation()
        .launches()
        .remove(0);
    assert_eq!(
        cluster.deploy("p", plain().after(&["a"])),
        Reply::Created(2)
    );
    assert_eq!(cluster.submit(&stale), NOT_DUE);
    let launch = cluster
        .harness
        .state
        .within_default()
        .automation()
        .launches()
        .remove(0);
    assert!(matches!(cluster.submit(&launch), Reply::Submitted { .. }));
    assert_eq!(cluster.submit(&launch), NOT_DUE);
}

#[test]
fn without_partitions_each_run_needs_a_new_success_of_every_upstream() {
    let both = plain().after(&["a", "b"]);
    let mut cluster = Cluster::with(&[("a", plain()), ("b", plain()), ("p", both)]);
    cluster.run("a", None);
    cluster.run("a", None);
    cluster.run_and_fail("b", None);
    assert_eq!(cluster.launch(), NOTHING);

    cluster.run("b", None);
    assert_eq!(cluster.launch(), ["p"]);
    assert_eq!(
        cluster.context_of("p").deployment.unwrap().upstream_runs,
        ["a-2", "b-2"]
    );

    cluster.run("b", None);
    assert_eq!(cluster.launch(), NOTHING);
    cluster.run("a", None);
    assert_eq!(cluster.launch(), ["p-2"]);
}

#[test]
fn a_partition_starts_once_when_all_conditions_hold_for_it() {
    let all = daily().after(&["a", "b"]).schedule("0 2 * * *", None);
    let mut cluster = Cluster::with(&[("a", daily()), ("b", daily()), ("p", all)]);
    cluster.run("b", Some(day(8)));
    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), NOTHING);
    cluster.run("b", Some(day(9)));
    assert_eq!(cluster.launch(), ["p-2024-01-09"]);
}

#[test]
fn a_repeated_success_does_not_start_a_partition_again() {
    let mut cluster = Cluster::with(&[("a", daily()), ("p", daily().after(&["a"]))]);
    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.launch(), ["p-2024-01-09"]);
    cluster.succeed("p-2024-01-09");
    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.launch(), NOTHING);
}

#[test]
fn a_run_before_the_end_of_its_partition_does_not_replace_the_scheduled_one() {
    let upstream = daily().schedule("0 2 * * *", None);
    let mut cluster = Cluster::with(&[("a", upstream), ("p", daily().after(&["a"]))]);
    cluster.run("a", Some(day(9)));
    cluster.run("a", Some(day(10)));
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), ["p-2024-01-09"]);
    assert_eq!(cluster.launch_at(utc(11, 2, 0)), ["a-2024-01-10-2"]);
    cluster.succeed("a-2024-01-10-2");
    assert_eq!(cluster.launch(), ["p-2024-01-10"]);
}

#[test]
fn a_mocked_run_triggers_nothing_and_fills_no_partition() {
    let mut cluster = Cluster::with(&[("a", daily()), ("p", daily().after(&["a"]))]);
    cluster.context.executor = Some(ExecutorConfig {
        kind: "mocked".into(),
        ..Default::default()
    });
    cluster.run("a", Some(day(9)));
    assert_eq!(cluster.launch(), NOTHING);
    assert!(cluster.pipeline("a").partitions.is_empty());
}

#[test]
fn cycles_are_refused() {
    let mut cluster = Cluster::with(&[("b", daily().after(&["a"])), ("c", plain().after(&["b"]))]);
    let cycle = |names: &[&str]| {
        refused(PipelineRefusal::Cycle(
            names.iter().map(|name| (*name).to_owned()).collect(),
        ))
    };

    assert_eq!(
        cluster.deploy("a", plain().after(&["a"])),
        cycle(&["a", "a"])
    );
    assert_eq!(
        cluster.deploy("a", plain().after(&["c"])),
        cycle(&["a", "b", "c", "a"])
    );

    let version = NewVersion::Deployed(PipelineVersion::default());
    let mut parent = cluster.activation("c", version, plain().after(&["b"]));
    parent.children.push("b".into());
    assert_eq!(
        cluster.change("c", PipelineChange::Activate(parent)),
        cycle(&["c", "b", "c"])
    );

    // Each build of `c` would make its own input stale.
    let version = NewVersion::Deployed(PipelineVersion::default());
    let mut parent = cluster.activation("c", version, plain().after(&["b"]));
    parent.children.push("a".into());
    assert_eq!(
        cluster.change("c", PipelineChange::Activate(parent)),
        cycle(&["c", "a", "b", "c"])
    );
}

#[test]
fn max_runs_queues_manual_runs_before_due_ones() {
    let settings = plain().schedule("0 * * * *", Some("1d")).max_runs(1);
    let mut cluster = Cluster::with(&[("p", settings)]);
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), ["p-20240110-0100"]);
    let manual = cluster.start("p", None);
    assert_eq!(cluster.running(), ["p-20240110-0100"]);
    cluster.succeed("p-20240110-0100");
    assert_eq!(cluster.launch(), NOTHING);
    cluster.succeed(&manual);
    assert_eq!(cluster.launch(), ["p-20240110-0200"]);
}

#[test]
fn a_launch_that_has_lost_its_turn_is_refused_and_stays_due() {
    let mut cluster = Cluster::with(&[("a", plain()), ("p", plain().after(&["a"]).max_runs(1))]);
    cluster.run("a", None);
    let launch = cluster
        .harness
        .state
        .within_default()
        .automation()
        .launches()
        .remove(0);
    let manual = cluster.start("p", None);
    assert_eq!(cluster.submit(&launch), NOT_DUE);
    cluster.succeed(&manual);
    assert_eq!(cluster.launch(), ["p-2"]);
}

#[test]
fn a_queued_run_ends_without_starting_when_it_is_cancelled_or_its_pipeline_is_removed() {
    let mut cluster = Cluster::with(&[("p", plain().max_runs(1))]);
    let [first, second, third] = [(); 3].map(|()| cluster.start("p", None));
    let request = cluster.request();
    let run = RunId::new(&second);
    cluster.apply(Command::Cancel {
        namespace: Namespace::DEFAULT,
        request,
        run,
        reason: "enough".into(),
    });
    assert_eq!(cluster.status(&second), RunStatus::Cancelled);
    assert_eq!(cluster.pipeline("p").queued_runs().len(), 1);

    cluster.change("p", PipelineChange::Remove);
    assert_eq!(cluster.status(&third), RunStatus::Cancelled);
    assert_eq!(cluster.running(), [first.as_str()]);
    cluster.succeed(&first);
}

#[test]
fn a_partition_has_one_active_run() {
    let mut cluster = Cluster::with(&[("p", daily())]);
    for number in [3, 3, 4] {
        cluster.start("p", Some(day(number)));
    }
    assert_eq!(cluster.running(), ["p-2024-01-03", "p-2024-01-04"]);
    cluster.succeed("p-2024-01-03");
    assert_eq!(cluster.running(), ["p-2024-01-04", "p-2024-01-03-2"]);
}

#[test]
fn a_rollback_restores_the_schedule_and_frees_no_version_number() {
    let first = plain().schedule("0 6 * * *", None);
    let mut cluster = Cluster::with(&[("p", first.clone())]);
    assert_eq!(
        cluster.deploy("p", plain().schedule("0 5 * * *", None)),
        Reply::Created(2)
    );

    let [unknown, back, concurrent] = [7, 1, 1].map(|number| {
        let version = NewVersion::RolledBack { number };
        PipelineChange::Activate(cluster.activation("p", version, first.clone()))
    });
    assert_eq!(
        cluster.change("p", unknown),
        refused(PipelineRefusal::NoSuchVersion(7))
    );
    assert_eq!(cluster.change("p", back), Reply::Created(1));
    assert_eq!(
        cluster.change("p", concurrent),
        refused(PipelineRefusal::ConcurrentChange)
    );
    assert_eq!(cluster.launch_at(utc(10, 5, 0)), NOTHING);
    assert_eq!(cluster.launch_at(utc(10, 6, 0)), ["p-20240110-0600"]);
    assert_eq!(
        cluster
            .context_of("p-20240110-0600")
            .deployment
            .unwrap()
            .version,
        1
    );

    // A deployment with the same schedule keeps a time that is due.
    cluster.set_time(utc(11, 6, 1));
    assert_eq!(cluster.deploy("p", first), Reply::Created(3));
    assert_eq!(cluster.launch(), ["p-20240111-0600"]);
}

#[test]
fn a_snapshot_keeps_everything_that_is_pending() {
    let settings = daily()
        .schedule("0 2 * * *", None)
        .after(&["a"])
        .max_runs(1);
    let mut cluster = Cluster::with(&[("a", plain()), ("p", settings)]);
    cluster.start("p", Some(day(1)));
    cluster.set_time(utc(10, 2, 0));

    let queued = cluster.start("p", Some(day(7)));
    cluster.run("a", None);
    let restored = State::restore(snapshot(&mut cluster.harness.state)).expect("it is readable");
    assert_eq!(
        restored.within_default().deployments(),
        cluster.harness.state.within_default().deployments()
    );

    cluster.harness.state = restored;
    cluster.succeed("p-2024-01-01");
    cluster.succeed(&queued);
    assert_eq!(cluster.launch(), ["p-2024-01-09"]);
}

#[test]
fn a_restored_cluster_does_not_repeat_what_ran_after_the_backup() {
    let hourly = plain().schedule("0 * * * *", Some("1d"));
    let nightly = daily().schedule("0 1 * * *", None);
    let mut cluster = Cluster::with(&[("p", nightly), ("s", hourly)]);
    let backup = cluster.backup();
    for run in cluster.launch_at(utc(10, 1, 0)) {
        cluster.succeed(&run);
    }

    cluster.restore(backup);
    assert_eq!(cluster.launch_at(utc(10, 2, 0)), ["s-20240110-0200"]);
}

#[test]
fn an_idempotency_key_starts_one_run() {
    let mut cluster = Cluster::with(&[("p", daily()), ("other", daily())]);
    cluster.idempotency_key = Some("event".into());
    let run = RunId::new(&cluster.start("p", Some(day(1))));
    cluster.succeed(run.as_str());
    assert_eq!(
        cluster.try_start("p", Some(day(2))),
        Reply::Refused(Refusal::RunIdTaken { run })
    );
    assert_eq!(cluster.start("other", Some(day(1))), "other-2024-01-01");
}

#[test]
fn the_latest_success_outlasts_later_runs_and_versions() {
    let mut cluster = Cluster::with(&[("etl", plain())]);
    let run = cluster.start("etl", None);
    cluster.set_time(utc(10, 0, 5));
    cluster.succeed(&run);
    cluster.set_time(utc(10, 1, 0));
    cluster.run_and_fail("etl", None);
    cluster.deploy("etl", plain().max_runs(2));
    cluster.start("etl", None);
    let results = cluster.pipeline("etl").results;
    let success = results.success.expect("a run has succeeded");
    assert_eq!(
        (success.ended, success.duration),
        (utc(10, 0, 5), Span::from_secs(300))
    );
    assert_eq!(results.failure, Some(utc(10, 1, 0)));

    // The harness archives nothing, so the two runs that have ended are the backlog.
    let backlog = cluster.harness.state.archive_backlog([]);
    assert_eq!((backlog.runs, backlog.oldest_end), (2, Some(utc(10, 0, 5))));
    let backlog = cluster
        .harness
        .state
        .archive_backlog([(&Namespace::DEFAULT, &RunId::new(&run))]);
    assert_eq!((backlog.runs, backlog.oldest_end), (1, Some(utc(10, 1, 0))));
}

#[test]
fn a_scheduled_run_waits_for_the_run_quota() {
    let mut cluster = Cluster::with(&[("etl", daily().schedule("0 6 * * *", None))]);
    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(Some(0))]);
    let started = [10, 11]
        .map(|day| cluster.launch_at(utc(day, 6, 0)))
        .concat();
    assert_eq!((started.len(), cluster.running().len()), (2, 0));

    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(Some(1))]);
    for run in started {
        assert_eq!(cluster.running(), [&*run]);
        cluster.succeed(&run);
    }
}

#[test]
fn a_parent_that_holds_the_run_quota_does_not_block_its_child() {
    let mut cluster = Cluster::with(&[("report", plain().max_runs(1))]);
    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(Some(1))]);
    let parent = cluster
        .harness
        .submit(&graph(&[child_step()]), &[("target", "prod")]);

    // This is the one run that its pipeline allows, and it waits for room in the parent's.
    cluster.start("report", None);
    assert_eq!(cluster.running(), NOTHING);
    let harness = &mut cluster.harness;
    let link = child_request(harness, parent).unwrap().parent;
    submit_child(harness, &graph(&[task("x")]), &link).unwrap();
    harness.run_to_end(&[], &[]);
    assert_eq!(harness.run_result(parent), "run ✓");
}
