//! The cost of an event or a read depends on what it changes or returns, not on the size or the age
//! of the cluster.
//!
//! Each case performs some operations on a simulated cluster. It runs on a small and on a large
//! cluster, and Valgrind counts how often each operation executes each machine instruction. A scan
//! shows as an instruction that is executed once more for each additional row. So these tests need
//! no clock, and no help from the code that they measure.

#![expect(
    clippy::disallowed_macros,
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "runs itself under Valgrind"
)]

mod callgrind;
mod cluster;
mod commands;
mod population;
mod queries;
mod sessions;

use bincode::error::{AllowedEnumVariants, DecodeError};
use dagmar_types::collections::SortedSet;
use dagmar_types::lease::TrialStatus;
use dagmar_types::limits::RESERVE_AFTER;

use self::callgrind::Profile;
use self::cluster::Cluster;
use self::population::{Dimension, task_in};
use crate::command::Command;

type Case = fn(&mut Cluster);

/// The rows of each kind in the small cluster. They are enough to fill every page that is read.
const SMALL: u32 = 40;
const LARGE: u32 = 440;
/// A count may grow by this factor, because the trees of the large cluster are deeper.
const GROWTH_MAX: u64 = 3;
/// Whatever the factor, an instruction may be repeated this much more often. A scan adds more.
const ADDED_REPEATS_MAX: u64 = (LARGE - SMALL) as u64 * 3 / 4;

const BOUNDED_CASES: &[&[Case]] = &[queries::BOUNDED, commands::BOUNDED, sessions::BOUNDED];
const WHOLE_CLUSTER_CASES: &[&[Case]] = &[queries::WHOLE_CLUSTER, commands::WHOLE_CLUSTER];

#[test]
fn events_and_reads_cost_the_same_in_a_large_cluster() {
    assert_no_scans(BOUNDED_CASES, Dimension::ALL);
}

#[test]
fn a_list_of_namespaces_or_shapes_grows_with_nothing_else() {
    let mut others = Dimension::ALL.to_vec();
    others.retain(|other| !matches!(other, Dimension::Namespaces | Dimension::Shapes));
    assert_no_scans(&[queries::BY_NAMESPACE_OR_SHAPE], &others);
}

#[test]
fn operations_on_the_whole_cluster_do_not_grow_with_its_age() {
    assert_no_scans(WHOLE_CLUSTER_CASES, &[Dimension::RemovedWorkers]);
}

#[test]
fn a_step_costs_the_same_however_many_shapes_wait_for_its_worker() {
    let case: Case = |cluster| {
        let shapes = cluster.state.placer.classes.len() as u32;
        let step = |name: &str| task_in("contested", name).non_idempotent();
        let worker = cluster.add_workers("contested", 1)[0];
        cluster.submit(&[step("first"), step("starving").priority(-1)]);
        let steps = (1..shapes).map(|number| step(&format!("s{number}")).cpus(1_000 - number));
        cluster.submit(&Vec::from_iter(steps));
        cluster.pass_with_heartbeats(RESERVE_AFTER);

        for name in [
            "the last step in the queue gets its reserved worker",
            "a run with many shapes starts a step",
            "that run replaces its step",
        ] {
            cluster.measure(name, |cluster| {
                cluster.end_step(worker, TrialStatus::Succeeded)
            });
        }
    };
    assert_no_scans(&[&[case]], &[Dimension::Shapes]);
}

#[test]
fn a_cheap_scan_within_an_expensive_operation_is_found() {
    let case: Case = |cluster| {
        cluster.measure("a scan", |cluster| {
            cluster.add_busy_worker();
            cluster.state.workers.tombstones().iter().count()
        });
    };
    if let Some(scans) = find_scans(&[&[case]], &[Dimension::RemovedWorkers]) {
        assert_eq!(scans.len(), 1, "{scans:?}");
    }
}

#[test]
fn every_command_and_every_event_of_a_leader_has_a_case() {
    let mut commands = SortedSet::new();
    let mut events = SortedSet::new();
    for cases in [BOUNDED_CASES, WHOLE_CLUSTER_CASES] {
        let mut cluster = Cluster::populated(|_| SMALL);
        run_cases(cases, &mut cluster);
        commands.extend(cluster.measured.commands);
        events.extend(cluster.measured.events);
    }

    for variant in 0..=last_command_variant() {
        assert!(
            commands.contains(&variant),
            "variant {variant} of `Command` (counted from 0) needs a case in cost/commands.rs"
        );
    }
    assert_eq!(events, SortedSet::from(sessions::EVENTS));
}

/// The decoder names the valid variants when it meets an invalid one.
fn last_command_variant() -> u32 {
    match bincode::decode_from_slice::<Command, _>(&[250], bincode::config::standard()) {
        Err(DecodeError::UnexpectedVariant {
            allowed: AllowedEnumVariants::Range { max, .. },
            ..
        }) => *max,
        other => panic!("unexpected result: {other:?}"),
    }
}

fn run_cases(cases: &[&[Case]], cluster: &mut Cluster) {
    for case in cases.concat() {
        case(cluster);
    }
}

fn assert_no_scans(cases: &[&[Case]], enlarged: &[Dimension]) {
    let scans = find_scans(cases, enlarged).unwrap_or_default();
    assert!(
        scans.is_empty(),
        "these operations cost more with {LARGE} than with {SMALL} of {enlarged:?}:\n\n{}",
        scans.join("\n\n")
    );
}

/// Describes the operations whose cost grows with the `enlarged` dimensions. None if this process
/// has counted nothing.
fn find_scans(cases: &[&[Case]], enlarged: &[Dimension]) -> Option<Vec<String>> {
    let profiles = callgrind::profile(|| {
        let mut small = Cluster::populated(|_| SMALL);
        let mut large = Cluster::populated(|dimension| {
            if enlarged.contains(&dimension) {
                LARGE
            } else {
                SMALL
            }
        });
        callgrind::start_counting();
        run_cases(cases, &mut small);
        run_cases(cases, &mut large);
    })?;

    let (small, large) = profiles.split_at(profiles.len() / 2);
    let pairs = small.iter().zip(large);
    Some(
        pairs
            .filter_map(|(small, large)| describe_scan(small, large))
            .collect(),
    )
}

fn describe_scan(small: &Profile, large: &Profile) -> Option<String> {
    assert_eq!(small.operation, large.operation);
    let totals = format!(
        "{}: {} instructions, then {}",
        small.operation, small.total, large.total
    );
    println!("{totals}");

    let mut repeated = Vec::new();
    for (function, counts) in &large.functions {
        let counts_before = small.functions.get(function);
        for (address, &after) in counts {
            let before = counts_before.and_then(|counts| counts.get(address));
            let before = before.copied().unwrap_or(0);
            if after > before * GROWTH_MAX && after > before + ADDED_REPEATS_MAX {
                repeated.push(format!("\n  {before} times, then {after}: {function}"));
                break;
            }
        }
    }
    if repeated.is_empty() {
        return None;
    }

    // Our own functions say more about a scan than those of the standard library.
    repeated.sort_by_key(|line| !line.contains(": dagmar"));
    repeated.truncate(6);
    Some(totals + &repeated.concat())
}
