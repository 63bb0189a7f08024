use dagmar_types::context::RunContext;
use dagmar_types::time::WallTime;

use super::*;

fn build(run: &str, generation: u32) -> BuildSummary {
    BuildSummary::new(&RunId::new(run), generation, &RunContext::default())
}

fn set_alias(name: &str, run: Option<&str>) -> RegistryChange {
    let target = run.map(|run| AliasTarget {
        build: build(run, 0).id,
        uid: "uid".to_owned(),
        step: Some("fit".to_owned()),
        output: None,
    });
    let version = AliasVersion {
        target,
        user: "ada".to_owned(),
        comment: String::new(),
        at: WallTime(1),
        sources: Vec::new(),
    };
    let name = name.to_owned();
    RegistryChange::SetAlias { name, version }
}

fn invalidate(run: &str, generation: u32) -> RegistryChange {
    RegistryChange::Invalidate(Invalidation {
        build: build(run, generation),
        first_submitted_at: WallTime(1),
        user: "ada".to_owned(),
        reason: "bad".to_owned(),
        at: WallTime(2),
    })
}

fn registry_after(changes: impl IntoIterator<Item = RegistryChange>) -> ResultRegistry {
    let mut registry = ResultRegistry::default();
    for change in changes {
        registry.apply(change).unwrap();
    }
    registry
}

#[test]
fn an_invalidation_covers_earlier_generations_but_no_later_ones() {
    let mut registry = registry_after([invalidate("a", 1)]);
    let is_bad = |run, generation| registry.cause_of(&build(run, generation).id).is_some();
    assert!(is_bad("a", 0) && is_bad("a", 1));
    assert!(!is_bad("a", 2) && !is_bad("b", 0));
    assert!(registry.apply(set_alias("m@prod", Some("a"))).is_err());
}

#[test]
fn a_removed_run_is_forgotten_only_after_its_search() {
    let forget = || RegistryChange::Forget(vec![RunId::new("a")]);
    assert!(registry_after([invalidate("a", 0), forget()]).has_marks());
    let finish = RegistryChange::FinishSearch(build("a", 0).id);
    assert!(!registry_after([invalidate("a", 0), finish, forget()]).has_marks());
}

#[test]
fn the_budget_of_versions_never_drops_a_current_one() {
    let moves = (0..=ALIAS_VERSIONS_MAX)
        .map(|number| set_alias(&format!("m@{}", number / 90), Some(&number.to_string())));
    let registry = registry_after([set_alias("a@old", Some("r"))].into_iter().chain(moves));
    assert!(registry.alias("a@old").is_some());
    assert_eq!(registry.alias_history("m@0").len(), 88);
}

#[test]
fn a_restore_takes_the_newer_registry_and_searches_again() {
    let older = registry_after([set_alias("m@prod", Some("a"))]);
    let newer = registry_after([
        set_alias("m@prod", Some("a")),
        set_alias("m@prod", None),
        invalidate("a", 0),
        RegistryChange::FinishSearch(build("a", 0).id),
    ]);
    for (mut backup, copy) in [(older.clone(), newer.clone()), (newer, older)] {
        backup.restore(Some(copy));
        assert_eq!(backup.alias("m@prod"), None);
        assert_eq!(backup.pending_searches().count(), 1);
    }
}

#[test]
fn golden_registry() {
    let mark = RegistryChange::MarkStale {
        cause: build("a", 0).id,
        builds: vec![build("b", 1)],
    };
    let registry = registry_after([set_alias("m@prod", Some("a")), invalidate("a", 0), mark]);
    let golden = dagmar_support::golden::frozen("result-registry-v3.bin", &registry.to_bytes());
    assert_eq!(ResultRegistry::from_bytes(&golden, ""), Ok(registry));
}
