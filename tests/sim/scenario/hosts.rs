//! Hosts without a daemon or a supervisor, and the processes that must not keep running there.

use dagmar_types::graph::ExecutionGuarantees;
use dagmar_types::limits::EXCLUSIVE_LEASE_TIME;
use dagmar_types::time::{BootTime, Span};

use super::agents::start_message;
use crate::executor::Executor;
use crate::random::Random;

const NOW: BootTime = BootTime(1_000_000);
const EXCLUSIVE: ExecutionGuarantees = ExecutionGuarantees {
    exclusive: true,
    at_most_once: false,
};

/// A host with an exclusive process that takes longer than its deadline allows.
fn host(random: &mut Random) -> Executor {
    let mut executor = Executor::default();
    executor.extend_deadline(NOW + EXCLUSIVE_LEASE_TIME);
    executor.run(start_message(EXCLUSIVE), NOW, random);
    executor.extend_exclusive(Span::from_secs(150));
    assert!(executor.has_unread_requests());
    executor
}

/// The same host after the process has started.
fn busy_host(random: &mut Random) -> Executor {
    let mut executor = host(random);
    while !executor.has_running_exclusive() {
        executor.advance(NOW, random);
    }
    executor
}

#[test]
fn no_exclusive_process_outlives_its_deadline() {
    let mut random = Random::new(1);
    let mut executor = busy_host(&mut random);
    executor.crash_daemon();
    executor.advance(NOW + EXCLUSIVE_LEASE_TIME, &mut random);
    executor.advance(NOW + EXCLUSIVE_LEASE_TIME + Span::from_secs(3), &mut random);
    assert_eq!(
        executor.exclusive_trials().count(),
        0,
        "the supervisor enforces the deadline"
    );
}

#[test]
fn no_exclusive_process_outlives_its_supervisor() {
    let mut executor = busy_host(&mut Random::new(1));
    executor.crash_supervisor();
    assert_eq!(
        executor.exclusive_trials().count(),
        0,
        "the guard kills the process"
    );
}

#[test]
fn unread_requests_of_a_dead_daemon_are_dropped() {
    let mut executor = host(&mut Random::new(1));
    executor.crash_daemon();
    assert!(
        !executor.has_unread_requests(),
        "the next daemon would not know the process"
    );
}
