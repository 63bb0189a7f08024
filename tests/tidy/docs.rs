//! The paths and tests that the documentation cites exist, and its named blocks are tested.

use dagmar_types::collections::SortedSet;

use super::assert_none;
use crate::support::docs::{Block, block, blocks, pages};
use crate::support::repository;

/// A code span that starts with one of these is a path in the repository.
const DIRECTORIES: &str = ".ci/ cli/ common/ coordinator/ deploy/ docs/ examples/ language/ \
    proto/ provenance/ standalone/ tests/ worker/";

fn code_spans(text: &str) -> impl Iterator<Item = &str> {
    text.lines()
        .flat_map(|line| line.split('`').skip(1).step_by(2))
}

/// Splits `file.rs::name` or `file.py::name`.
fn as_test(span: &str) -> Option<(&str, &str)> {
    span.split_once("::")
        .filter(|(file, _)| file.ends_with(".rs") || file.ends_with(".py"))
}

pub fn test_exists(test: &str) -> bool {
    as_test(test).is_some_and(|(file, name)| {
        let text = repository::text(file);
        text.contains(&format!("fn {name}(")) || text.contains(&format!("def {name}("))
    })
}

fn is_broken(span: &str) -> bool {
    if as_test(span).is_some() {
        return !test_exists(span);
    }
    let is_path = !span.contains([' ', ':'])
        && DIRECTORIES
            .split(' ')
            .any(|directory| span.starts_with(directory));
    let path = span.trim_end_matches('/');
    let is_at_or_below = |file: &str| file == path || file[path.len()..].starts_with('/');
    is_path && !repository::files(path).any(|(file, _)| is_at_or_below(file))
}

#[test]
fn cited_paths_and_tests_exist() {
    let pages = repository::files("").filter(|(path, _)| path.ends_with(".md"));
    assert_none(pages.flat_map(|(page, text)| {
        let broken = code_spans(text).filter(|span| is_broken(span));
        broken.map(move |span| format!("{page}: `{span}` does not exist"))
    }));
}

#[test]
fn broken_citations_are_found() {
    let this_test = "tests/tidy/docs.rs::broken_citations_are_found";
    for span in [
        "tests/it",
        "tests/it/",
        "tests/it/main.rs",
        this_test,
        "Type::method",
    ] {
        assert!(!is_broken(span), "{span}");
    }

    for span in ["tests/i", "tests/it/none.rs", "tests/it/main.rs::none"] {
        assert!(is_broken(span), "{span}");
    }
}

/// A guarantee is a section `## C1. …` that names its tests after `Tested by`.
#[test]
fn every_guarantee_cites_a_test() {
    for (page, letter, count) in [
        ("docs/reference/guarantees.md", 'C', 29),
        ("docs/reference/leases.md", 'L', 24),
    ] {
        assert_none((1..=count).filter_map(|number| {
            let heading = format!("{letter}{number}. ");
            let mut sections = repository::text(page).split("\n## ");
            let section = sections
                .find(|section| section.starts_with(&heading))
                .unwrap_or_default();
            let (_, tests) = section.split_once("\nTested by").unwrap_or_default();
            let cites_test = code_spans(tests).any(|span| as_test(span).is_some());
            (!cites_test).then(|| format!("{page}: {letter}{number} is missing or cites no test"))
        }));
    }
}

#[test]
fn every_named_block_is_used_by_a_test() {
    let tests = ["tests/", "sdk/rust/"]
        .into_iter()
        .flat_map(repository::files);
    let words = tests.flat_map(|(_, text)| text.split([' ', '\n', '"', '`', ';', ')']));
    let words: SortedSet<&str> = words.collect();
    let blocks = pages().flat_map(|page| blocks(page, repository::text(page)));
    let is_unused = |block: &Block| block.name().is_some_and(|name| !words.contains(name));
    let unused: Vec<String> = blocks
        .filter(is_unused)
        .map(|block| block.location)
        .collect();
    assert!(
        unused.is_empty(),
        "no test asks for these blocks: {unused:#?}"
    );
}

#[test]
fn ci_runs_the_two_commands_of_the_readme() {
    let script = repository::text(".ci/run").replace(" --locked", "");
    for name in ["first-command", "test-command"] {
        let command = block(name);
        let mut lines = script.split_inclusive('\n');
        assert!(lines.any(|line| line.starts_with("  step ") && line.ends_with(&command)));
    }
}
