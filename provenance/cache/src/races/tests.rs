use std::ops::Range;

use dagmar_types::ids::Digest;
use dagmar_types::time::WallTime;

use super::Severity::{Error, Uncacheable, Warning};
use super::UseKind::{Append, Query, Read, Update, Write};
use super::*;

type Use = (FileUse, UseTiming);

/// In `content`, `?` is unknown. A writer changes the file throughout the `period`.
fn using(kind: UseKind, content: &str, period: Range<i64>) -> Use {
    let used = FileUse {
        path: TracedPath::new("file"),
        kind,
        content: match content {
            "?" => Content::Unknown,
            "" => Content::Empty,
            _ => Content::Hash(Digest::of(content.as_bytes())),
        },
        role: FileRole::Project,
    };
    let timing = UseTiming {
        since: WallTime(period.start),
        until: WallTime(period.end),
        changed_until: (!matches!(kind, Read | Query)).then_some(WallTime(period.end)),
        needs_exclusive_use: false,
        is_duplicate: false,
    };
    (used, timing)
}

fn exclusive((used, mut timing): Use) -> Use {
    timing.needs_exclusive_use = true;
    (used, timing)
}

fn unchanged((used, mut timing): Use) -> Use {
    timing.changed_until = None;
    (used, timing)
}

/// The severity for `user`, which must not depend on the step that is added first.
fn severity(user: Use, writer: Use) -> Option<Severity> {
    let find = |steps: [(&str, &Use); 2]| {
        let mut detector = RaceDetector::default();
        let mut conflicts = Vec::new();
        for (step, used) in steps {
            conflicts.extend(detector.add(step.into(), true, vec![used.clone()]));
        }
        conflicts.retain(|conflict| &*conflict.race.step == "user");
        conflicts.pop().map(|conflict| conflict.severity)
    };
    let found = find([("user", &user), ("writer", &writer)]);
    assert_eq!(found, find([("writer", &writer), ("user", &user)]));
    found
}

#[test]
fn a_read_fails_only_if_the_content_changed_during_or_after_it() {
    let write = || using(Write, "new", 3..6);
    assert_eq!(severity(using(Read, "old", 1..2), write()), Some(Error));
    assert_eq!(severity(using(Read, "?", 4..7), write()), Some(Error));
    assert_eq!(severity(using(Read, "new", 5..7), write()), Some(Warning));
    assert_eq!(severity(using(Read, "new", 1..2), write()), Some(Warning));
    assert_eq!(severity(using(Read, "?", 7..8), write()), Some(Warning));
    assert_eq!(
        severity(using(Read, "a", 1..9), using(Read, "b", 1..9)),
        None
    );
}

#[test]
fn a_write_fails_only_if_it_is_read_back_while_another_step_writes() {
    let save = || using(Write, "last", 3..6);
    let save_and_load = || exclusive(save());
    let overlapping = || using(Write, "last", 5..8);
    assert_eq!(severity(save_and_load(), overlapping()), Some(Error));
    assert_eq!(severity(save(), overlapping()), Some(Uncacheable));
    assert_eq!(severity(save_and_load(), unchanged(overlapping())), None);

    for period in [1..2, 7..8] {
        let serial = |content| using(Write, content, period.clone());
        assert_eq!(severity(save_and_load(), serial("other")), Some(Warning));
        assert_eq!(severity(save_and_load(), serial("last")), None);
    }
}

#[test]
fn filling_an_entry_of_a_cache_twice_does_not_fail_its_reader() {
    let mut duplicate = using(Write, "second", 3..3);
    duplicate.1.is_duplicate = true;
    let read = || using(Read, "?", 2..5);
    assert_eq!(severity(read(), duplicate.clone()), Some(Warning));
    assert_eq!(severity(exclusive(read()), duplicate), Some(Error));
}

#[test]
fn logs_databases_and_locks_can_be_shared() {
    let both = |kind, content| severity(using(kind, content, 1..5), using(kind, content, 2..6));
    assert_eq!(both(Append, "?"), None);
    assert_eq!(both(Write, ""), None);
    assert_eq!(both(Query, "rows"), None);
    assert_eq!(both(Update, "?"), Some(Warning));

    let update = || using(Update, "rows", 3..6);
    assert_eq!(severity(using(Query, "old", 1..2), update()), Some(Warning));
    assert_eq!(severity(update(), using(Write, "new", 1..9)), Some(Warning));
    assert_eq!(severity(update(), using(Write, "new", 7..9)), Some(Error));
    assert_eq!(severity(exclusive(update()), update()), Some(Error));
}

#[test]
fn artifacts_and_shared_files_count_only_while_both_steps_run() {
    let write = || using(Write, "new", 3..6);
    let with_role = |role, (mut used, timing): Use| {
        used.role = role;
        severity((used, timing), write())
    };
    let read_earlier = using(Read, "old", 1..2);
    assert_eq!(with_role(FileRole::Artifact, read_earlier), None);
    assert_eq!(with_role(FileRole::Artifact, using(Write, "a", 1..2)), None);
    assert_eq!(with_role(FileRole::Artifact, write()), Some(Error));
    assert_eq!(with_role(FileRole::Shared, using(Update, "?", 3..6)), None);
    assert_eq!(
        with_role(FileRole::Shared, exclusive(write())),
        Some(Uncacheable)
    );
}

#[test]
fn a_failed_attempt_gets_only_a_warning() {
    let write = || using(Write, "new", 3..6);
    let mut detector = RaceDetector::default();
    detector.add("failed".into(), false, vec![using(Read, "old", 1..2)]);
    let conflicts = detector.add("writer".into(), true, vec![write()]);
    assert_eq!(conflicts[0].severity, Warning);
}

#[test]
fn the_items_of_a_map_do_not_push_out_other_steps() {
    let mut detector = RaceDetector::default();
    let read = || vec![using(Read, "old", 1..2)];
    detector.add("early".into(), true, read());
    for item in 0..1_000 {
        detector.add(format!("each.{item}.fit").into(), true, read());
    }
    let conflicts = detector.add("writer".into(), true, vec![using(Write, "new", 3..4)]);
    assert_eq!(conflicts.len(), READERS_PER_TASK_MAX + 1);
    assert!(conflicts.iter().any(|found| &*found.race.step == "early"));
}
