//! What a namespace owns: the same names mean different things in another one.

use dagmar_automation::deployment::{Activation, NewVersion, PipelineChange};
use dagmar_interpreter::query::DecisionKind;
use dagmar_interpreter::state::budget::Threshold;
use dagmar_interpreter::state::footprint;
use dagmar_scheduler::command::SubmitRun;
use dagmar_scheduler::namespaces::NamespaceChange;
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart};
use dagmar_state_types::reply::{NamespaceRefusal, PipelineRefusal, Refusal, Reply};
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::graph::{self, Graph, PipelineSettings, Wait};
use dagmar_types::ids::{Digest, RequestId, RunId, RunNo};
use dagmar_types::namespace::Namespace;

use super::builder::{graph, task, wait};
use super::harness::Harness;
use crate::command::Command;

fn two_teams() -> (Harness, [Namespace; 2]) {
    let mut harness = Harness::new(8);
    let teams = ["ml", "etl"].map(|name| name.parse::<Namespace>().unwrap());
    for namespace in teams.clone() {
        apply(
            &mut harness,
            Command::Namespace {
                namespace,
                change: NamespaceChange::Create(Vec::new()),
            },
        );
    }
    (harness, teams)
}

fn apply(harness: &mut Harness, command: Command) -> Reply {
    let reply = harness.apply(vec![command]).remove(0);
    harness.settle();
    reply
}

fn submission(
    harness: &mut Harness,
    namespace: &Namespace,
    id: &str,
    graph: &Graph,
    deployment: Option<RunDeployment>,
) -> SubmitRun {
    let context = RunContext {
        namespace: namespace.to_field(),
        deployment,
        ..Default::default()
    };
    harness.expect_run(graph);
    SubmitRun {
        context: context.to_bytes().to_vec(),
        ..harness.submission(id, graph, &[])
    }
}

fn submit(harness: &mut Harness, namespace: &Namespace, id: &str, graph: &Graph) -> Reply {
    let submit = submission(harness, namespace, id, graph, None);
    apply(harness, Command::Submit(submit))
}

fn deploy(harness: &mut Harness, namespace: &Namespace, name: &str, upstream: &[&str]) -> Reply {
    let mut settings = PipelineSettings::default();
    settings.triggers.success = upstream
        .iter()
        .copied()
        .map(dagmar_types::partition::Dependency::on)
        .collect();
    let activation = Activation {
        reset: false,
        first_expected: None,
        request: RequestId(1_000 + u128::from(harness.state.last_applied().0)),
        replaces: None,
        version: NewVersion::Deployed(Default::default()),
        description: String::new(),
        settings,
        children: Vec::new(),
        next_time: None,
        objects: None,
    };
    apply(
        harness,
        PipelineChange::Activate(activation)
            .into_command(namespace.clone(), name)
            .into(),
    )
}

#[test]
fn run_ids_and_request_ids_do_not_collide() {
    let (mut harness, [ml, etl]) = two_teams();
    let run = RunId::new("r");
    for (number, namespace) in [(1, &ml), (2, &etl), (1, &ml)] {
        let submit = submission(
            &mut harness,
            namespace,
            "r",
            &graph(&[task(namespace.as_str())]),
            None,
        );
        let reply = apply(
            &mut harness,
            Command::Submit(SubmitRun {
                request: RequestId(7),
                ..submit
            }),
        );
        assert_eq!(
            reply,
            Reply::Submitted {
                run: run.clone(),
                number: RunNo(number)
            }
        );
    }

    let cancel = |namespace| Command::Cancel {
        namespace,
        request: RequestId(8),
        run: run.clone(),
        reason: String::new(),
    };

    assert_eq!(
        apply(&mut harness, cancel(Namespace::DEFAULT)),
        Reply::Refused(Refusal::NoSuchRun { run: run.clone() })
    );

    apply(&mut harness, cancel(etl));
    assert_eq!(harness.cancels, [harness.fence("etl")]);
}

#[test]
fn each_namespace_has_its_own_history() {
    let (mut harness, [ml, etl]) = two_teams();
    for namespace in [&ml, &etl] {
        submit(&mut harness, namespace, "r", &graph(&[task("a")]));
        harness.succeed("a", &[]);
    }

    apply(
        &mut harness,
        Command::Archived {
            namespace: ml.clone(),
            runs: vec![RunNo(1), RunNo(2)],
        },
    );
    let seen = [&ml, &etl].map(|namespace| {
        let view = harness.state.within(namespace);
        (
            view.history_position().0,
            view.runs().count(),
            view.find_summary(&RunId::new("r")).is_some(),
        )
    });
    assert_eq!(seen, [(1, 0, true), (0, 1, false)]);
}

#[test]
fn staged_payloads_and_their_capacity_are_not_shared() {
    let (mut harness, [ml, etl]) = two_teams();
    let steps = graph(&[task("a")]);
    let bytes = graph::encode(&steps);

    // A payload counts twice.
    let capacity = (Threshold::RefuseAll.bytes(&harness.state.ruleset) - footprint::PAYLOAD) / 2;
    let digest = Digest::of(&bytes);
    let total = bytes.len() as u64;
    let stage = |namespace: &Namespace, digest, total| Command::Stage {
        namespace: namespace.clone(),
        chunk: StagedChunk {
            part: if total == capacity {
                StagedPart::List
            } else {
                StagedPart::Graph
            },
            digest,
            offset: 0,
            total,
            bytes: bytes.clone(),
        },
    };

    let commands = vec![
        stage(&etl, Digest([1; 32]), capacity),
        stage(&etl, digest, total),
        stage(&ml, digest, total),
    ];
    let replies = harness.apply(commands);
    assert!(
        matches!(
            replies[..],
            [Reply::Done, Reply::Refused(Refusal::Limit(_)), Reply::Done]
        ),
        "{replies:?}"
    );

    let replies = [etl, ml].map(|namespace| {
        let submit = submission(&mut harness, &namespace, "r", &steps, None);
        apply(
            &mut harness,
            Command::Submit(SubmitRun {
                graph: Payload::Staged(digest),
                ..submit
            }),
        )
    });
    assert!(matches!(
        replies,
        [Reply::Refused(Refusal::NotStaged), Reply::Submitted { .. }]
    ));
}

#[test]
fn pools_and_mutexes_are_not_shared() {
    let (mut harness, [ml, etl]) = two_teams();
    apply(
        &mut harness,
        Command::SetPool {
            namespace: ml.clone(),
            name: "db".into(),
            size: Some(2),
            rate: None,
        },
    );
    submit(
        &mut harness,
        &ml,
        "r",
        &graph(&[task("a").mutex("m"), task("b").pool("db")]),
    );
    submit(
        &mut harness,
        &etl,
        "r",
        &graph(&[task("c").mutex("m"), task("d").pool("db")]),
    );
    let mut paths = harness.running_paths();
    paths.sort_unstable();
    assert_eq!(paths, ["a", "b", "c"]);

    let seen = [&ml, &etl].map(|namespace| {
        let pool = harness.state.within(namespace).pools().remove(0);
        (
            pool.occupancy.size,
            pool.occupancy.holders.len(),
            pool.waiting,
        )
    });
    assert_eq!(seen, [(Some(2), 1, 0), (None, 0, 1)]);
}

#[test]
fn a_success_triggers_only_the_pipelines_of_its_namespace() {
    let (mut harness, [ml, etl]) = two_teams();
    for namespace in [&ml, &etl] {
        assert_eq!(
            deploy(&mut harness, namespace, "load", &[]),
            Reply::Created(1)
        );
        deploy(&mut harness, namespace, "report", &["load"]);
    }

    let deployment = RunDeployment {
        pipeline: "load".into(),
        version: 1,
        ..Default::default()
    };
    let submit = submission(
        &mut harness,
        &ml,
        "r",
        &graph(&[task("a")]),
        Some(deployment),
    );
    apply(&mut harness, Command::Submit(submit));
    harness.succeed("a", &[]);
    assert_eq!(
        [&ml, &etl].map(|namespace| harness
            .state
            .within(namespace)
            .automation()
            .launches()
            .len()),
        [1, 0]
    );
}

#[test]
fn a_run_cannot_be_the_child_of_one_in_another_namespace() {
    let (mut harness, [ml, etl]) = two_teams();
    let step = wait(
        "c",
        Wait::Run {
            output: None,
            pipeline: "report".into(),
            arguments: Vec::new(),
        },
    );
    submit(&mut harness, &ml, "parent", &graph(&[step]));
    let DecisionKind::Child(request) = harness.state.decision_request(RunNo(1), 0).unwrap().kind
    else {
        panic!("the step needs a child")
    };

    let [foreign, own] = [etl, ml].map(|namespace| {
        let deployment = RunDeployment {
            pipeline: "report".into(),
            parent: Some(request.parent.clone()),
            ..Default::default()
        };
        let submit = submission(
            &mut harness,
            &namespace,
            "child",
            &graph(&[task("a")]),
            Some(deployment),
        );
        apply(&mut harness, Command::Submit(submit))
    });
    assert_eq!(
        foreign,
        Reply::Refused(Refusal::Pipeline(PipelineRefusal::NotDue))
    );
    assert!(matches!(own, Reply::Submitted { .. }));
}

#[test]
fn a_full_outbox_drops_only_its_own_alerts() {
    let (mut harness, [ml, etl]) = two_teams();
    for state in [&mut harness.state, &mut harness.replica] {
        state.scheduler.ruleset.pending_alerts = 1;
        state.scheduler.ruleset.alerts_operator = true;
    }

    for (namespace, id) in [(&ml, "a"), (&etl, "b"), (&etl, "c")] {
        submit(&mut harness, namespace, id, &graph(&[task("a")]));
        harness.fail("a");
    }
    let pending = harness.state.alerts().pending_after(0);
    let alerts = pending.iter().map(|delivery| {
        (
            &delivery.alert.namespace,
            delivery.alert.run().unwrap().as_str(),
        )
    });
    assert_eq!(Vec::from_iter(alerts), [(&ml, "a"), (&etl, "c")]);
}

#[test]
fn a_namespace_is_removed_after_its_pipelines_and_then_accepts_nothing() {
    let (mut harness, [ml, _]) = two_teams();
    let remove = Command::Namespace {
        namespace: ml.clone(),
        change: NamespaceChange::Remove,
    };
    let refused = |reason| {
        Reply::Refused(Refusal::Namespace {
            namespace: ml.clone(),
            reason,
        })
    };

    apply(
        &mut harness,
        Command::SetPool {
            namespace: ml.clone(),
            name: "db".into(),
            size: Some(2),
            rate: None,
        },
    );
    deploy(&mut harness, &ml, "p", &[]);
    assert_eq!(
        apply(&mut harness, remove.clone()),
        refused(NamespaceRefusal::NotEmpty)
    );

    apply(
        &mut harness,
        PipelineChange::Remove.into_command(ml.clone(), "p").into(),
    );
    assert_eq!(apply(&mut harness, remove), Reply::Done);
    assert_eq!(harness.state.within(&ml).pools(), []);
    assert_eq!(
        deploy(&mut harness, &ml, "p", &[]),
        refused(NamespaceRefusal::NotFound)
    );
    assert_eq!(
        submit(&mut harness, &ml, "r", &graph(&[task("a")])),
        refused(NamespaceRefusal::NotFound)
    );
}
