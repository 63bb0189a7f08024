//! Tests of alerts: who gets which, deadlines, and the bounds of the outbox.

use dagmar_automation::alerts::{EndedBuild, OpenFailures, Recipient};
use dagmar_automation::command::AutomationCommand;
use dagmar_automation::deployment::{
    Activation, MissedTimes, NewVersion, PipelineChange, ScheduleTick,
};
use dagmar_run_log::alert::{Alert, AlertSubject, failure_digest};
use dagmar_state_types::ruleset::Ruleset;
use dagmar_types::context::{RunContext, RunDeployment};
use dagmar_types::graph::{AlertEvent, AlertRule, Graph, PipelineSettings};
use dagmar_types::ids::{RequestId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::time::{LogTime, Span, WallTime};

use super::builder::{approval, graph, map, task};
use super::harness::Harness;
use crate::command::Command;

/// The wall time of the harness at its start.
const START: WallTime = WallTime(1_700_000_000_000_000);
const HOUR: Span = Span::from_secs(3_600);

fn alerting(mut graph: Graph) -> Graph {
    let rule = AlertRule {
        events: AlertEvent::ALL.to_vec(),
        notifier: "team".into(),
    };
    graph.settings.notify = vec![rule];
    graph.settings.deadline = Some(HOUR);
    graph
}

/// Empties the outbox, and returns the alerts for the named notifier.
fn deliver(harness: &mut Harness) -> Vec<(AlertEvent, Alert)> {
    let pending = harness.state.alerts().pending_after(0);
    harness.apply(
        pending
            .iter()
            .map(|delivery| {
                Command::Automation(AutomationCommand::AlertDone {
                    number: delivery.number,
                })
            })
            .collect(),
    );
    pending
        .into_iter()
        .filter_map(|delivery| Some((delivery.event?, (*delivery.alert).clone())))
        .collect()
}

fn events(harness: &mut Harness) -> Vec<AlertEvent> {
    deliver(harness)
        .into_iter()
        .map(|(event, _)| event)
        .collect()
}

fn advance(harness: &mut Harness, span: Span) {
    harness.time += span.0;
    harness.apply(vec![Command::Continue]);
}

fn change(harness: &mut Harness, change: PipelineChange) {
    harness.apply(vec![
        change.into_command(Namespace::DEFAULT, "nightly").into(),
    ]);
}

/// Deploys a pipeline whose schedule then has its time at the start.
fn deploy_and_tick(harness: &mut Harness, settings: PipelineSettings, missed: Option<MissedTimes>) {
    let activation = Activation {
        objects: None,
        reset: false,
        first_expected: None,
        request: RequestId(1_000),
        replaces: None,
        version: NewVersion::Deployed(Default::default()),
        description: String::new(),
        settings,
        children: Vec::new(),
        next_time: None,
    };
    change(harness, PipelineChange::Activate(activation));
    let tick = ScheduleTick {
        version: 1,
        previous_next_time: None,
        times: vec![START],
        missed,
        until: START,
        next_time: None,
    };
    change(harness, PipelineChange::Tick(tick));
}

fn submit_deployed(harness: &mut Harness, id: &str, graph: &Graph, ticket: Option<u64>) {
    let deployment = RunDeployment {
        pipeline: "nightly".into(),
        version: 1,
        ticket,
        ..Default::default()
    };
    let scheduled_time = ticket.map(|_| START);
    let context = RunContext {
        deployment: Some(deployment),
        scheduled_time,
        ..Default::default()
    };
    let mut submit = harness.submission(id, graph, &[]);
    submit.context = context.to_bytes().to_vec();
    harness.apply(vec![Command::Submit(submit)]);
    harness.settle();
}

fn scheduled(partition: &str, hours: u64) -> EndedBuild<'_> {
    EndedBuild {
        partition,
        is_backfill: false,
        time: START.plus(Span(hours * HOUR.0)),
    }
}

fn backfilled(partition: &str, hours: u64) -> EndedBuild<'_> {
    EndedBuild {
        is_backfill: true,
        ..scheduled(partition, hours)
    }
}

/// Returns whether the failure is alerted.
fn fail(failures: &mut OpenFailures, build: EndedBuild<'_>, error: &str) -> bool {
    let cause = failure_digest("load", error, build.partition);
    failures.record_failure(build, cause, &Ruleset::current())
}

#[test]
fn a_run_without_a_destination_raises_nothing() {
    let mut harness = Harness::new(1);
    harness.submit(&graph(&[task("a")]), &[]);
    harness.fail("a");
    assert_eq!(harness.state.alerts().last_number(), 0);
}

#[test]
fn a_failure_keeps_its_details_after_the_archive_and_under_a_new_leader() {
    let mut harness = Harness::new(4);
    let pipeline = alerting(graph(&[map("each", "xs", &[task("load")])]));
    harness.submit(&pipeline, &[("xs", "[1, 2, 3]")]);
    harness.run_to_end(&["each.1.load"], &[]);
    let archived = Command::Archived {
        namespace: Namespace::DEFAULT,
        runs: vec![dagmar_types::ids::RunNo(1)],
    };
    harness.apply(vec![archived, Command::leader_up()]);
    let [(event, alert)] = &deliver(&mut harness)[..] else {
        panic!("not one alert")
    };
    let AlertSubject::Ended { failures, .. } = &alert.subject else {
        panic!("{alert:?}")
    };

    assert_eq!((*event, &*failures.error), (AlertEvent::Failure, "exit 1"));
    assert_eq!(failures.steps, ["each.1.load"]);
    assert_eq!(events(&mut harness), []);
}

#[test]
fn an_approval_alerts_once_and_a_cancelled_run_is_no_failure() {
    let mut harness = Harness::new(1);
    let run = harness.submit(&alerting(graph(&[approval("ok")])), &[]);
    harness.restart_worker(1);
    harness.cancel(run);
    assert_eq!(events(&mut harness), [AlertEvent::Approval]);
    assert_eq!(harness.state.alerts().next_deadline(LogTime(0)), None);
}

#[test]
fn a_late_run_alerts_once_and_continues() {
    let mut harness = Harness::new(1);
    harness.submit(&alerting(graph(&[task("a")])), &[]);
    assert_eq!(harness.state.next_deadline(), Some(LogTime(HOUR.0)));
    advance(&mut harness, HOUR);
    advance(&mut harness, HOUR);
    harness.succeed("a", &[]);
    assert_eq!(
        events(&mut harness),
        [AlertEvent::Late, AlertEvent::Success]
    );
}

#[test]
fn a_scheduled_time_is_late_once_whether_or_not_its_run_has_started() {
    for starts_in_time in [true, false] {
        let mut harness = Harness::new(1);
        let pipeline = alerting(graph(&[task("a")]));
        let missed = MissedTimes {
            first: START.minus(HOUR),
            count: 1,
        };
        deploy_and_tick(&mut harness, pipeline.settings.clone(), Some(missed));
        advance(
            &mut harness,
            if starts_in_time {
                Span(HOUR.0 - 1)
            } else {
                HOUR
            },
        );
        submit_deployed(&mut harness, "r", &pipeline, Some(1));
        advance(&mut harness, Span(1));
        let alerts = deliver(&mut harness);
        let [(AlertEvent::Missed, _), (AlertEvent::Late, late)] = &alerts[..] else {
            panic!("{alerts:?}")
        };
        assert_eq!(late.run().is_some(), starts_in_time);
        assert!(harness.state.run(RunNo(1)).is_some());
    }
}

#[test]
fn a_late_scheduled_time_says_what_it_waits_for_unless_the_pipeline_is_paused() {
    for is_paused in [false, true] {
        let mut harness = Harness::new(1);
        let settings = alerting(graph(&[task("a")])).settings;
        deploy_and_tick(&mut harness, settings, None);
        change(
            &mut harness,
            PipelineChange::Pause {
                by: is_paused.then(|| "anna".into()),
            },
        );
        advance(&mut harness, HOUR);
        let subjects: Vec<_> = deliver(&mut harness)
            .into_iter()
            .map(|(_, alert)| alert.subject)
            .collect();
        let waits_for = "the coordinator to start it".into();
        let late = AlertSubject::NotStarted {
            scheduled: START,
            deadline: HOUR,
            waits_for,
        };
        assert_eq!(subjects, Vec::from_iter((!is_paused).then_some(late)));
    }
}

#[test]
fn a_success_after_a_failure_is_one_recovery() {
    let mut harness = Harness::new(1);
    let pipeline = alerting(graph(&[task("a")]));
    deploy_and_tick(&mut harness, pipeline.settings.clone(), None);
    for (id, failing) in [("w", &["a"][..]), ("x", &["a"]), ("y", &[]), ("z", &[])] {
        submit_deployed(&mut harness, id, &pipeline, None);
        harness.run_to_end(failing, &[]);
    }

    let expected = [
        AlertEvent::Failure,
        AlertEvent::Recovery,
        AlertEvent::Success,
    ];
    assert_eq!(events(&mut harness), expected);
}

#[test]
fn a_backfill_recovers_only_its_own_partitions() {
    let mut failures = OpenFailures::default();
    fail(&mut failures, backfilled("monday", 0), "a");
    assert!(!failures.record_success(scheduled("friday", 2)));
    fail(&mut failures, scheduled("saturday", 4), "a");
    assert!(!failures.record_success(backfilled("tuesday", 6)));
    assert!(failures.record_success(backfilled("monday", 6)));
    assert!(failures.record_success(backfilled("saturday", 6)));
    assert!(!failures.record_success(scheduled("sunday", 6)));
}

#[test]
fn equal_failures_share_one_alert_and_one_recovery() {
    let mut failures = OpenFailures::default();
    assert!(fail(
        &mut failures,
        scheduled("monday", 0),
        "no file monday"
    ));
    // One broken worker among good ones must not make the pipeline fail and recover in turns.
    assert!(!failures.record_success(scheduled("tuesday", 0)));
    assert!(!fail(
        &mut failures,
        scheduled("friday", 0),
        "no file friday"
    ));
    assert!(fail(&mut failures, scheduled("sunday", 0), "disk full"));

    assert!(!failures.record_success(backfilled("monday", 0)));
    assert!(failures.record_success(backfilled("friday", 0)));
    assert!(fail(
        &mut failures,
        scheduled("monday", 0),
        "no file monday"
    ));
}

#[test]
fn a_failure_that_lasts_is_alerted_again() {
    let mut failures = OpenFailures::default();
    assert!(fail(&mut failures, scheduled("monday", 0), "a"));
    assert!(fail(&mut failures, scheduled("tuesday", 24), "a"));
    assert!(failures.record_success(scheduled("wednesday", 48)));
}

#[test]
fn a_full_outbox_drops_the_oldest_alert_of_the_longest_queue() {
    let mut harness = Harness::empty();
    let ruleset = Ruleset {
        pending_alerts: 4,
        alerts_operator: true,
        ..Ruleset::current()
    };
    harness.apply(vec![Command::LeaderUp(Box::new(ruleset))]);
    harness.submit(&alerting(graph(&[approval("ok")])), &[]);
    for _ in 0..5 {
        harness.submit(&graph(&[approval("ok")]), &[]);
    }

    let pending = harness.state.alerts().pending_after(0);
    assert_eq!(
        pending
            .iter()
            .map(|delivery| delivery.number)
            .collect::<Vec<_>>(),
        [2, 5, 6, 7]
    );
    assert_eq!(pending[0].recipient, Recipient::Named("team".into()));
}
