//! Golden bytes: every stored form stays readable, and is written exactly so.

use bincode::error::DecodeError;
use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    Activation, AdoptionAction, AdoptionChange, BackfillChange, BackfillFilter, BackfillPlan,
    BackfillRequest, BackfillScope, BackfillState, BackfillTarget, ClosedTarget, Finding, Input,
    InputPartitions, InputPlan, Membership, MissedTimes, NewVersion, ObjectBatch, ObjectWatch,
    Observation, PipelineChange, PipelineTargets, PipelineUpdate, PipelineVersion, ReleaseAction,
    ReleaseChange, ReleaseOrigin, RemovedBuild, RolloutState, ScheduleTick, Stamp, TargetOutcome,
};
use dagmar_interpreter::rules::NodeDecision;
use dagmar_run_log::delivery::{DeliveryChange, DeliveryKey, DeliveryKind, DestinationId, OwedRun};
use dagmar_run_log::{ApprovalDecision, RunStatus};
use dagmar_scheduler::command::{HistoryLookup, ImportRun, RetryStep, SubmitRun, WorkerHello};
use dagmar_scheduler::namespaces::{NamespaceChange, NamespaceSetting};
use dagmar_state_types::fields;
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart, decode_parameters};
use dagmar_state_types::reply::Reply;
use dagmar_state_types::ruleset::Ruleset;
use dagmar_state_types::stored::{Pack, Reader, RestoreError, StoredError, Writer};
use dagmar_types::collections::SortedSet;
use dagmar_types::envelope::{self, EnvelopeError, EnvelopeKind, VersionMismatch, seal};
use dagmar_types::graph::{
    AlertEvent, AlertRule, ObjectTrigger, PipelineSettings, ScheduleTrigger, Triggers,
};
use dagmar_types::ids::{
    ClusterId, Digest, Fence, HistoryPosition, Incarnation, LogIndex, RequestId, RunId, RunNo,
    Session, Term, WorkerId,
};
use dagmar_types::lease::{
    Barrier, BarrierNotice, ExitReason, HeldFence, LeaseState, LogRange, Outcome, ReturnedLease,
    TrialStatus,
};
use dagmar_types::member::{Grants, MemberId, MemberName, TokenId};
use dagmar_types::namespace::{Namespace, NamespaceSet};
use dagmar_types::output::{OutputSource, OutputValue};
use dagmar_types::partition::{
    Dependency, PartitionId, PartitionNo, PartitionRange, Partitioning, Period,
};
use dagmar_types::reference::ReferenceSource;
use dagmar_types::role::Role;
use dagmar_types::rule_level::{LEVEL, LEVEL_MIN, TEST_LEVEL};
use dagmar_types::time::{LogTime, Span, WallTime};
use dagmar_types::usage::{Enforcement, ResourceUsage};
use dagmar_types::value::Value;

use super::*;
use crate::State;
use crate::audit::{AuditKey, AuditOutcome, AuditRecord};
use crate::command::{Command, CommandBatch, LogPosition};
use crate::members::{
    Administrator, Authorization, Invitation, KeyId, MemberChange, NewToken, Principal, SsoSubject,
};
use crate::tests::builder::{graph, map, stub, task};
use crate::tests::calls;
use crate::tests::harness::{Harness, WORKER, hello};
use crate::tests::quotas::{many, named};

const WALL: WallTime = WallTime(1_700_000_000_000_000);

fn outcome(fence: u64, ending: TrialStatus) -> Outcome {
    Outcome {
        fence: Fence(fence),
        status: ending,
        started_at: WallTime(WALL.0 - 70_000),
        duration: Span(900),
        outputs: Vec::new(),
        artifacts: Vec::new(),
        metadata: Default::default(),
        log: None,
        last_lines: "".into(),
        usage: None,
    }
}

/// A batch with one command of every kind.
fn batch_with_all_commands() -> CommandBatch {
    let ruleset = Ruleset {
        prefetch_window: Span(7),
        crash_limit: 9,
        ..Ruleset::baseline()
    };
    let mut commands = worker_commands();
    commands.extend(run_commands());
    commands.extend(backfill_commands());
    commands.extend(team_commands());
    commands.extend(
        pipeline_changes()
            .into_iter()
            .map(|change| change.into_command(Namespace::DEFAULT, "nightly").into()),
    );
    commands.extend([
        Command::LeaderUp(Box::new(ruleset)),
        Command::Continue,
        Command::Restored {
            cluster: ClusterId(8),
        },
        Command::Automation(AutomationCommand::AlertDone { number: 300 }),
        Command::SetPool {
            namespace: Namespace::DEFAULT,
            name: "warehouse".into(),
            size: Some(4),
            rate: None,
        },
        Command::TestOnly,
    ]);
    for principal in [
        Principal::ApiToken(TokenId(12)),
        Principal::Certificate(certificate()),
    ] {
        let grants = Grants::new(Role::Operator, &NamespaceSet::single(named("ml")));
        commands.push(Command::Continue.on_behalf_of(&Authorization { principal, grants }));
    }
    commands.push(Command::Checkpointed { fence: Fence(9) });
    commands.push(calls::command(
        WorkerId(7),
        Fence(9),
        3,
        calls::calls_of("one", &[1]),
    ));
    commands.push(Command::DiscardResults {
        run: RunId::new("r"),
        synced: LogIndex(7),
    });
    commands.push(Command::Maintenance { enabled: true });
    commands.push(Command::ObservePool(
        dagmar_scheduler::command::ObservedPool {
            name: "db".to_owned(),
            size: Some(4),
            used_elsewhere: 1,
        },
    ));
    let gpus = dagmar_scheduler::query::StepNeed::Gpus {
        millis: 500,
        count: 2,
    };
    commands.push(Command::ObserveOtherRuns(
        dagmar_scheduler::query::WaitVerdict {
            kept: [(gpus, vec!["r/f".to_owned()])].into(),
            victim: Some(Fence(9)),
        },
    ));
    commands.push(Command::AtBarrier {
        worker: WorkerId(7),
        notice: BarrierNotice {
            fence: Fence(9),
            barrier: Barrier::Start,
            address: "10.0.0.1:4000".parse().ok(),
            checkpoint: None,
        },
    });
    commands.extend(release_commands());
    for outcome in [Ok(Payload::Inline(vec![1])), Err("no alias".to_owned())] {
        let run = RunNo(4);
        commands.push(Command::SupplyReferences { run, outcome });
    }
    commands.push(Command::Automation(AutomationCommand::Results {
        namespace: Namespace::DEFAULT,
        change: Box::new(dagmar_results::RegistryChange::Forget(vec![RunId::new(
            "r",
        )])),
    }));
    for change in delivery_changes() {
        commands.push(Command::Automation(AutomationCommand::Delivery {
            namespace: Namespace::DEFAULT,
            change: Box::new(change),
        }));
    }

    CommandBatch {
        term: Term(3),
        at: LogTime(1_000_000),
        wall: WALL,
        commands,
    }
}

fn release_commands() -> [Command; 2] {
    let origin = ReleaseOrigin {
        author: "anna".into(),
        project: "elt".into(),
        directory: "jobs".into(),
        commit: "c0ffee".into(),
    };
    let update = PipelineUpdate {
        before: Some(RolloutState {
            version: 2,
            membership: Membership::Released,
        }),
        activation: None,
        membership: Membership::Withdrawn,
    };
    [
        ReleaseAction::Deploy(origin),
        ReleaseAction::RollBack { number: 3 },
    ]
    .map(|action| {
        let change = ReleaseChange {
            request: RequestId(6),
            action,
            next_number: 4,
            updates: [("nightly".into(), update.clone())].into(),
        };
        change.into_command(Namespace::DEFAULT).into()
    })
}

fn delivery_changes() -> Vec<DeliveryChange> {
    let destinations = DeliveryKind::ALL.map(|kind| DestinationId {
        kind,
        address: Digest::of(b"address"),
    });
    let owed = OwedRun {
        run: RunId::new("r"),
        generation: 1,
        ended_at: WALL,
        destinations: destinations.to_vec(),
    };
    vec![
        DeliveryChange::Owe(owed.clone()),
        DeliveryChange::Attempted {
            key: DeliveryKey {
                run: owed.run.clone(),
                destination: destinations[0],
            },
            ticket: 2,
            failure: None,
        },
        DeliveryChange::Repeat(Some(owed.run.clone())),
        DeliveryChange::Dismiss(None),
        DeliveryChange::Relist {
            ticket: 3,
            until: WALL,
            runs: vec![owed],
        },
    ]
}

/// Commands about namespaces, members and the audit log, all of which succeed in this order.
fn team_commands() -> Vec<Command> {
    let namespaces = [
        ("ml", NamespaceChange::Create(Vec::new())),
        ("ml", NamespaceChange::Update(namespace_settings())),
        ("old", NamespaceChange::Create(Vec::new())),
        ("old", NamespaceChange::Remove),
    ];
    let record = |outcome| AuditRecord {
        key: AuditKey {
            time: WALL,
            nonce: 5,
        },
        caller: "anna".into(),
        address: "192.0.2.7".into(),
        namespace: Some(named("ml")),
        method: "CancelRun".into(),
        details: [("run_id".to_owned(), "train-7".to_owned())].into(),
        outcome,
        reason: "r".into(),
        count: 2,
    };

    namespaces
        .into_iter()
        .map(|(name, change)| Command::Namespace {
            namespace: named(name),
            change,
        })
        .chain(
            member_changes()
                .into_iter()
                .map(|change| Command::Member(Box::new(change))),
        )
        .chain([
            Command::AuditChange(Box::new(record(AuditOutcome::Succeeded))),
            Command::Audit(vec![
                record(AuditOutcome::Denied),
                record(AuditOutcome::Failed),
            ]),
            Command::AuditStored { position: 1 },
        ])
        .collect()
}

fn namespace_settings() -> Vec<NamespaceSetting> {
    vec![
        NamespaceSetting::Description("models".into()),
        NamespaceSetting::Weight(3),
        NamespaceSetting::CpuMillis(Some(4_000)),
        NamespaceSetting::Gpus(Some(4)),
        NamespaceSetting::Memory(Some(1 << 30)),
        NamespaceSetting::LiveRuns(Some(1)),
    ]
}

fn member_changes() -> Vec<MemberChange> {
    let ml = || NamespaceSet::Only([named("ml")].into());
    let grants = Grants::new(Role::Admin, &NamespaceSet::All);
    let by = || Administrator {
        id: None,
        name: "root".into(),
        grants: grants.clone(),
    };

    let token = |id| NewToken {
        id: TokenId(id),
        expires_at: WALL.plus(Span::from_secs(3_600)),
    };
    let invite = |id: u64, name: &str, role: Role, max_uses| {
        MemberChange::Invite(Invitation {
            by: by(),
            new_id: MemberId(id),
            name: name.into(),
            role,
            scope: ml(),
            labels: (role == Role::Worker).then(|| [("zone".to_owned(), "a".to_owned())].into()),
            reuse: false,
            token: token(10 + id),
            max_uses,
        })
    };

    let sign_in = |id| MemberChange::SignIn {
        new_id: MemberId(5),
        name: "eva".into(),
        subject: SsoSubject {
            issuer: "https://idp".into(),
            subject: "e1".into(),
        },
        grants: Grants::new(Role::Viewer, &ml()),
        token: token(id),
    };

    vec![
        invite(1, "anna", Role::Submitter, Some(1)),
        invite(2, "ci", Role::Operator, None),
        invite(3, "fleet", Role::Worker, Some(9)),
        invite(4, "bob", Role::Viewer, Some(1)),
        MemberChange::Redeem {
            token: TokenId(11),
            key: KeyId(8),
        },
        MemberChange::Renew {
            member: MemberId(1),
        },
        sign_in(15),
        sign_in(16),
        MemberChange::SignOut { token: TokenId(15) },
        MemberChange::Demote {
            subject: SsoSubject {
                issuer: "https://other.example.com".into(),
                subject: "18".into(),
            },
            grants: Grants::new(Role::Viewer, &NamespaceSet::All),
        },
        MemberChange::RegisterExternal {
            new_id: MemberId(6),
            name: "ops".into(),
            role: Role::Admin,
        },
        MemberChange::SetRole {
            by: by(),
            member: "anna".into(),
            role: Some(Role::Admin),
            scope: ml(),
        },
        MemberChange::Revoke {
            by: by(),
            target: "bob".into(),
        },
        MemberChange::Remove {
            by: by(),
            member: "bob".into(),
        },
        MemberChange::RevokeWorker {
            by: by(),
            worker: WorkerId(99),
        },
    ]
}

fn run_commands() -> Vec<Command> {
    let digest = Digest([7; 32]);
    let run = RunId::new("greedy-yonath-1608");
    let submit = SubmitRun {
        request: RequestId(3),
        run: run.clone(),
        is_generated_id: true,
        tag: "t".into(),
        graph: Payload::Inline(vec![1, 2, 3]),
        parameters: Payload::Staged(digest),
        context: Default::default(),
        history: HistoryLookup {
            position: HistoryPosition(8),
            run: Some((RunStatus::Failed, WALL)),
            last_suffix: 2,
        },
    };
    let request = RequestId(4);
    let steps = Payload::Inline(vec![4, 5]);
    let mut commands = vec![
        Command::Submit(submit.clone()),
        Command::Import(Box::new(ImportRun {
            submit,
            generation: 3,
            steps,
        })),
        Command::Cancel {
            namespace: Namespace::DEFAULT,
            request,
            run: run.clone(),
            reason: "r".into(),
        },
        Command::Pause {
            namespace: Namespace::DEFAULT,
            request,
            run: run.clone(),
            by: Some("anna".to_owned()),
        },
        Command::RetryStep(RetryStep {
            namespace: Namespace::DEFAULT,
            request,
            run: run.clone(),
            path: "map.3".to_owned(),
            by: None,
        }),
        Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![RunNo(5)],
        },
    ];
    for part in [
        StagedPart::Graph,
        StagedPart::Parameters,
        StagedPart::Steps,
        StagedPart::List,
    ] {
        commands.push(Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part,
                digest,
                offset: 1,
                total: 300,
                bytes: vec![0, 255],
            },
        });
    }

    for decision in [
        NodeDecision::True,
        NodeDecision::Approval(ApprovalDecision {
            is_approved: true,
            user: "anna".into(),
            comment: "fine".into(),
            decided_at: WALL,
        }),
        NodeDecision::False,
        NodeDecision::Blocked,
        NodeDecision::WaitUntil(WALL),
        NodeDecision::Error("no parameter".into()),
        NodeDecision::Section(Payload::Inline(vec![6, 7])),
        NodeDecision::Items(Payload::Staged(digest)),
    ] {
        commands.push(Command::Decided {
            run: RunNo(4),
            node: 5,
            ticket: 600,
            decision,
        });
    }
    commands
}

fn all_pipeline_settings() -> PipelineSettings {
    let time_zone = "Europe/Oslo".to_owned();
    let first = PartitionNo(-3);
    let schedule = ScheduleTrigger {
        cron: "0 2 * * *".into(),
        time_zone: Some(time_zone.clone()),
    };
    PipelineSettings {
        partition: Some(Partitioning {
            name: "day".into(),
            period: Period::Day,
            first,
            time_zone,
            dimension: None,
            max_per_run: 31,
        }),
        triggers: Triggers {
            schedule: Some(schedule),
            success: vec![Dependency::on("ingest")],
            catch_up: Some(Span(7)),
            objects: Some(ObjectTrigger {
                url: "s3://in/".into(),
                poll_interval: Span(8),
            }),
        },
        max_runs: Some(3),
        deadline: Some(Span(9)),
        refresh: Some(Span(10)),
        referenced: vec![Dependency::on("model")],
        notify: vec![AlertRule {
            events: AlertEvent::ALL.into(),
            notifier: "team".into(),
        }],
    }
}

fn pipeline_changes() -> Vec<PipelineChange> {
    let request = RequestId(5);
    let partition = PartitionNo(20_000);
    let activate = |version| {
        PipelineChange::Activate(Activation {
            request,
            replaces: Some(1),
            first_expected: Some(partition),
            reset: true,
            version,
            description: "d".into(),
            settings: all_pipeline_settings(),
            children: vec!["report".into()],
            next_time: Some(WALL),
            objects: Some(ObjectWatch {
                since: WALL,
                seen: Default::default(),
            }),
        })
    };

    vec![
        activate(NewVersion::Deployed(PipelineVersion {
            number: 2,
            template: Digest([6; 32]),
            parameters: Digest([7; 32]),
            open_parameters: vec!["order".into()],
            references: vec![ReferenceSource::Alias("churn@prod".into())],
            created: WALL,
            author: ("anna".into(), "admin".into()),
            commit: "c0ffee".into(),
            is_dirty: true,
            has_remote: true,
            project: "elt".into(),
            file: "nightly.yaml".into(),
        })),
        activate(NewVersion::RolledBack { number: 1 }),
        PipelineChange::AdoptVersion {
            version: 2,
            by: "anna".into(),
        },
        PipelineChange::Pause {
            by: Some("anna".into()),
        },
        PipelineChange::Remove,
        PipelineChange::Adopt(AdoptionChange {
            seen: Stamp(8),
            ranges: vec![PartitionRange {
                key: None,
                first: partition,
                last: partition,
            }],
            replaced: Vec::new(),
            action: AdoptionAction::Adopt {
                author: "anna".into(),
                reason: "from Airflow".into(),
            },
        }),
        PipelineChange::RemoveRuns(vec![RemovedBuild {
            partition: Some(partition.into()),
            run: RunId::new("daily"),
            generation: 1,
        }]),
        PipelineChange::Observe(Observation {
            seen: Stamp(8),
            finding: Finding::Ready([(partition.into(), WALL)].into()),
        }),
        PipelineChange::Tick(ScheduleTick {
            version: 2,
            previous_next_time: Some(WallTime(1)),
            times: vec![WallTime(2)],
            missed: Some(MissedTimes {
                first: WallTime(1),
                count: 4,
            }),
            until: WallTime(3),
            next_time: Some(WallTime(4)),
        }),
        PipelineChange::PlanInputs {
            run: RunNo(7),
            plan: InputPlan {
                seen: Stamp(8),
                inputs: vec![Input {
                    pipeline: "ingest".into(),
                    partitions: Some(InputPartitions::single(partition.into())),
                }],
                period_inputs: vec![Vec::new()],
            },
        },
        PipelineChange::Objects(ObjectBatch {
            url: "s3://b/".into(),
            partitioning: None,
            objects: Vec::new(),
            since: WALL,
        }),
    ]
}

fn backfill_commands() -> Vec<Command> {
    let partition = PartitionId::from(PartitionNo(20_000));
    let mut changes = Vec::new();
    for (filter, scope) in [
        (BackfillFilter::All, BackfillScope::OnlyDownstream),
        (BackfillFilter::Missing, BackfillScope::Selected),
        (BackfillFilter::Failed, BackfillScope::Selected),
        (BackfillFilter::Stale, BackfillScope::WithDownstream),
    ] {
        let request = BackfillRequest {
            pipeline: Some("daily".into()),
            periods: Some("a..b".into()),
            keys: vec!["acme".into()],
            filter,
            version: Some(2),
            scope,
            rebuilds_inputs: true,
            steps: vec!["load".into()],
            max_runs: 3,
            author: "anna".into(),
        };
        let target = BackfillTarget {
            partition: partition.clone(),
            is_selected: true,
        };
        let pipelines = vec![PipelineTargets {
            name: "daily".into(),
            targets: [target].into(),
        }];
        let plan = Box::new(BackfillPlan {
            request,
            seen: Stamp(2),
            pipelines,
        });
        changes.push(BackfillChange::Create {
            request: RequestId(7),
            plan,
        });
    }

    let states = [
        BackfillState::Running,
        BackfillState::Paused,
        BackfillState::Cancelled,
        BackfillState::Finished,
    ];
    changes.extend(states.map(|state| BackfillChange::SetState { id: 9, state }));

    let outcomes = [
        TargetOutcome::Succeeded,
        TargetOutcome::Failed,
        TargetOutcome::Blocked,
        TargetOutcome::Skipped,
    ];
    let targets = outcomes.map(|outcome| ClosedTarget {
        pipeline: "daily".into(),
        partition: partition.clone(),
        outcome,
        reason: Some("why".into()),
    });
    changes.push(BackfillChange::Close {
        id: 9,
        targets: targets.into(),
    });
    changes
        .into_iter()
        .map(|change| change.into_command(Namespace::DEFAULT).into())
        .collect()
}

fn certificate() -> MemberName {
    MemberName {
        cluster: "c".into(),
        role: Role::Worker,
        name: "ab".into(),
        id: Some(MemberId(3)),
    }
}

fn worker_commands() -> Vec<Command> {
    let worker = WorkerId(0x0123_4567_89ab_cdef);
    let states = [
        LeaseState::Queued,
        LeaseState::Running,
        LeaseState::Finished,
        LeaseState::Gone,
    ];
    let held = (5..)
        .map(Fence)
        .zip(states)
        .map(|(fence, state)| HeldFence { fence, state });
    let hello = WorkerHello {
        worker,
        incarnation: Incarnation {
            number: 2,
            nonce: 9,
        },
        name: "w".into(),
        cpu_millis: 4_000,
        labels: vec![("zone".into(), "a".into())],
        held: held.collect(),
        local_session: Some(Session(1)),
        lost_after: Some(Span(60)),
        unhealthy_reason: Some("its disk is full".to_owned()),
        binary_version: "1.2.3".into(),
        enforcement: Enforcement::CgroupV2,
        namespaces: NamespaceSet::All,
        protocol_version: 1,
        resources: vec![("memory".into(), 1 << 30)],
        enforces_pools: false,
        certificate: Some(certificate()),
    };
    let incarnation = hello.incarnation;
    let session = Session(1 << 32);
    let started = vec![Fence(5)];
    let unsent = vec![Fence(6), Fence(4)];
    let reacquire = vec![Fence(5), Fence(8)];
    let returned = vec![
        ReturnedLease::new(Fence(9), true),
        ReturnedLease::not_staged(Fence(5), "no space"),
    ];
    vec![
        Command::Hello(hello),
        Command::WorkerSuspended { worker, session },
        Command::WorkerLost {
            worker,
            started,
            unsent,
        },
        Command::Outcomes {
            worker,
            outcomes: outcomes(),
        },
        Command::Returned {
            worker,
            incarnation,
            returned,
        },
        Command::Drain {
            worker,
            enabled: true,
        },
        Command::RemoveWorker { worker },
        Command::WorkerReady {
            worker,
            incarnation,
            session,
            reacquire,
        },
    ]
}

/// One outcome of every ending, and one with all optional fields.
fn outcomes() -> Vec<Outcome> {
    let mut full = outcome(7, TrialStatus::Failed(ExitReason::NotStarted(-2)));
    let value = Value::infer("[1, 2]");
    full.outputs.push(OutputValue {
        name: "x".into(),
        value,
        source: OutputSource::Variable,
    });
    full.artifacts
        .push(crate::tests::harness::artifact("model", "weights"));
    full.log = Some(LogRange {
        fence: Fence(7),
        segment: 1,
        offset: 2,
        length: 3,
        dropped_bytes: 4,
        ..LogRange::default()
    });
    full.metadata.trace = Some(Digest([7; 32]));
    full.last_lines = "oh".into();
    full.usage = Some(ResourceUsage {
        cpu_time: Span(1),
        peak_memory: 2,
        requested_cpu_millis: 3,
        requested_memory: 4,
    });
    let results = [
        TrialStatus::Succeeded,
        TrialStatus::Cancelled,
        TrialStatus::Failed(ExitReason::Code(3)),
        TrialStatus::Failed(ExitReason::Signal(9)),
        TrialStatus::Failed(ExitReason::TimeLimit),
        TrialStatus::Failed(ExitReason::InvalidOutput),
        TrialStatus::Failed(ExitReason::OutOfMemory),
        TrialStatus::Failed(ExitReason::ProcessLimit),
        TrialStatus::Failed(ExitReason::OutOfDisk),
    ];
    (100..)
        .zip(results)
        .map(|(f, e)| outcome(f, e))
        .chain([full])
        .collect()
}

/// Fails unless there is a sample of each variant of the enum `T`.
#[track_caller]
fn assert_every_variant<T: bincode::Encode + bincode::Decode<()>>(samples: &[T]) {
    let config = bincode::config::standard();
    let tag = |sample: &T| bincode::encode_to_vec(sample, config).unwrap()[0];
    let tags: SortedSet<u8> = samples.iter().map(tag).collect();
    let unused = (0..u8::MAX).find(|tag| !tags.contains(tag)).unwrap();
    let decoded = bincode::decode_from_slice::<T, _>(&[unused], config);
    let is_unknown = matches!(decoded, Err(DecodeError::UnexpectedVariant { .. }));
    assert!(
        is_unknown,
        "no golden batch has variant {unused} of {}",
        std::any::type_name::<T>()
    );
}

#[test]
fn the_golden_batch_has_every_command() {
    let commands = batch_with_all_commands().commands;
    assert_every_variant(&commands);
    let automation = commands.into_iter().filter_map(|command| match command {
        Command::Automation(command) => Some(command),
        _ => None,
    });
    assert_every_variant(&Vec::from_iter(automation));
    assert_every_variant(&pipeline_changes());
    assert_every_variant(&member_changes());
    assert_every_variant(&namespace_settings());
}

#[test]
fn a_batch_with_all_commands_matches_the_golden_file() {
    let mut bytes = Vec::new();
    encode_batch(&batch_with_all_commands(), &mut bytes);
    let golden = dagmar_support::golden::frozen("batch-v12.bin", &bytes);
    assert_eq!(decode_batch(&golden), Ok(batch_with_all_commands()));
}

/// A harness with runs in every phase. It does not depend on the constants of this build.
fn busy_harness() -> Harness {
    let mut harness = Harness::empty();
    let leader = Command::LeaderUp(Box::new(Ruleset::baseline()));
    harness.apply(vec![leader, Command::Hello(hello(WORKER, 1, 3))]);
    let items = map(
        "m",
        "xs",
        &[task("s").attempts(2).backoff(Span::from_secs(9)), stub("t")],
    );
    let steps = [
        items.on_failure("h"),
        task("h"),
        task("big").cpus(9_000),
        task("z").next("success"),
    ];
    harness.submit(&graph(&steps), &[("xs", "[1, \"two\", {\"k\": [3]}]")]);
    harness.succeed(
        "m.0.s",
        &[("y", "\"a value that is written once\""), ("~z", "1")],
    );
    harness.fail("m.1.s");
    harness.succeed("z", &[]);
    let ended = harness.submit(&graph(&[stub("a")]), &[]);
    let part = StagedPart::Parameters;
    let digest = Digest([9; 32]);
    let stage = Command::Stage {
        namespace: Namespace::DEFAULT,
        chunk: StagedChunk {
            part,
            digest,
            offset: 0,
            total: 9,
            bytes: vec![1, 2],
        },
    };
    harness.apply(vec![
        Command::Archived {
            namespace: Namespace::DEFAULT,
            runs: vec![ended],
        },
        stage,
    ]);
    let stopped = harness.submit(&graph(&[task("a").next("b"), task("b")]), &[]);
    harness.cancel(stopped);

    let replies = harness.apply(team_commands());
    assert!(
        replies.iter().all(|reply| *reply == Reply::Done),
        "{replies:?}"
    );

    // The teams compete for CPUs by weight. The second run of `ml` waits for its run quota, and the
    // steps of `etl` for its CPU quota.
    harness.configure("etl", &[NamespaceSetting::CpuMillis(Some(1_000))]);
    for namespace in ["ml", "etl", "ml"] {
        harness.submit_to(namespace, &many(6, |step| step));
    }
    harness
}

fn snapshot(state: &mut State) -> Vec<u8> {
    let mut bytes = Vec::new();
    let written = state.freeze().write(&mut |chunk| {
        bytes.extend_from_slice(chunk);
        Ok(())
    });
    written.expect("writing to memory cannot fail");
    bytes
}

#[test]
fn a_snapshot_matches_the_golden_file() {
    let bytes = snapshot(&mut busy_harness().state);
    let golden = dagmar_support::golden::frozen("snapshot-v12.bin", &bytes);
    let restored = State::restore([golden]).unwrap();
    assert_eq!(restored.check(), Ok(()));
    assert_eq!(
        restored.run(RunNo(1)).map(|run| run.counts().succeeded),
        Some(5)
    );
}

#[test]
fn entries_and_snapshots_of_other_levels_are_refused() {
    let mut entry = Vec::new();
    encode_batch(&batch_with_all_commands(), &mut entry);
    let chunk = snapshot(&mut State::new());

    for found in [LEVEL_MIN as u16 - 1, LEVEL as u16 + 1] {
        let resealed = |kind, bytes: &[u8]| seal(kind, found, &bytes[envelope::HEADER_BYTES..]);
        let refusal = |kind: EnvelopeKind| {
            EnvelopeError::UnsupportedVersion(VersionMismatch {
                kind: kind as u16,
                found,
                supported: LEVEL as u16,
            })
        };
        assert_eq!(
            decode_batch(&resealed(EnvelopeKind::Batch, &entry)),
            Err(refusal(EnvelopeKind::Batch).into())
        );
        assert_eq!(
            State::restore([resealed(EnvelopeKind::SnapshotChunk, &chunk)]).err(),
            Some(RestoreError::Envelope(refusal(EnvelopeKind::SnapshotChunk)))
        );
    }
}

#[test]
fn a_field_of_a_later_version_is_left_out_of_earlier_ones() {
    #[derive(Debug, PartialEq)]
    struct Row {
        old: u32,
        new: u32,
    }
    fields!(Row { old; 65_535: new });

    let round_trip = |level: u32| {
        let mut chunk = None;
        let mut sink = |bytes: &[u8]| {
            chunk = Some(bytes.to_vec());
            Ok(())
        };
        let mut writer = Writer::new(level as u16, &mut sink);
        Row { old: 1, new: 2 }.pack(&mut writer);
        writer.finish().unwrap();
        Row::unpack(&mut Reader::new(&mut || chunk.take())).unwrap()
    };
    assert_eq!(round_trip(LEVEL), Row { old: 1, new: 0 });
    assert_eq!(round_trip(TEST_LEVEL), Row { old: 1, new: 2 });
}

#[test]
fn a_snapshot_that_lacks_the_class_of_a_lease_is_refused() {
    let mut state = busy_harness().state;
    state.scheduler.placer.classes.clear();
    let refused = RestoreError::Malformed("a reference to an undefined scheduling class");
    assert_eq!(State::restore([snapshot(&mut state)]).err(), Some(refused));
}

#[test]
fn a_snapshot_that_lacks_the_worker_of_a_process_is_refused() {
    let mut state = busy_harness().state;
    let (fence, _) = state.leases.iter().find(|(_, row)| row.is_live).unwrap();
    let mut lease = state.scheduler.leases.remove(fence).unwrap();
    lease.process = Some(fence);
    state.scheduler.leases.load(fence, lease);
    state.scheduler.workers = State::new().scheduler.workers;

    let refused = RestoreError::Malformed("a process whose worker is missing");
    assert_eq!(State::restore([snapshot(&mut state)]).err(), Some(refused));
}

#[test]
fn the_outcome_of_a_small_trial_is_small() {
    let size = |count: u64| {
        let first = 3_000_000_000;
        let outcomes = (first..first + count).map(|fence| outcome(fence, TrialStatus::Succeeded));
        let command = Command::Outcomes {
            worker: WorkerId(u128::MAX),
            outcomes: outcomes.collect(),
        };
        let batch = CommandBatch {
            commands: vec![command],
            ..batch_with_all_commands()
        };
        let mut bytes = Vec::new();
        encode_batch(&batch, &mut bytes);
        bytes.len() as u64
    };

    let bytes_per_outcome = (size(200) - size(100)) / 100;
    assert!(
        bytes_per_outcome <= 24,
        "{bytes_per_outcome} bytes an outcome"
    );
}

#[test]
fn corrupt_or_incomplete_data_is_refused() {
    let mut bytes = Vec::new();
    encode_batch(&batch_with_all_commands(), &mut bytes);
    bytes[40] ^= 4;
    assert!(matches!(
        decode_batch(&bytes),
        Err(StoredError::Envelope(_))
    ));

    let mut chunks: Vec<Vec<u8>> = Vec::new();
    let mut state = State::new();
    let digest = Digest::of(&vec![5; 3 << 20]);
    for offset in (0..3 << 20).step_by(1 << 16) {
        let bytes = vec![5; 1 << 16];
        let part = StagedPart::Parameters;
        let stage = Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part,
                digest,
                offset,
                total: 3 << 20,
                bytes,
            },
        };
        let index = LogIndex(state.last_applied().0 + 1);
        let position = LogPosition {
            index,
            term: Term(1),
        };
        let batch = CommandBatch {
            term: Term(1),
            at: LogTime(0),
            wall: WALL,
            commands: vec![stage],
        };
        state.apply(position, batch, &mut Default::default());
    }

    let write = |chunk: &[u8]| {
        chunks.push(chunk.to_vec());
        Ok(())
    };
    let mut write = write;
    state
        .freeze()
        .write(&mut write)
        .expect("writing to memory cannot fail");
    assert!(chunks.len() > 3 && chunks.iter().all(|chunk| chunk.len() <= 1 << 20));
    assert!(State::restore(&chunks).is_ok());

    let short = chunks.len() - 1;
    assert_eq!(
        State::restore(&chunks[..short]).err(),
        Some(RestoreError::Truncated)
    );

    let order = Some(RestoreError::OutOfOrder {
        expected: 1,
        found: 2,
    });
    chunks.remove(1);
    assert_eq!(State::restore(&chunks).err(), order);

    chunks[0][30] ^= 1;
    assert!(matches!(
        State::restore(&chunks).err(),
        Some(RestoreError::Envelope(_))
    ));
}

/// The body has a valid checksum and a length that no memory could hold.
#[test]
fn an_excessive_length_is_refused_before_allocation() {
    let mut body = vec![0, 0, 0];
    body.push(253);
    body.extend(u64::MAX.to_le_bytes());
    let sealed = seal(EnvelopeKind::Batch, LEVEL as u16, &body);
    assert!(matches!(
        decode_batch(&sealed),
        Err(StoredError::Malformed(_))
    ));
    assert!(matches!(
        decode_parameters(&body[3..]),
        Err(StoredError::Malformed(_))
    ));
}

/// Without a limit, a chain of views this deep would overflow the stack.
#[test]
fn an_excessively_deep_view_is_refused() {
    use dagmar_types::scope::ValueView;

    let read = |depth: usize| {
        // One link: the kind of its entry, a name, its value, its rank, and the view to its left.
        let links = [1, 0, 2, b'x', 2, b'1', 0].repeat(depth);
        let head = [0, 0, 0, 0, 1].to_vec();
        let body = [head, links, vec![0; depth + 1]].concat();
        let mut chunk = Some(seal(EnvelopeKind::SnapshotChunk, LEVEL as u16, &body));
        let mut next = || chunk.take();
        ValueView::unpack(&mut Reader::new(&mut next)).map(|_| ())
    };

    assert_eq!(read(100), Ok(()));
    assert_eq!(
        read(100_000),
        Err(RestoreError::Malformed("a view that is nested too deeply"))
    );
}
