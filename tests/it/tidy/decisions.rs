//! Each decision record has a number, a date and a status, and the index agrees with it.

use super::assert_none;
use crate::support::repository;

const DIRECTORY: &str = "docs/decisions/";
const INDEX: &str = "docs/decisions/README.md";

/// The file name and the text of each record, in order.
fn records() -> impl Iterator<Item = (&'static str, &'static str)> {
    repository::files(DIRECTORY)
        .filter(|(path, _)| *path != INDEX)
        .map(|(path, text)| (&path[DIRECTORY.len()..], text))
}

fn link(file_name: &str) -> String {
    let (number, _) = file_name.split_once('-').unwrap_or_default();
    format!("[{number}]({file_name})")
}

fn first_line_after<'t>(prefix: &str, text: &'t str) -> &'t str {
    text.lines()
        .find_map(|line| line.strip_prefix(prefix))
        .unwrap_or_default()
}

fn is_valid_status(status: &str) -> bool {
    let is_record = |cited: &str| records().any(|(file_name, _)| link(file_name) == cited);
    match status.split_once(" by ") {
        Some(("amended" | "superseded", links)) => links.split(", ").all(is_record),
        _ => status == "accepted",
    }
}

#[test]
fn decisions_are_numbered_and_dated() {
    let decisions = (1..).zip(records());
    assert_none(decisions.filter_map(|(number, (file_name, text))| {
        let prefix = format!("{number:04}-");
        let is_valid = file_name.starts_with(&prefix) && text.contains("\nDate: 20");
        (!is_valid)
            .then(|| format!("{file_name}: expected {prefix}TITLE.md with `Date: YYYY-MM-DD`"))
    }));
}

#[test]
fn every_decision_has_a_status_and_is_in_the_index() {
    let index = repository::text(INDEX);
    let mut violations = Vec::new();
    for (file_name, text) in records() {
        let title = first_line_after("# ", text);
        let status = first_line_after("Status: ", text);
        let row = format!("| {} | {title} | {status} |", link(file_name));

        if !is_valid_status(status) {
            violations.push(format!(
                "{file_name}: expected `Status: accepted`, or `amended by` or `superseded by` \
                 with links like [NNNN](NNNN-title.md)"
            ));
        } else if !index.lines().any(|line| line == row) {
            violations.push(format!("{INDEX}: expected the row {row}"));
        }
    }
    assert_none(violations);
}

#[test]
fn a_status_links_to_records_that_exist() {
    let first = "[0001](0001-scheduler-in-apply.md)";
    assert!(is_valid_status(&format!("amended by {first}, {first}")));
    assert!(!is_valid_status(&format!("rejected by {first}")));
    assert!(!is_valid_status("superseded by [0001](0001-none.md)"));
    assert!(!is_valid_status(""));
}
