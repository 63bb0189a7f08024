//! Tests with several workers, several incarnations of one, and workers that never come back.

use super::*;

#[test]
fn the_same_number_with_another_nonce_is_stale() {
    let mut harness = Harness::ready();
    let hello = Hello {
        worker: WORKER,
        incarnation: Incarnation { number: 1, nonce: 2 },
        name: "w".into(),
        cpu_millis: 2_000,
        ..Hello::default()
    };
    let message = Sequenced { number: 0, message: FromWorker::Hello(Box::new(hello)) };
    let stream = StreamNo(2);
    harness.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    harness.confirm();
    harness.check("2: answer, 2: stale");
    harness.submit(2);
    harness.check("1: start [1, 2]");
}

#[test]
fn a_worker_with_changed_capacity_is_registered_again() {
    let mut harness = Harness::ready();
    let hello = Hello {
        worker: WORKER,
        incarnation: Incarnation { number: 1, nonce: 1 },
        name: "w".into(),
        cpu_millis: 5_000,
        ..Hello::default()
    };
    let message = Sequenced { number: 0, message: FromWorker::Hello(Box::new(hello)) };
    let stream = StreamNo(2);
    harness.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    harness.confirm();
    harness.check("closes 1 Superseded, proposes Hello 1");
    harness.apply();
    harness.apply();
    harness.submit(9);
    harness.check("proposes Ready, 2: answer, 2: start [1, 2, 3, 4, 5]");
}

#[test]
fn an_older_stream_cannot_make_its_worker_ready_behind_a_newer_hello() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.send_hello(2, 1, &[(1, HeldAs::Finished)]);
    harness.confirm();
    harness.send_hello(3, 2, &[(2, HeldAs::Running)]);
    harness.confirm();
    harness.did.clear();
    // The last outcome is recorded while the newer incarnation's hello waits to be applied.
    let hello = harness.proposed.pop().expect("the hello");
    harness.send_message(2, outcomes(&[1]));
    let outcomes = harness.proposed.pop().expect("the outcome");
    harness.apply_all(vec![outcomes]);
    harness.apply_all(vec![hello]);
    harness.check("proposes Outcomes 1, proposes Ready, 2: recorded [1], 2: stale");
    harness.apply();
    assert_eq!(Facts::worker(&harness.state, WORKER).and_then(|one| one.ready), None, "void");
    harness.check("proposes Ready, 3: answer 2=Keep");
}

#[test]
fn several_workers_are_independent() {
    let mut harness = Harness::ready();
    let other = WorkerId(8);
    harness.send_hello_as(other, 2, 1, &[]);
    harness.confirm();
    harness.apply();
    harness.apply();
    harness.submit(4);
    harness.check("proposes Hello 1, proposes Ready, 2: answer, 1: start [1, 2], 2: start [3, 4]");
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.passes(2);
    harness.check("proposes Suspended");
    harness.apply();
    // The other worker is unaffected: its heartbeats are acknowledged and its outcomes recorded.
    harness.beats(2, &[]);
    harness.send_message(2, outcomes(&[3]));
    harness.confirm();
    harness.apply();
    harness.check("proposes Outcomes 1, 2: acknowledged 1, 2: recorded [3]");
}

#[test]
fn a_worker_whose_hello_waits_for_its_answer_is_not_declared_lost() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.passes(2);
    harness.apply();
    harness.passes(299);
    harness.send_hello(2, 1, &[(1, HeldAs::Running)]);
    harness.passes(6);
    harness.check("1: start [1, 2], proposes Suspended");
    harness.confirm();
    harness.check("proposes Ready, 2: answer 1=Keep, 2: start [2]");
}

#[test]
fn a_removed_worker_is_stale_and_not_acknowledged_from_its_proposal_on() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.passes(5);
    harness.did.clear();
    let remove = Command::RemoveWorker { worker: WORKER };
    harness.leader.is_proposed(&remove);
    harness.beats(1, &[]);
    harness.confirm();
    harness.check("");
    harness.apply_all(vec![remove]);
    harness.check("1: stale");
    harness.send_hello(2, 1, &[(1, HeldAs::Running), (2, HeldAs::Finished)]);
    harness.confirm();
    harness.check("closes 1 Superseded, 2: answer 1=Keep 2=Report, 2: stale");
    harness.send_message(2, outcomes(&[2]));
    harness.apply();
    harness.check("proposes Outcomes 1, 2: recorded [2]");
}

#[test]
fn an_unsent_lease_is_returned_immediately() {
    let mut harness = Harness::ready();
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.submit(2);
    harness.passes(2);
    harness.apply();
    harness.check("proposes Returned 2, proposes Suspended");
    harness.passes(306);
    harness.check("");
}

#[test]
fn a_started_trial_is_running_until_its_end_is_in_the_log() {
    let mut harness = Harness::ready();
    harness.submit(2);
    let begun = Begun { fence: Fence(1), at: WallTime(5) };
    harness.send_message(1, FromWorker::Begun(vec![begun]));
    let known = |harness: &Harness| {
        let begun = harness.leader.begun();
        begun.fences().map(|fence| (fence.0, begun.at(fence))).collect::<Vec<_>>()
    };
    assert_eq!(known(&harness), [(1, Some(WallTime(5)))]);
    harness.send_message(1, outcomes(&[1, 2]));
    assert_eq!(known(&harness), [(1, Some(WallTime(5)))], "its end is on the way to the log");
    harness.apply();
    assert_eq!(known(&harness), []);
}

#[test]
fn a_start_resent_after_a_hello_is_no_longer_unsent() {
    let mut harness = Harness::ready();
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.submit(2);
    harness.send_hello(2, 1, &[]);
    harness.confirm();
    harness.apply();
    harness.check("proposes Ready, 2: answer, 2: start [1, 2]");
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(2) }]);
    harness.passes(2);
    harness.apply();
    harness.passes(306);
    harness.check("proposes Suspended, proposes Lost [] []");
}

#[test]
fn closing_a_stale_stream_preserves_the_state_of_its_worker() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello(2, 2, &[(1, HeldAs::Running)]);
    harness.confirm();
    harness.apply();
    harness.apply();
    harness.did.clear();
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(2) }]);
    harness.turn(vec![LeaderInput::StreamClosed { stream: StreamNo(1) }]);
    harness.check("");
    harness.passes(2);
    harness.apply();
    harness.passes(306);
    harness.check("proposes Suspended, proposes Lost [Fence(1)] []");
}

/// Breaks the worker's only stream until its leases are taken away.
fn lose_worker(harness: &mut Harness, stream: StreamNo) {
    harness.turn(vec![LeaderInput::StreamClosed { stream }]);
    harness.passes(2);
    harness.apply();
    harness.passes(306);
    harness.apply();
    harness.did.clear();
}

/// A worker that was lost with both of its leases and says hello again over stream 2.
fn lost_and_back(held: &[(u64, HeldAs)]) -> Harness {
    let mut harness = Harness::ready();
    harness.submit(2);
    lose_worker(&mut harness, StreamNo(1));
    harness.send_hello(2, 1, held);
    harness.confirm();
    harness
}

#[test]
fn a_lost_worker_that_is_ready_again_gets_back_the_trials_it_runs() {
    let mut harness = lost_and_back(&[(1, HeldAs::Running), (2, HeldAs::Queued)]);
    harness.check("proposes Ready [Fence(1), Fence(2)], 2: answer 1=Keep 2=Keep");
    harness.apply();
    harness.check("");
    harness.passes(1);
    harness.beats(2, &[1]);
    harness.confirm();
    harness.check("2: acknowledged 1");
}

#[test]
fn a_lost_worker_does_not_get_back_a_lease_it_returned() {
    let mut harness = lost_and_back(&[(1, HeldAs::Running), (2, HeldAs::Finished)]);
    harness.check("2: answer 1=Keep 2=Report");
    let returned = vec![Returned::new(Fence(1), true)];
    harness.send_message(2, FromWorker::Returned(returned));
    harness.send_message(2, outcomes(&[2]));
    harness.check("proposes Returned 1, proposes Outcomes 1");
    harness.apply();
    harness.check("proposes Ready, 2: recorded [1, 2]");
    harness.apply();
    harness.check("2: start [3]");
}

#[test]
fn a_lost_worker_kills_a_trial_that_was_granted_to_another() {
    let mut harness = lost_and_back(&[(1, HeldAs::Running), (2, HeldAs::Running)]);
    let ready = std::mem::take(&mut harness.proposed);
    let incarnation = Incarnation { number: 1, nonce: 1 };
    harness.apply_all(vec![Command::Hello(WorkerHello {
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
    harness.apply_all(ready);
    let actions = std::mem::take(&mut harness.did);
    assert!(actions.contains(&"2: answer 1=Keep 2=Keep".to_owned()), "{actions:?}");
    assert_eq!(actions.last().map(String::as_str), Some("2: kill [1]"));
}

#[test]
fn an_older_incarnation_regains_nothing() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello(2, 2, &[]);
    harness.confirm();
    harness.apply();
    harness.apply();
    lose_worker(&mut harness, StreamNo(2));
    harness.send_hello(3, 1, &[(3, HeldAs::Running)]);
    harness.confirm();
    harness.check("3: answer 3=Keep, 3: stale");
    harness.passes(5);
    harness.check("");
}

/// Lets the worker connect again with a changed hello; returns whether that went into the log.
fn reconnects(harness: &mut Harness, stream: u64, change: impl FnOnce(&mut Hello)) -> bool {
    let incarnation = Incarnation { number: 1, nonce: 1 };
    let (worker, name) = (WORKER, "w".into());
    let mut hello = Hello { worker, incarnation, name, cpu_millis: 2_000, ..Hello::default() };
    change(&mut hello);
    let message = Sequenced { number: 0, message: FromWorker::Hello(Box::new(hello)) };
    let stream = StreamNo(stream);
    harness.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    harness.confirm();
    let is_logged = matches!(harness.proposed[..], [Command::Hello(_)]);
    harness.apply();
    harness.apply();
    harness.did.clear();
    is_logged
}

#[test]
fn lost_after_defaults_to_that_of_the_leader_of_the_last_hello() {
    let mut harness = Harness::ready();
    let seconds =
        |harness: &Harness| harness.state.workers().next().unwrap().lost_after.0 / 1_000_000;
    harness.term = Term(2);
    harness.leader = Leader::new(harness.term, Some(Span::from_secs(120)));
    harness.apply_all(vec![Command::leader_up()]);
    assert_eq!(seconds(&harness), 300);
    assert!(reconnects(&mut harness, 2, |_| {}));
    assert_eq!(seconds(&harness), 120);
    for (stream, asked, expected) in [(3, 900, 900), (4, 1, 60)] {
        let ask = |hello: &mut Hello| hello.lost_after = Some(Span::from_secs(asked));
        assert!(reconnects(&mut harness, stream, ask));
        assert!(!reconnects(&mut harness, stream + 10, ask), "the same again changes nothing");
        assert_eq!(seconds(&harness), expected);
    }
}

#[test]
fn a_change_of_health_goes_into_the_log() {
    let mut harness = Harness::ready();
    assert!(reconnects(&mut harness, 2, |hello| hello.unhealthy = Some("disk full".into())));
    harness.submit(1);
    harness.check("");
    assert!(reconnects(&mut harness, 3, |_| {}));
    assert_eq!(harness.state.workers().next().unwrap().leases, 1);
}
