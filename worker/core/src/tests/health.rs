//! An unhealthy worker, and trials that could not be staged.

use dagmar_common::lease::Returned;
use dagmar_common::limits::WORKER_REASON_BYTES_MAX;

use super::*;

fn checked(desk: &mut Desk, fault: Option<&str>) {
    desk.hears(AgentInput::HealthChecked { fault: fault.map(str::to_owned) });
}

/// The messages of one turn.
fn sent(desk: &mut Desk, input: AgentInput) -> Vec<FromWorker> {
    let mut out = Vec::new();
    desk.agent.turn(Now::default(), &mut vec![input], &mut out);
    let messages = out.into_iter().filter_map(|output| match output {
        AgentOutput::Send { message, .. } => Some(message.message),
        _ => None,
    });
    messages.collect()
}

#[test]
fn an_unhealthy_worker_returns_unstarted_trials() {
    let mut desk = Desk::ready();
    let mut waiting = process(3, "c", 1_000);
    waiting.code = Some(dagmar_common::ids::Digest::of(b""));
    desk.reported(ToWorker::Start(vec![process(1, "a", 2_000), process(2, "b", 2_000), waiting]));
    desk.hears(AgentInput::ProcessStarted { fence: Fence(1), at: WallTime(1) });
    desk.check("runs 1, runs 2, begun [1]");
    checked(&mut desk, Some("disk full"));
    desk.check("leaves HealthChanged, takes back [2]");
    desk.hears(AgentInput::ProcessNotStarted { fence: Fence(2) });
    desk.connect(None);
    desk.answered(&[]);
    desk.check("hello 1=Running 2=Gone 3=Gone, begun [1], returned 2:false 3:false, beat");
    desk.reported(ToWorker::Start(vec![process(4, "d", 1_000)]));
    desk.check("returned 4:false");
}

#[test]
fn a_hello_has_the_reason_until_the_worker_has_recovered() {
    let mut desk = Desk::new();
    let reason = |desk: &mut Desk| {
        let connected = AgentInput::Connected { stream: StreamNo(1), born_ready: None };
        match sent(desk, connected).pop() {
            Some(FromWorker::Hello(hello)) => hello.unhealthy,
            other => panic!("{other:?}"),
        }
    };
    checked(&mut desk, Some("disk full"));
    desk.passes(9);
    checked(&mut desk, None);
    assert_eq!(reason(&mut desk).as_deref(), Some("disk full"), "it does not flap");
    desk.passes(1);
    checked(&mut desk, None);
    desk.check("leaves HealthChanged");
    assert_eq!(reason(&mut desk), None);
    checked(&mut desk, None);
    desk.check("");
}

#[test]
fn a_staging_failure_is_returned_with_a_bounded_reason() {
    let mut desk = Desk::ready();
    desk.reported(ToWorker::Start(vec![process(1, "a", 1_000)]));
    let failed = AgentInput::StagingFailed { fence: Fence(1), reason: "€".repeat(9_000) };
    let Some(FromWorker::Returned(returned)) = sent(&mut desk, failed).pop() else { panic!() };
    let staging_failure = Some("€".repeat(WORKER_REASON_BYTES_MAX / 3).into());
    assert_eq!(returned, [Returned { fence: Fence(1), started: false, staging_failure }]);
}
