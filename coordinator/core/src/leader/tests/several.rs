//! Tests with several workers, several incarnations of one, and workers that never come back.

use super::*;

#[test]
fn the_same_number_with_another_nonce_is_stale() {
    let mut desk = Desk::ready();
    let hello = Hello {
        worker: WORKER,
        incarnation: Incarnation { number: 1, nonce: 2 },
        name: "w".into(),
        cpu_millis: 2_000,
        ..Hello::default()
    };
    let message = Numbered { number: 0, message: FromWorker::Hello(Box::new(hello)) };
    let stream = StreamNo(2);
    desk.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    desk.confirm();
    desk.check("2: answer, 2: stale");
    desk.submit(2);
    desk.check("1: start [1, 2]");
}

#[test]
fn a_worker_with_changed_capacity_is_registered_again() {
    let mut desk = Desk::ready();
    let hello = Hello {
        worker: WORKER,
        incarnation: Incarnation { number: 1, nonce: 1 },
        name: "w".into(),
        cpu_millis: 5_000,
        ..Hello::default()
    };
    let message = Numbered { number: 0, message: FromWorker::Hello(Box::new(hello)) };
    let stream = StreamNo(2);
    desk.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    desk.confirm();
    desk.check("closes 1 Superseded, proposes Hello 1");
    desk.apply();
    desk.apply();
    desk.submit(9);
    desk.check("proposes Ready, 2: answer, 2: start [1, 2, 3, 4, 5]");
}

#[test]
fn an_older_stream_cannot_make_its_worker_ready_behind_a_newer_hello() {
    let mut desk = Desk::ready();
    desk.submit(2);
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    desk.greets(2, 1, &[(1, HeldAs::Finished)]);
    desk.confirm();
    desk.greets(3, 2, &[(2, HeldAs::Running)]);
    desk.confirm();
    desk.did.clear();
    // The last outcome is recorded while the newer incarnation's hello waits to be applied.
    let hello = desk.proposed.pop().expect("the hello");
    desk.says(2, outcomes(&[1]));
    let outcomes = desk.proposed.pop().expect("the outcome");
    desk.apply_all(vec![outcomes]);
    desk.apply_all(vec![hello]);
    desk.check("proposes Outcomes 1, proposes Ready, 2: recorded [1], 2: stale");
    desk.apply();
    assert_eq!(Facts::worker(&desk.state, WORKER).and_then(|one| one.ready), None, "void");
    desk.check("proposes Ready, 3: answer 2=Keep");
}

#[test]
fn several_workers_are_independent() {
    let mut desk = Desk::ready();
    let other = WorkerId(8);
    desk.greets_as(other, 2, 1, &[]);
    desk.confirm();
    desk.apply();
    desk.apply();
    desk.submit(4);
    desk.check("proposes Hello 1, proposes Ready, 2: answer, 1: start [1, 2], 2: start [3, 4]");
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    desk.passes(2);
    desk.check("proposes Suspended");
    desk.apply();
    // The other worker is unaffected: its heartbeats are acknowledged and its outcomes recorded.
    desk.beats(2, &[]);
    desk.says(2, outcomes(&[3]));
    desk.confirm();
    desk.apply();
    desk.check("proposes Outcomes 1, 2: acknowledged 1, 2: recorded [3]");
}

#[test]
fn a_worker_whose_hello_waits_for_its_answer_is_not_declared_lost() {
    let mut desk = Desk::ready();
    desk.submit(2);
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    desk.passes(2);
    desk.apply();
    desk.passes(299);
    desk.greets(2, 1, &[(1, HeldAs::Running)]);
    desk.passes(6);
    desk.check("1: start [1, 2], proposes Suspended");
    desk.confirm();
    desk.check("proposes Ready, 2: answer 1=Keep, 2: start [2]");
}

#[test]
fn a_removed_worker_is_stale_and_not_acknowledged_from_its_proposal_on() {
    let mut desk = Desk::ready();
    desk.submit(2);
    desk.passes(5);
    desk.did.clear();
    let remove = Command::RemoveWorker { worker: WORKER };
    desk.leader.is_proposed(&remove);
    desk.beats(1, &[]);
    desk.confirm();
    desk.check("");
    desk.apply_all(vec![remove]);
    desk.check("1: stale");
    desk.greets(2, 1, &[(1, HeldAs::Running), (2, HeldAs::Finished)]);
    desk.confirm();
    desk.check("closes 1 Superseded, 2: answer 1=Keep 2=Report, 2: stale");
    desk.says(2, outcomes(&[2]));
    desk.apply();
    desk.check("proposes Outcomes 1, 2: recorded [2]");
}

#[test]
fn an_unsent_lease_is_returned_immediately() {
    let mut desk = Desk::ready();
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    desk.submit(2);
    desk.passes(2);
    desk.apply();
    desk.check("proposes Returned 2, proposes Suspended");
    desk.passes(306);
    desk.check("");
}

#[test]
fn a_started_trial_is_running_until_its_end_is_in_the_log() {
    let mut desk = Desk::ready();
    desk.submit(2);
    let begun = Begun { fence: Fence(1), at: WallTime(5) };
    desk.says(1, FromWorker::Begun(vec![begun]));
    let known = |desk: &Desk| {
        let begun = desk.leader.begun();
        begun.fences().map(|fence| (fence.0, begun.at(fence))).collect::<Vec<_>>()
    };
    assert_eq!(known(&desk), [(1, Some(WallTime(5)))]);
    desk.says(1, outcomes(&[1, 2]));
    assert_eq!(known(&desk), [(1, Some(WallTime(5)))], "its end is on the way to the log");
    desk.apply();
    assert_eq!(known(&desk), []);
}

#[test]
fn a_start_resent_after_a_hello_is_no_longer_unsent() {
    let mut desk = Desk::ready();
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    desk.submit(2);
    desk.greets(2, 1, &[]);
    desk.confirm();
    desk.apply();
    desk.check("proposes Ready, 2: answer, 2: start [1, 2]");
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(2) }]);
    desk.passes(2);
    desk.apply();
    desk.passes(306);
    desk.check("proposes Suspended, proposes Lost [] []");
}

#[test]
fn closing_a_stale_stream_preserves_the_state_of_its_worker() {
    let mut desk = Desk::ready();
    desk.submit(2);
    desk.greets(2, 2, &[(1, HeldAs::Running)]);
    desk.confirm();
    desk.apply();
    desk.apply();
    desk.did.clear();
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(2) }]);
    desk.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    desk.check("");
    desk.passes(2);
    desk.apply();
    desk.passes(306);
    desk.check("proposes Suspended, proposes Lost [Fence(1)] []");
}

/// Breaks the worker's only stream until its leases are taken away.
fn is_given_up(desk: &mut Desk, stream: StreamNo) {
    desk.turn(vec![LeaderInput::StreamClosed { stream }]);
    desk.passes(2);
    desk.apply();
    desk.passes(306);
    desk.apply();
    desk.did.clear();
}

/// A worker that was lost with both of its leases and says hello again over stream 2.
fn lost_and_back(held: &[(u64, HeldAs)]) -> Desk {
    let mut desk = Desk::ready();
    desk.submit(2);
    is_given_up(&mut desk, StreamNo(1));
    desk.greets(2, 1, held);
    desk.confirm();
    desk
}

#[test]
fn a_lost_worker_that_is_ready_again_gets_back_the_trials_it_runs() {
    let mut desk = lost_and_back(&[(1, HeldAs::Running), (2, HeldAs::Queued)]);
    desk.check("proposes Ready [Fence(1), Fence(2)], 2: answer 1=Keep 2=Keep");
    desk.apply();
    desk.check("");
    desk.passes(1);
    desk.beats(2, &[1]);
    desk.confirm();
    desk.check("2: acknowledged 1");
}

#[test]
fn a_lost_worker_does_not_get_back_a_lease_it_returned() {
    let mut desk = lost_and_back(&[(1, HeldAs::Running), (2, HeldAs::Finished)]);
    desk.check("2: answer 1=Keep 2=Report");
    let returned = vec![Returned::new(Fence(1), true)];
    desk.says(2, FromWorker::Returned(returned));
    desk.says(2, outcomes(&[2]));
    desk.check("proposes Returned 1, proposes Outcomes 1");
    desk.apply();
    desk.check("proposes Ready, 2: recorded [1, 2]");
    desk.apply();
    desk.check("2: start [3]");
}

#[test]
fn a_lost_worker_kills_a_trial_that_was_granted_to_another() {
    let mut desk = lost_and_back(&[(1, HeldAs::Running), (2, HeldAs::Running)]);
    let ready = std::mem::take(&mut desk.proposed);
    let incarnation = Incarnation { number: 1, nonce: 1 };
    desk.apply_all(vec![Command::Hello(WorkerHello {
        worker: WorkerId(8),
        incarnation,
        name: "other".into(),
        cpu_millis: 1_000,
        labels: Vec::new(),
        held: Vec::new(),
        born_ready: Some(SessionNo(1)),
        lost_after: None,
        ..WorkerHello::default()
    })]);
    desk.apply_all(ready);
    let said = std::mem::take(&mut desk.did);
    assert!(said.contains(&"2: answer 1=Keep 2=Keep".to_owned()), "{said:?}");
    assert_eq!(said.last().map(String::as_str), Some("2: kill [1]"));
}

#[test]
fn an_older_incarnation_regains_nothing() {
    let mut desk = Desk::ready();
    desk.submit(2);
    desk.greets(2, 2, &[]);
    desk.confirm();
    desk.apply();
    desk.apply();
    is_given_up(&mut desk, StreamNo(2));
    desk.greets(3, 1, &[(3, HeldAs::Running)]);
    desk.confirm();
    desk.check("3: answer 3=Keep, 3: stale");
    desk.passes(5);
    desk.check("");
}

/// Lets the worker connect again with a changed hello; returns whether that went into the log.
fn reconnects(desk: &mut Desk, stream: u64, change: impl FnOnce(&mut Hello)) -> bool {
    let incarnation = Incarnation { number: 1, nonce: 1 };
    let (worker, name) = (WORKER, "w".into());
    let mut hello = Hello { worker, incarnation, name, cpu_millis: 2_000, ..Hello::default() };
    change(&mut hello);
    let message = Numbered { number: 0, message: FromWorker::Hello(Box::new(hello)) };
    let stream = StreamNo(stream);
    desk.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    desk.confirm();
    let is_logged = matches!(desk.proposed[..], [Command::Hello(_)]);
    desk.apply();
    desk.apply();
    desk.did.clear();
    is_logged
}

#[test]
fn lost_after_defaults_to_that_of_the_leader_of_the_last_hello() {
    let mut desk = Desk::ready();
    let seconds = |desk: &Desk| desk.state.workers().next().unwrap().lost_after.0 / 1_000_000;
    desk.term = Term(2);
    desk.leader = Leader::new(desk.term, Some(Span::from_secs(120)));
    desk.apply_all(vec![Command::leader_up()]);
    assert_eq!(seconds(&desk), 300);
    assert!(reconnects(&mut desk, 2, |_| {}));
    assert_eq!(seconds(&desk), 120);
    for (stream, asked, expected) in [(3, 900, 900), (4, 1, 60)] {
        let ask = |hello: &mut Hello| hello.lost_after = Some(Span::from_secs(asked));
        assert!(reconnects(&mut desk, stream, ask));
        assert!(!reconnects(&mut desk, stream + 10, ask), "the same again changes nothing");
        assert_eq!(seconds(&desk), expected);
    }
}

#[test]
fn a_change_of_health_goes_into_the_log() {
    let mut desk = Desk::ready();
    assert!(reconnects(&mut desk, 2, |hello| hello.unhealthy = Some("disk full".into())));
    desk.submit(1);
    desk.check("");
    assert!(reconnects(&mut desk, 3, |_| {}));
    assert_eq!(desk.state.workers().next().unwrap().leases, 1);
}
