//! Tests with several workers, several incarnations of one, and workers that never come back.

use super::*;

#[test]
fn the_same_number_with_another_nonce_is_stale() {
    let mut harness = Harness::ready();
    let hello = Hello {
        worker: WORKER,
        incarnation: Incarnation {
            number: 1,
            nonce: 2,
        },
        name: "w".into(),
        cpu_millis: 2_000,
        ..Hello::default()
    };
    let message = Sequenced {
        sequence: 0,
        message: FromWorker::Hello(Box::new(hello)),
    };
    let stream = StreamNo(2);
    harness.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    harness.confirm();
    harness.assert_actions("2: answer, 2: stale");
    harness.submit(2);
    harness.assert_actions("1: start [1, 2]");
}

#[test]
fn a_worker_with_changed_capacity_is_registered_again() {
    let mut harness = Harness::ready();
    let hello = Hello {
        worker: WORKER,
        incarnation: Incarnation {
            number: 1,
            nonce: 1,
        },
        name: "w".into(),
        cpu_millis: 5_000,
        ..Hello::default()
    };
    let message = Sequenced {
        sequence: 0,
        message: FromWorker::Hello(Box::new(hello)),
    };
    let stream = StreamNo(2);
    harness.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    harness.confirm();
    harness.assert_actions("closes 1 Superseded, proposes Hello 1");
    harness.apply();
    harness.apply();
    harness.submit(9);
    harness.assert_actions("proposes Ready, 2: answer, 2: start [1, 2, 3, 4, 5]");
}

#[test]
fn an_older_stream_cannot_make_its_worker_ready_after_a_newer_hello() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.send_hello(2, 1, &[(1, LeaseState::Finished)]);
    harness.confirm();
    harness.send_hello(3, 2, &[(2, LeaseState::Running)]);
    harness.confirm();
    harness.actions.clear();

    // The last outcome is recorded while the newer incarnation's hello waits to be applied.
    let hello = harness.proposed.pop().expect("the hello");
    harness.send_message(2, outcomes(&[1]));
    let outcomes = harness.proposed.pop().expect("the outcome");
    harness.apply_all(vec![outcomes]);
    harness.apply_all(vec![hello]);
    harness.assert_actions("proposes Outcomes 1, proposes Ready, 2: recorded [1], 2: stale");
    harness.apply();
    assert_eq!(
        StateView::worker(&harness.state, WORKER).and_then(|worker| worker.ready_session),
        None,
        "ignored"
    );
    harness.assert_actions("proposes Ready, 3: answer 2=Keep");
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
    harness.assert_actions(
        "proposes Hello 1, proposes Ready, 2: answer, 1: start [1, 2], 2: start [3, 4]",
    );
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.advance(2);
    harness.assert_actions("proposes Suspended");
    harness.apply();

    // The other worker is unaffected: its heartbeats are acknowledged and its outcomes recorded.
    harness.send_heartbeat(2, &[]);
    harness.send_message(2, outcomes(&[3]));
    harness.confirm();
    harness.apply();
    harness.assert_actions("proposes Outcomes 1, 2: acknowledged 1, 2: recorded [3]");
}

#[test]
fn a_worker_whose_hello_waits_for_its_answer_is_not_declared_lost() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.advance(2);
    harness.apply();
    harness.advance(299);
    harness.send_hello(2, 1, &[(1, LeaseState::Running)]);
    harness.advance(6);
    harness.assert_actions("1: start [1, 2], proposes Suspended");
    harness.confirm();
    harness.assert_actions("proposes Ready, 2: answer 1=Keep, 2: start [2]");
}

#[test]
fn a_removed_worker_is_stale_and_not_acknowledged_from_its_proposal_on() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.advance(5);
    harness.actions.clear();
    let remove = Command::RemoveWorker { worker: WORKER };
    harness.leader.track_proposal(&remove);
    harness.send_heartbeat(1, &[]);
    harness.confirm();
    harness.assert_actions("");
    harness.apply_all(vec![remove]);
    harness.assert_actions("1: stale");
    harness.send_hello(2, 1, &[(1, LeaseState::Running), (2, LeaseState::Finished)]);
    harness.confirm();
    harness.assert_actions("closes 1 Superseded, 2: answer 1=Keep 2=Report, 2: stale");
    harness.send_message(2, outcomes(&[2]));
    harness.apply();
    harness.assert_actions("proposes Outcomes 1, 2: refused [2]");
}

#[test]
fn an_unsent_lease_is_returned_immediately() {
    let mut harness = Harness::ready();
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.submit(2);
    harness.advance(2);
    harness.apply();
    harness.assert_actions("proposes Returned 2, proposes Suspended");
    harness.advance(306);
    harness.assert_actions("");
}

#[test]
fn a_started_trial_is_running_until_its_end_is_in_the_log() {
    let mut harness = Harness::ready();
    harness.submit(2);
    let running = StartedTrial {
        fence: Fence(1),
        started_at: WallTime(5),
    };
    harness.send_message(1, FromWorker::Started(vec![running]));
    let running_trials = |harness: &Harness| {
        let running = harness.running_trials();
        running
            .fences()
            .map(|fence| (fence.0, running.started_at(fence)))
            .collect::<Vec<_>>()
    };

    assert_eq!(running_trials(&harness), [(1, Some(WallTime(5)))]);
    harness.send_message(1, outcomes(&[1, 2]));
    assert_eq!(
        running_trials(&harness),
        [(1, Some(WallTime(5)))],
        "its outcome is not applied yet"
    );

    harness.apply();
    assert_eq!(running_trials(&harness), []);
}

#[test]
fn a_start_resent_after_a_hello_is_no_longer_unsent() {
    let mut harness = Harness::ready();
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.submit(2);
    harness.send_hello(2, 1, &[]);
    harness.confirm();
    harness.apply();
    harness.assert_actions("proposes Ready, 2: answer, 2: start [1, 2]");
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(2),
    }]);
    harness.advance(2);
    harness.apply();
    harness.advance(306);
    harness.assert_actions("proposes Suspended, proposes Lost [] []");
}

#[test]
fn closing_a_stale_stream_preserves_the_state_of_its_worker() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello(2, 2, &[(1, LeaseState::Running)]);
    harness.confirm();
    harness.apply();
    harness.apply();
    harness.actions.clear();
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(2),
    }]);
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.assert_actions("");
    harness.advance(2);
    harness.apply();
    harness.advance(306);
    harness.assert_actions("proposes Suspended, proposes Lost [Fence(1)] []");
}

/// Breaks the worker's only stream until its leases are taken away.
fn lose_worker(harness: &mut Harness, stream: StreamNo) {
    harness.turn(vec![LeaderInput::StreamClosed { stream }]);
    harness.advance(2);
    harness.apply();
    harness.advance(306);
    harness.apply();
    harness.actions.clear();
}

/// A worker that was lost with both of its leases and says hello again over stream 2.
fn reconnected_after_loss(held: &[(u64, LeaseState)]) -> Harness {
    let mut harness = Harness::ready();
    harness.submit(2);
    lose_worker(&mut harness, StreamNo(1));
    harness.send_hello(2, 1, held);
    harness.confirm();
    harness
}

#[test]
fn a_lost_worker_reacquires_its_running_trials() {
    let mut harness = reconnected_after_loss(&[(1, LeaseState::Running), (2, LeaseState::Queued)]);
    harness.assert_actions("proposes Ready [Fence(1), Fence(2)], 2: answer 1=Keep 2=Keep");
    harness.apply();
    harness.assert_actions("");
    harness.advance(1);
    harness.send_heartbeat(2, &[1]);
    harness.confirm();
    harness.assert_actions("2: acknowledged 1");
}

#[test]
fn a_lost_worker_does_not_reacquire_a_returned_lease() {
    let mut harness =
        reconnected_after_loss(&[(1, LeaseState::Running), (2, LeaseState::Finished)]);
    harness.assert_actions("2: answer 1=Keep 2=Report");
    let returned = vec![ReturnedLease::new(Fence(1), true)];
    harness.send_message(2, FromWorker::Returned(returned));
    harness.send_message(2, outcomes(&[2]));
    harness.assert_actions("proposes Returned 1, proposes Outcomes 1");
    harness.apply();
    harness.assert_actions("proposes Ready, 2: recorded [1, 2]");
    harness.apply();
    harness.assert_actions("2: start [3]");
}

#[test]
fn a_lost_worker_kills_a_trial_that_was_granted_to_another() {
    let mut harness = reconnected_after_loss(&[(1, LeaseState::Running), (2, LeaseState::Running)]);
    let ready = std::mem::take(&mut harness.proposed);
    let incarnation = Incarnation {
        number: 1,
        nonce: 1,
    };
    harness.apply_all(vec![Command::Hello(WorkerHello {
        worker: WorkerId(8),
        incarnation,
        name: "other".into(),
        cpu_millis: 1_000,
        labels: Vec::new(),
        held: Vec::new(),
        local_session: Some(Session(1)),
        lost_after: None,
        ..WorkerHello::default()
    })]);
    harness.apply_all(ready);
    let actions = std::mem::take(&mut harness.actions);
    assert!(
        actions.contains(&"2: answer 1=Keep 2=Keep".to_owned()),
        "{actions:?}"
    );
    assert_eq!(actions.last().map(String::as_str), Some("2: kill [1]"));
}

#[test]
fn an_older_incarnation_reacquires_no_lease() {
    let mut harness = Harness::ready();
    harness.submit(2);
    harness.send_hello(2, 2, &[]);
    harness.confirm();
    harness.apply();
    harness.apply();
    lose_worker(&mut harness, StreamNo(2));
    harness.send_hello(3, 1, &[(3, LeaseState::Running)]);
    harness.confirm();
    harness.assert_actions("3: answer 3=Keep, 3: stale");
    harness.advance(5);
    harness.assert_actions("");
}

/// Lets the worker connect again with a changed hello; returns whether that went into the log.
fn reconnect(harness: &mut Harness, stream: u64, change: impl FnOnce(&mut Hello)) -> bool {
    let incarnation = Incarnation {
        number: 1,
        nonce: 1,
    };
    let worker = WORKER;
    let name = "w".into();
    let mut hello = Hello {
        worker,
        incarnation,
        name,
        cpu_millis: 2_000,
        ..Hello::default()
    };
    change(&mut hello);
    let message = Sequenced {
        sequence: 0,
        message: FromWorker::Hello(Box::new(hello)),
    };
    let stream = StreamNo(stream);
    harness.turn(vec![
        LeaderInput::StreamOpened { stream },
        LeaderInput::Received { stream, message },
    ]);
    harness.confirm();
    let is_logged = matches!(harness.proposed[..], [Command::Hello(_)]);
    harness.apply();
    harness.apply();
    harness.actions.clear();
    is_logged
}

#[test]
fn lost_after_defaults_to_that_of_the_leader_of_the_last_hello() {
    let mut harness = Harness::ready();
    let seconds = |harness: &Harness| {
        harness
            .state
            .scheduler
            .workers()
            .next()
            .unwrap()
            .lost_after
            .0
            / 1_000_000
    };
    harness.term = Term(2);
    harness.leader = Leader::new(harness.term, Some(Span::from_secs(120)));
    harness.apply_all(vec![Command::leader_up()]);
    assert_eq!(seconds(&harness), 300);
    assert!(reconnect(&mut harness, 2, |_| {}));
    assert_eq!(seconds(&harness), 120);

    for (stream, requested, expected) in [(3, 900, 900), (4, 1, 60)] {
        let set_lost_after =
            |hello: &mut Hello| hello.lost_after = Some(Span::from_secs(requested));
        assert!(reconnect(&mut harness, stream, set_lost_after));
        assert!(
            !reconnect(&mut harness, stream + 10, set_lost_after),
            "a repeated hello changes nothing"
        );
        assert_eq!(seconds(&harness), expected);
    }
}

#[test]
fn a_health_change_is_logged() {
    let mut harness = Harness::ready();
    assert!(reconnect(&mut harness, 2, |hello| hello.unhealthy_reason =
        Some("disk full".into())));
    harness.submit(1);
    harness.assert_actions("");
    assert!(reconnect(&mut harness, 3, |_| {}));
    assert_eq!(harness.state.scheduler.workers().next().unwrap().leases, 1);
}

#[test]
fn a_removed_worker_leaves_only_a_tombstone() {
    let mut harness = Harness::ready();
    harness.submit(1);
    harness.apply_all(vec![Command::RemoveWorker { worker: WORKER }]);
    harness.turn(vec![LeaderInput::StreamClosed {
        stream: StreamNo(1),
    }]);
    harness.assert_actions("1: start [1], 1: stale");
    assert!(harness.leader.workers.is_empty());

    let chunks = crate::tests::harness::snapshot(&mut harness.state);
    harness.state = State::restore(&chunks).unwrap();
    let removed = harness.state.worker_no(WORKER).unwrap();
    assert!(harness.state.scheduler.worker(removed).is_none());
    assert_eq!(&**harness.state.workers.name(removed), "w");

    // Its id stays refused, even for a newer incarnation.
    harness.send_hello(2, 2, &[]);
    harness.confirm();
    harness.send_message(2, outcomes(&[1]));
    harness.apply();
    harness.assert_actions("2: answer, 2: stale, proposes Outcomes 1, 2: refused [1]");

    // The next worker gets neither its number nor its fence.
    harness.send_hello_as(WorkerId(8), 3, 1, &[]);
    harness.confirm();
    harness.apply();
    harness.apply();
    harness.assert_actions("proposes Hello 1, proposes Ready, 3: answer, 3: start [2]");
    assert!(harness.state.worker_no(WorkerId(8)) > Some(removed));
}
