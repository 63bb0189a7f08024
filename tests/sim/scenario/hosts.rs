//! Hosts without a daemon or a supervisor, and the processes that must not keep running there.

use dagmar_common::graph::ExecutionGuarantees;
use dagmar_common::limits::EXCLUSIVE_LEASE_TIME;
use dagmar_common::time::{BootTime, Span};

use super::agents::start;
use crate::executor::Executor;
use crate::random::Random;

const NOW: BootTime = BootTime(1_000_000);
const EXCLUSIVE: ExecutionGuarantees = ExecutionGuarantees { exclusive: true, once: false };

/// A host with an exclusive process that takes longer than its deadline allows.
fn host(random: &mut Random) -> Executor {
    let mut executor = Executor::default();
    executor.holds(NOW + EXCLUSIVE_LEASE_TIME);
    executor.run(start(EXCLUSIVE), NOW, random);
    executor.linger(Span::from_secs(150));
    assert!(executor.has_unread());
    executor
}

/// The same host after the process has started.
fn busy_host(random: &mut Random) -> Executor {
    let mut executor = host(random);
    while !executor.runs_exclusive() {
        executor.advance(NOW, random);
    }
    executor
}

#[test]
fn nothing_exclusive_outlives_its_deadline() {
    let mut random = Random::new(1);
    let mut executor = busy_host(&mut random);
    executor.daemon_dies();
    executor.advance(NOW + EXCLUSIVE_LEASE_TIME, &mut random);
    executor.advance(NOW + EXCLUSIVE_LEASE_TIME + Span::from_secs(3), &mut random);
    assert_eq!(executor.exclusive().count(), 0, "nobody holds its deadline");
}

#[test]
fn nothing_exclusive_outlives_its_supervisor() {
    let mut executor = busy_host(&mut Random::new(1));
    executor.supervisor_dies();
    assert_eq!(executor.exclusive().count(), 0, "nobody is left who would stop it");
}

#[test]
fn unread_requests_of_a_dead_daemon_are_dropped() {
    let mut executor = host(&mut Random::new(1));
    executor.daemon_dies();
    assert!(!executor.has_unread(), "a newer daemon knows nothing of it");
}
