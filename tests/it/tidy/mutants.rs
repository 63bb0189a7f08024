//! The rule of mutants: each row of their tables still matches the code, and names a test.

#[path = "../../mutants/table.rs"]
#[expect(dead_code, reason = "the hunt needs the rest")]
mod table;

use std::collections::BTreeSet;
use std::path::Path;

use self::table::{Edit, Mutant};
use super::Fault;
use super::tree::Tree;

const TABLES: &str = "tests/mutants";

pub fn faults(tree: &Tree) -> Vec<Fault> {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("mutants");
    match table::read(&folder) {
        Ok(mutants) => row_faults(&mutants, tree),
        Err(why) => vec![Fault::new(TABLES, 0, why)],
    }
}

fn row_faults(mutants: &[Mutant], tree: &Tree) -> Vec<Fault> {
    let (mut faults, mut names) = (Vec::new(), BTreeSet::new());
    for mutant in mutants {
        let mut fault = |says: String| {
            faults.push(Fault::new(TABLES, 0, format!("`{}`: {says}", mutant.name)));
        };
        if !names.insert(&mutant.name) {
            fault("another mutant has this name; choose a new one".to_owned());
        }
        for edit in &mutant.edits {
            if let Err(why) = edit.place(tree.text(&edit.file)) {
                fault(format!("{why}, and must stand once; follow the code"));
            }
        }
        let (file, name) = mutant.test.split_once("::").unwrap_or((&mutant.test, ""));
        if !tree.has_function(file, name) {
            fault(format!("the test `{}` does not exist; name the one that notices", mutant.test));
        }
    }
    faults
}

#[test]
fn the_place_of_an_edit_is_found() {
    let edit = |right: &str| Edit {
        file: "a.rs".to_owned(),
        right: right.to_owned(),
        wrong: String::new(),
    };
    let text = "// if a {}\nif a\n    && b {\n    c();\n}\nif b {}\n";
    let found = |right: &str| edit(right).place(text).map(|place| &text[place]);
    assert_eq!(found("a && b"), Ok("a\n    && b"));
    assert_eq!(found("if «b» {}"), Ok("b"));
    assert_eq!(found("c();"), Ok("c();"));
    assert!(found("b").unwrap_err().contains("2 times"));
    assert!(found("d").unwrap_err().contains("0 times"));
}

#[test]
fn rows_without_their_code_or_test_are_found() {
    let mutant = |name: &str, right: &str, test: &str| Mutant {
        name: name.to_owned(),
        number: 0,
        seed: 0,
        rule: String::new(),
        test: test.to_owned(),
        edits: vec![Edit {
            file: "common/src/lib.rs".to_owned(),
            right: right.to_owned(),
            wrong: String::new(),
        }],
    };
    let this = "tests/it/tidy/mutants.rs::rows_without_their_code_or_test_are_found";
    let found = |mutants: &[Mutant]| row_faults(mutants, Tree::get()).len();
    assert_eq!(found(&[mutant("A", "pub mod envelope;", this)]), 0);
    assert_eq!(found(&[mutant("A", "pub mod nothing;", this)]), 1);
    assert_eq!(found(&[mutant("A", "pub mod envelope;", "tests/it/main.rs::nothing")]), 1);
    let twice = [mutant("A", "pub mod envelope;", this), mutant("A", "pub mod envelope;", this)];
    assert_eq!(found(&twice), 1);
}
