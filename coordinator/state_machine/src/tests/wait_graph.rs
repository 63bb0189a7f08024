//! Deadlocks between local runs, as their reports show them.

use dagmar_scheduler::query::{StepNeed, WaitReport, WaitingStep};
use dagmar_types::collections::SortedSet;
use dagmar_types::pool::PoolId;

use super::random::Rng;

fn pool(number: u64) -> PoolId {
    PoolId::pool(&number.to_string())
}

/// One run for each pair: the pool of its function, and that of its call. All slots are held.
fn runs(pairs: &[(u64, u64)]) -> Vec<WaitReport> {
    let mut empty = WaitReport::default();
    for (held, _) in pairs {
        *empty.pool_sizes.entry(pool(*held)).or_default() += 1;
    }
    let mut reports = vec![empty; pairs.len()];
    for (index, (held, wanted)) in pairs.iter().enumerate() {
        reports[index].steps.push(WaitingStep {
            name: format!("{index}/f"),
            holds: vec![StepNeed::Pool(pool(*held))],
            work: vec![vec![StepNeed::Pool(pool(*wanted))]],
            ..WaitingStep::default()
        });
    }
    reports
}

fn victims(reports: &[WaitReport]) -> Vec<usize> {
    let gives_way = |index: &usize| {
        let mut others = reports.to_vec();
        let own = others.remove(*index);
        own.verdict(&SortedSet::new(), &others).victim.is_some()
    };
    (0..reports.len()).filter(gives_way).collect()
}

/// The model: the `failed` runs end, and then each run whose call finds a slot.
fn all_end(pairs: &[(u64, u64)], failed: &[usize]) -> bool {
    let mut ended = SortedSet::from_iter(failed.iter().copied());
    for _ in pairs {
        for (index, (_, wanted)) in pairs.iter().enumerate() {
            let is_unlimited = pairs.iter().all(|(held, _)| held != wanted);
            if is_unlimited || ended.iter().any(|other| pairs[*other].0 == *wanted) {
                ended.insert(index);
            }
        }
    }
    ended.len() == pairs.len()
}

#[test]
fn the_victims_are_enough_and_each_is_needed() {
    for seed in 0..500 {
        let mut rng = Rng(seed << 32);
        let mut pairs = Vec::new();
        for _ in 0..2 + rng.below(7) {
            let held = rng.below(5);
            pairs.push((held, (held + 1 + rng.below(4)) % 5));
        }

        let failed = victims(&runs(&pairs));
        assert!(all_end(&pairs, &failed), "{pairs:?}");
        for spared in 0..failed.len() {
            let mut fewer = failed.clone();
            fewer.remove(spared);
            assert!(!all_end(&pairs, &fewer), "{pairs:?}");
        }
    }
}

#[test]
fn a_producer_gives_way_before_a_function() {
    let mut reports = runs(&[(0, 1), (1, 0)]);
    assert_eq!(victims(&reports), [1]);
    reports[0].steps[0].is_producer = true;
    assert_eq!(victims(&reports), [0]);
}

#[test]
fn an_old_report_proves_no_deadlock() {
    let mut reports = runs(&[(0, 1), (1, 0)]);
    reports[0].steps[0].since = 5;
    reports[0].until = 6;
    assert!(victims(&reports).is_empty());
    reports[1].until = 6;
    assert_eq!(victims(&reports), [0]);
}

#[test]
fn directories_share_gpus_but_no_pools() {
    let mut reports = runs(&[(0, 1), (1, 0)]);
    reports[0].directory = "other".to_owned();
    assert!(victims(&reports).is_empty());

    let share = |millis| vec![StepNeed::Gpus { millis, count: 1 }];
    for (wanted, victim_count) in [(200, 0), (300, 1)] {
        for report in &mut reports {
            report.gpus = vec!["gpu".to_owned()];
            report.steps[0].gpus = report.gpus.clone();
            report.steps[0].holds = share(400);
            report.steps[0].work = vec![share(wanted)];
        }
        assert_eq!(victims(&reports).len(), victim_count);
    }
}

#[test]
fn a_report_that_is_not_renewed_keeps_nothing() {
    const MINUTE: u64 = 60_000_000;
    let needs = SortedSet::from([StepNeed::Pool(pool(1))]);
    let mut reports = runs(&[(0, 1), (1, 0)]);
    reports[0].until = MINUTE;
    for (until, kept_count) in [(0, 0), (MINUTE - 1, 1), (MINUTE + 1, 1), (2 * MINUTE, 0)] {
        reports[1].until = until;
        let verdict = reports[0].verdict(&needs, &reports[1..]);
        assert_eq!(verdict.kept.len(), kept_count, "{until}");
    }
}

#[test]
fn only_gpus_connect_a_run_to_other_directories() {
    let mut others = runs(&[(0, 1), (1, 0)]);
    let mut own = others.remove(0);
    assert!(!own.depends_on_gpus(&others));
    others[0].steps[0].gpus = vec!["gpu".to_owned()];
    assert!(own.depends_on_gpus(&others));
    others[0].directory = "other".to_owned();
    assert!(!own.depends_on_gpus(&others));
    own.gpus = vec!["gpu".to_owned()];
    assert!(own.depends_on_gpus(&others));
}
