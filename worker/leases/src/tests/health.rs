//! An unhealthy worker, and trials that could not be staged.

use dagmar_types::lease::ReturnedLease;
use dagmar_types::limits::WORKER_REASON_BYTES_MAX;

use super::*;

fn report_health(harness: &mut Harness, unhealthy_reason: Option<&str>) {
    harness.feed(AgentInput::HealthChecked {
        unhealthy_reason: unhealthy_reason.map(str::to_owned),
    });
}

/// The messages of one turn.
fn messages_sent(harness: &mut Harness, input: AgentInput) -> Vec<FromWorker> {
    let mut out = Vec::new();
    harness
        .agent
        .turn(Now::default(), &mut vec![input], &mut out);
    let messages = out.into_iter().filter_map(|output| match output {
        AgentOutput::Send { message, .. } => Some(message.message),
        _ => None,
    });
    messages.collect()
}

#[test]
fn an_unhealthy_worker_returns_unstarted_trials() {
    let mut harness = Harness::ready();
    let mut waiting = process(3, "c", 1_000);
    waiting.code_snapshot = Some(dagmar_types::ids::Digest::of(b""));
    harness.message_count(ToWorker::Start(vec![
        process(1, "a", 2_000),
        process(2, "b", 2_000),
        waiting,
    ]));
    harness.feed(AgentInput::ProcessStarted {
        fence: Fence(1),
        at: WallTime(1),
    });
    harness.assert_actions("runs 1, runs 2, begun [1]");
    report_health(&mut harness, Some("disk full"));
    harness.assert_actions("leaves HealthChanged, takes back [2]");
    harness.feed(AgentInput::ProcessNotStarted { fence: Fence(2) });
    harness.connect(None);
    harness.respond_to_hello(&[]);
    harness
        .assert_actions("hello 1=Running 2=Gone 3=Gone, begun [1], returned 2:false 3:false, beat");
    harness.message_count(ToWorker::Start(vec![process(4, "d", 1_000)]));
    harness.assert_actions("returned 4:false");
}

#[test]
fn a_hello_has_the_reason_until_the_worker_has_recovered() {
    let mut harness = Harness::new();
    let reason = |harness: &mut Harness| {
        let connected = AgentInput::Connected {
            stream: StreamNo(1),
            local_session: None,
        };
        match messages_sent(harness, connected).pop() {
            Some(FromWorker::Hello(hello)) => hello.unhealthy_reason,
            other => panic!("{other:?}"),
        }
    };

    report_health(&mut harness, Some("disk full"));
    harness.advance(9);
    report_health(&mut harness, None);
    assert_eq!(
        reason(&mut harness).as_deref(),
        Some("disk full"),
        "it does not flap"
    );

    harness.advance(1);
    report_health(&mut harness, None);
    harness.assert_actions("leaves HealthChanged");
    assert_eq!(reason(&mut harness), None);

    report_health(&mut harness, None);
    harness.assert_actions("");
}

#[test]
fn a_staging_failure_is_returned_with_a_bounded_reason() {
    let mut harness = Harness::ready();
    harness.message_count(ToWorker::Start(vec![process(1, "a", 1_000)]));
    let failed = AgentInput::StagingFailed {
        fence: Fence(1),
        reason: "€".repeat(9_000),
    };
    let Some(FromWorker::Returned(returned)) = messages_sent(&mut harness, failed).pop() else {
        panic!()
    };

    let staging_failure = Some("€".repeat(WORKER_REASON_BYTES_MAX / 3).into());
    assert_eq!(
        returned,
        [ReturnedLease {
            fence: Fence(1),
            started: false,
            staging_failure
        }]
    );
}
