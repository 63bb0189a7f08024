//! Every row of the mutant tables still matches the code and names an existing test.

#[path = "../mutants/table.rs"]
#[expect(dead_code, reason = "the mutation runner uses the rest")]
mod table;

use dagmar_types::collections::SortedSet;

use self::table::Edit;
use super::assert_none;
use super::docs::test_exists;
use crate::support::repository;

#[test]
fn every_mutant_matches_the_code() {
    let mutants = table::read(&repository::path("tests/mutants")).unwrap();
    let mut violations = Vec::new();
    let mut names = SortedSet::new();
    for mutant in &mutants {
        let mut report = |error: &str| violations.push(format!("mutant {}: {error}", mutant.name));
        if !names.insert(&mutant.name) {
            report("duplicate name");
        }
        for edit in &mutant.edits {
            if let Err(error) = edit.locate(repository::text(&edit.file)) {
                report(&error);
            }
        }
        if !test_exists(&mutant.test) {
            report(&format!("the test `{}` does not exist", mutant.test));
        }
    }
    assert_none(violations);
}

#[test]
fn an_edit_must_match_exactly_once() {
    let edit = |right: &str| Edit {
        file: "a.rs".to_owned(),
        right: right.to_owned(),
        wrong: String::new(),
    };
    let text = "// if a {}\nif a\n    && b {\n    c();\n}\nif b {}\n";
    let found = |right: &str| edit(right).locate(text).map(|range| &text[range]);
    assert_eq!(found("a && b"), Ok("a\n    && b"));
    assert_eq!(found("if «b» {}"), Ok("b"));
    assert_eq!(found("c();"), Ok("c();"));
    assert!(found("b").unwrap_err().contains("2 times"));
    assert!(found("d").unwrap_err().contains("0 times"));
}
