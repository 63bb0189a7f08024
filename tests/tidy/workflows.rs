//! The GitHub workflows have a job for every part of the scripts in `.ci`.

use super::assert_none;
use crate::support::repository;

/// The words of a shell array.
fn array(script: &str, name: &str) -> Vec<&'static str> {
    let (_, rest) = repository::text(script)
        .split_once(&format!("\n{name}=("))
        .expect("the script has the array");
    let (words, _) = rest.split_once(')').expect("the array ends");
    words.split_whitespace().collect()
}

/// The arguments in the rows of a matrix, which have the form `- {run: A B, minutes: N}`.
fn arguments(workflow: &str) -> Vec<&'static str> {
    repository::text(workflow)
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- {run: ")?.split_once(','))
        .flat_map(|(words, _)| words.split(' '))
        .collect()
}

#[test]
fn every_part_of_the_scripts_has_a_job() {
    for (script, name, workflow) in [
        (".ci/run", "PARTS", ".github/workflows/ci.yml"),
        (".ci/extended", "SUITES", ".github/workflows/extended.yml"),
    ] {
        let arguments = arguments(workflow);
        let parts = array(script, name).into_iter();
        let missing = parts.filter(|part| !arguments.contains(part));
        assert_none(missing.map(|part| format!("{workflow}: no job runs `{script} {part}`")));
    }
}
