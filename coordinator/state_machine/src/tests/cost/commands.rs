//! The cases for the commands of clients and services. Those of workers are in `sessions`.

use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    AdoptionAction, BackfillChange, BackfillRequest, BackfillState, Membership, PipelineChange,
    PipelineUpdate, ReleaseAction, ReleaseChange, ReleaseOrigin, ScheduleTick,
};
use dagmar_automation::reconciler::Reconciler;
use dagmar_interpreter::retry::RetryPlanner;
use dagmar_interpreter::rules::NodeDecision;
use dagmar_results::RegistryChange;
use dagmar_run_log::delivery::DeliveryChange;
use dagmar_run_log::retry::RetrySelection;
use dagmar_scheduler::command::{ImportRun, RetryStep, SubmitRun};
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_types::context::RunContext;
use dagmar_types::graph;
use dagmar_types::ids::{ClusterId, Digest, Fence, LogIndex, RunId, WorkerId};
use dagmar_types::lease::{ExitReason, StepRequest, TrialStatus};
use dagmar_types::member::{Grants, TokenId};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::partition::{PartitionNo, Partitioning, Period};
use dagmar_types::role::Role;

use super::Case;
use super::cluster::Cluster;
use super::population::{BUSY, IDLE, task_in};
use crate::audit::AuditRecord;
use crate::command::Command;
use crate::members::{Authorization, MemberChange, Principal};
use crate::tests::authorization::{invitation, member_command, revocation, root};
use crate::tests::builder::{graph, map, task};
use crate::tests::calls::{calls_of, command, function_graph};
use crate::tests::harness::hello;
use crate::tests::quotas::named;
use crate::tests::streams::{with_stream, yield_request};

pub const BOUNDED: &[Case] = &[
    submissions,
    staged_submission,
    decisions,
    calls,
    streams,
    control_of_a_run,
    retries,
    control_of_workers,
    pipelines,
    backfill,
    namespaces,
    members,
    bookkeeping,
];

/// Commands that concern every worker or every run.
pub const WHOLE_CLUSTER: &[Case] = &[power_loss, election_and_restore];

const DEFAULT: Namespace = Namespace::DEFAULT;

fn submissions(cluster: &mut Cluster) {
    for (name, step) in [
        ("a run that starts at once", task_in(IDLE, "a")),
        ("a run that has to wait", task_in(BUSY, "a")),
        ("an urgent run", task_in(BUSY, "a").priority(5)),
        ("a run that fits no worker", task("a").cpus(32_000)),
    ] {
        cluster.measure(name, |cluster| cluster.submit(&[step]));
    }
    let submit = cluster.run_of_busy_pipeline();
    cluster.measure_command("a run of a pipeline with many runs", submit);
}

fn staged_submission(cluster: &mut Cluster) {
    let steps = [task_in(IDLE, "staged")];
    let bytes = graph::encode(&graph(&steps));
    let digest = Digest::of(&bytes);
    let stage = Command::Stage {
        namespace: DEFAULT,
        chunk: StagedChunk {
            part: StagedPart::Graph,
            digest,
            offset: 0,
            total: bytes.len() as u64,
            bytes,
        },
    };
    cluster.measure_command("staging a graph", stage);

    let submit = Command::Submit(SubmitRun {
        graph: Payload::Staged(digest),
        ..cluster.submission(&steps)
    });
    cluster.measure_command("a run of a staged graph", submit);
}

fn decisions(cluster: &mut Cluster) {
    let run = cluster.submit(&[task_in(IDLE, "a").when("wanted")]).number;
    let decided = Command::Decided {
        run,
        node: 0,
        ticket: cluster.state.decision_request(run, 0).unwrap().ticket,
        decision: NodeDecision::True,
    };
    cluster.measure_command("a decision", decided);

    let context = RunContext {
        awaits_references: true,
        ..RunContext::default()
    };
    let submit = Command::Submit(SubmitRun {
        context: context.to_bytes().to_vec(),
        ..cluster.submission(&[task_in(IDLE, "a")])
    });
    cluster.apply(submit);
    let supply = Command::SupplyReferences {
        run: cluster.state.last_run,
        outcome: Err("no such alias".to_owned()),
    };
    cluster.measure_command("the answer about references", supply);
}

fn calls(cluster: &mut Cluster) {
    let function = function_graph(task_in(IDLE, "f"));
    let submit = Command::Submit(SubmitRun {
        graph: Payload::Inline(graph::encode(&function)),
        ..cluster.submission(&[task("f")])
    });
    cluster.apply(submit);
    let run = cluster.state.last_run;
    let fence = Fence(cluster.state.leases.last_fence);
    let worker = cluster
        .state
        .workers
        .id(cluster.state.lease(fence).unwrap().worker);
    cluster.measure_command(
        "a first call",
        command(worker, fence, 0, calls_of("one", &[1])),
    );

    let definition = graph::encode(&graph(&[task_in(IDLE, "t")]));
    let decided = Command::Decided {
        run,
        node: 1,
        ticket: cluster.state.decision_request(run, 1).unwrap().ticket,
        decision: NodeDecision::Section(Payload::Inline(definition)),
    };
    cluster.measure_command("a compiled definition", decided);
    cluster.measure_command(
        "a further call",
        command(worker, fence, 2, calls_of("one", &[2])),
    );
}

fn streams(cluster: &mut Cluster) {
    let producer = task_in(IDLE, "p").returns("items");
    let each = map("each", "items", &[task_in(BUSY, "t")]).needs(&["p"]);
    let submit = Command::Submit(cluster.submission(&[producer, with_stream(each, true)]));
    cluster.apply(submit);
    let fence = Fence(cluster.state.leases.last_fence);
    let holder = cluster.state.lease(fence).unwrap().worker;
    let worker = cluster.state.workers.id(holder);

    for (name, number, request) in [
        ("a first yielded item", 0, yield_request(7)),
        ("a further yielded item", 1, yield_request(8)),
        ("the end of the items", 2, StepRequest::EndOfItems),
    ] {
        cluster.measure_command(name, command(worker, fence, number, vec![request]));
    }
    let progress = cluster.state.step_progress(holder, fence, 0, 0).unwrap();
    assert_eq!(progress.accepted, 3);
}

fn control_of_a_run(cluster: &mut Cluster) {
    let worker = cluster.add_busy_worker();
    let fence = worker.fence;
    cluster.measure_command("a checkpoint", Command::Checkpointed { fence });

    for (name, by) in [("pausing", Some("ada".to_owned())), ("resuming", None)] {
        let pause = Command::Pause {
            namespace: DEFAULT,
            request: cluster.new_request(),
            run: worker.run.id.clone(),
            by,
        };
        cluster.measure_command(name, pause);
    }

    let cancel = Command::Cancel {
        namespace: DEFAULT,
        request: cluster.new_request(),
        run: worker.run.id,
        reason: "enough".to_owned(),
    };
    cluster.measure_command("cancelling", cancel);
}

fn retries(cluster: &mut Cluster) {
    let failure = TrialStatus::Failed(ExitReason::Code(1));
    let worker = cluster.add_busy_worker();
    let run = worker.run;
    cluster.measure("a step fails", |cluster| {
        cluster.end_step(worker.id, failure)
    });
    let retry = Command::RetryStep(RetryStep {
        namespace: DEFAULT,
        request: cluster.new_request(),
        run: run.id.clone(),
        path: "a".to_owned(),
        by: None,
    });
    cluster.measure_command("retrying a step", retry);
    cluster.end_step(worker.id, TrialStatus::Succeeded);
    cluster.measure("a run ends", |cluster| cluster.end_step(worker.id, failure));

    let graph = cluster.state.graph(run.number).unwrap().clone();
    let records = Vec::from_iter(cluster.state.node_records(run.number).unwrap());
    let archived = Command::Archived {
        namespace: DEFAULT,
        runs: vec![run.number],
    };
    cluster.measure_command("archiving", archived);

    let mut planner = RetryPlanner::new(&graph, RetrySelection::Failed);
    for record in &records {
        planner.push(record);
    }
    let mut plan = planner.finish().unwrap();
    for record in records {
        plan.push(record).unwrap();
    }
    let import = ImportRun {
        submit: SubmitRun {
            run: run.id,
            graph: Payload::Inline(graph::encode(&graph)),
            ..cluster.submission(&[task("unused")])
        },
        generation: 1,
        steps: Payload::Inline(plan.encode_steps()),
    };
    cluster.measure_command("retrying a run", Command::Import(Box::new(import)));
}

fn control_of_workers(cluster: &mut Cluster) {
    let worker = cluster.add_workers(BUSY, 1)[0];
    for (name, enabled) in [("draining", true), ("the end of draining", false)] {
        cluster.measure_command(name, Command::Drain { worker, enabled });
    }
    cluster.measure_command("removing a worker", Command::RemoveWorker { worker });
}

fn pipelines(cluster: &mut Cluster) {
    let deployment = cluster.deployment(DEFAULT, "report");
    cluster.measure_command("deploying", deployment);

    let now = cluster.wall_time();
    let pipeline = cluster
        .state
        .within_default()
        .deployments()
        .get("report")
        .unwrap();
    let tick = ScheduleTick {
        version: pipeline.current,
        previous_next_time: pipeline.next_time,
        times: vec![now],
        missed: None,
        until: now,
        next_time: pipeline.next_time,
    };
    let by = Some("ada".to_owned());
    for (name, change) in [
        ("a scheduled time", PipelineChange::Tick(tick)),
        ("pausing a pipeline", PipelineChange::Pause { by }),
        ("removing a pipeline", PipelineChange::Remove),
    ] {
        cluster.measure_command(name, change.into_command(DEFAULT, "report").into());
    }

    let update = PipelineUpdate {
        before: None,
        activation: Some(cluster.activation()),
        membership: Membership::Released,
    };
    let release = ReleaseChange {
        request: cluster.new_request(),
        action: ReleaseAction::Deploy(ReleaseOrigin::default()),
        next_number: cluster
            .state
            .within_default()
            .deployments()
            .releases()
            .next_number(),
        updates: [("released".into(), update)].into(),
    };
    cluster.measure_command("a release", release.into_command(DEFAULT).into());
}

fn backfill(cluster: &mut Cluster) {
    let seen = cluster.state.within_default().deployments().stamp();
    let mut activation = cluster.activation();
    activation.settings.partition = Some(Partitioning {
        name: "day".to_owned(),
        period: Period::Day,
        first: PartitionNo(19_000),
        time_zone: "UTC".into(),
        max_per_run: 1,
        dimension: None,
    });
    cluster.apply(
        PipelineChange::Activate(activation)
            .into_command(DEFAULT, "daily")
            .into(),
    );

    let mut reconciler = Reconciler::default();
    let changes = cluster.measure("the changes of pipelines", |cluster| {
        cluster
            .state
            .within_default()
            .automation()
            .changes_since(seen)
    });
    reconciler.update(changes, cluster.wall_time());
    let request = BackfillRequest {
        pipeline: Some("daily".to_owned()),
        periods: Some("2023-01-01..2023-01-03".to_owned()),
        max_runs: 2,
        ..BackfillRequest::default()
    };
    let create = BackfillChange::Create {
        request: cluster.new_request(),
        plan: Box::new(reconciler.plan_backfill(request).unwrap().plan),
    };
    cluster.measure_command("a backfill", create.into_command(DEFAULT).into());

    let cancel = BackfillChange::SetState {
        id: 1,
        state: BackfillState::Cancelled,
    };
    cluster.measure_command("cancelling a backfill", cancel.into_command(DEFAULT).into());

    let action = AdoptionAction::Adopt {
        author: "ada".to_owned(),
        reason: "from Airflow".to_owned(),
    };
    let adoption = reconciler.plan_adoption("daily", "2023-01", &[], action);
    for (name, change) in [
        (
            "an adoption",
            PipelineChange::Adopt(adoption.unwrap().change),
        ),
        ("removed runs", PipelineChange::RemoveRuns(Vec::new())),
    ] {
        cluster.measure_command(name, change.into_command(DEFAULT, "daily").into());
    }
}

fn namespaces(cluster: &mut Cluster) {
    let quota = vec![NamespaceSetting::LiveRuns(Some(5))];
    for (name, change) in [
        ("creating a namespace", NamespaceChange::Create(Vec::new())),
        ("setting a quota", NamespaceChange::Update(quota)),
        ("removing a namespace", NamespaceChange::Remove),
    ] {
        let namespace = named("visitors");
        cluster.measure_command(name, Command::Namespace { namespace, change });
    }

    for (name, size) in [("defining a pool", Some(2)), ("removing a pool", None)] {
        let set_pool = Command::SetPool {
            namespace: DEFAULT,
            name: "database".to_owned(),
            size,
            rate: "150/s".parse().ok(),
        };
        cluster.measure_command(name, set_pool);
    }

    let observed = Command::ObservePool(dagmar_scheduler::command::ObservedPool {
        name: "database".to_owned(),
        size: Some(2),
        used_elsewhere: 1,
    });
    cluster.measure_command("observing a pool", observed);
    let verdict = Command::ObserveOtherRuns(dagmar_scheduler::query::WaitVerdict::default());
    cluster.measure_command("observing other runs", verdict);
}

fn members(cluster: &mut Cluster) {
    let ada = invitation(1, "ada", Role::Admin, NamespaceSet::All);
    cluster.measure_command("an invitation", member_command(MemberChange::Invite(ada)));
    let caller = Authorization {
        principal: Principal::ApiToken(TokenId(1)),
        grants: Grants::new(Role::Admin, &NamespaceSet::All),
    };
    cluster.measure_command(
        "a member's command",
        Command::Continue.on_behalf_of(&caller),
    );
    cluster.measure_command("revoking a person", revocation("ada"));

    // This worker has not used the join token, which would be revoked with it.
    let worker = WorkerId(u128::MAX);
    cluster.apply(Command::Hello(hello(worker, 1, 1)));
    let revoke = MemberChange::RevokeWorker { by: root(), worker };
    cluster.measure_command("revoking a worker", member_command(revoke));
}

fn bookkeeping(cluster: &mut Cluster) {
    cluster.measure("an audited change", |cluster| {
        cluster.apply_all(vec![
            Command::TestOnly,
            Command::AuditChange(Box::default()),
        ])
    });
    let delivery = Command::Automation(AutomationCommand::Delivery {
        namespace: DEFAULT,
        change: Box::new(DeliveryChange::Repeat(None)),
    });
    let results = Command::Automation(AutomationCommand::Results {
        namespace: DEFAULT,
        change: Box::new(RegistryChange::Forget(vec![RunId::new("old")])),
    });
    for (name, command) in [
        ("an empty entry", Command::Continue),
        (
            "an audited call",
            Command::Audit(vec![AuditRecord::default()]),
        ),
        (
            "storing the audit log",
            Command::AuditStored { position: 2 },
        ),
        (
            "a delivered alert",
            Command::Automation(AutomationCommand::AlertDone { number: 1 }),
        ),
        ("maintenance", Command::Maintenance { enabled: true }),
        (
            "the end of maintenance",
            Command::Maintenance { enabled: false },
        ),
        ("repeating deliveries", delivery),
        ("forgetting results", results),
    ] {
        cluster.measure_command(name, command);
    }
}

/// This happens only to a local run, which has a state to itself.
fn power_loss(cluster: &mut Cluster) {
    let worker = cluster.add_busy_worker();
    cluster.end_step(worker.id, TrialStatus::Succeeded);
    let discard = Command::DiscardResults {
        run: worker.run.id,
        synced: LogIndex(0),
    };
    cluster.measure_command("discarding results", discard);
}

fn election_and_restore(cluster: &mut Cluster) {
    cluster.measure("freezing a snapshot", |cluster| cluster.state.freeze());
    cluster.measure("an election", Cluster::elect);

    let fleet = invitation(2, "spare", Role::Worker, NamespaceSet::All);
    cluster.apply(member_command(MemberChange::Invite(fleet)));
    cluster.measure_command("revoking a fleet", revocation("spare"));

    let restored = Command::Restored {
        cluster: ClusterId(u128::MAX),
    };
    cluster.measure_command("a restore", restored);
}
