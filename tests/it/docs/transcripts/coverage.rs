//! Checks that every code block in the user documentation has a test.

use super::scenarios::SCENARIOS;
use crate::docs::files::is_compiled;
use crate::support::docs::{Block, block, blocks, pages, read};
use crate::support::repository;

/// Files that test all blocks of one language on a page, or that generate the page.
const WHOLE_PAGES: [(&str, &str, &str); 5] = [
    ("docs/argo-tutorial.md", "console", "tests/system/argo.rs"),
    ("docs/argo-tutorial.md", "python", "tests/system/argo.rs"),
    ("docs/reference/python.md", "python", "sdk/python/tests/test_docs.py"),
    ("docs/rust.md", "rust,no_run", "sdk/rust/src/lib.rs"),
    ("docs/sdk.md", "python", "sdk/python/tests/test_docs.py"),
];

/// Blocks that cannot run here as intended, each with the text in which the page explains why.
const NOT_RUN: [(&str, &str, &[usize], &str); 5] = [
    ("README.md", "Dagmar", &[4], "No test types this line, which would build everything again"),
    ("docs/argo-tutorial.md", "2. Kubernetes with Argo and a bucket", &[1, 2], NO_KIND),
    ("docs/argo-tutorial.md", "3. The way to the bucket", &[2], NO_KIND),
    ("docs/deploy.md", "On Nomad", &[1, 2], "Tests have no registry of images"),
    ("docs/scale.md", "Any other scheduler", &[1], "Tests have no PBS"),
];
const NO_KIND: &str = "no test types the second step or opens the tunnel";

/// The language tag of diagrams, which are not code.
const DIAGRAM: &str = "text";

#[test]
fn each_block_has_its_test() {
    let folders = ["tests/docs/", "tests/deploy/", "tests/it/", "tests/system/"];
    let tests = folders.into_iter().flat_map(repository::files);
    let tests = tests.filter(|(path, _)| !path.ends_with("/coverage.rs"));
    let tests: String = tests.map(|(_, text)| normalize(text)).collect();
    let mut untested = Vec::new();
    for page in pages() {
        for block in blocks(&read(&page)) {
            let name = format!("{page} '{}' {}", block.section, block.number);
            if !tests.contains(&normalize(&name)) && !is_covered_implicitly(&page, &block) {
                untested.push(name);
            }
        }
    }
    assert!(untested.is_empty(), "no test runs these blocks; see CONTRIBUTING.md: {untested:#?}");
}

#[test]
fn the_lists_of_blocks_are_up_to_date() {
    for (page, _, test) in WHOLE_PAGES {
        assert!(read(test).contains(&format!("{page}\"")), "{test} does not read {page}");
    }
    for (page, section, numbers, reason) in NOT_RUN {
        assert!(read(page).contains(reason), "{page} does not say {reason:?}");
        assert!(numbers.iter().all(|number| !block(page, section, *number).is_empty()));
    }
}

/// Code without comments and punctuation, so that a call reads the same in Rust and in a script.
fn normalize(code: &str) -> String {
    let lines = code.lines().filter(|line| !line.trim_start().starts_with(['#', '/']));
    let words = lines.flat_map(|line| line.split([' ', ',', '"', '\'', '(', ')']));
    words.filter(|word| !word.is_empty()).flat_map(|word| [word, " "]).collect()
}

fn is_covered_implicitly(page: &str, block: &Block) -> bool {
    let (location, language) = ((page, &*block.section), &*block.language);
    let is_in_scenario =
        SCENARIOS.iter().any(|scenario| (scenario.page, scenario.section) == location);
    let is_step_of_ci = || {
        let script = read(".ci/run").replace(" --locked", "");
        script
            .split_inclusive('\n')
            .any(|it| it.starts_with("  step ") && it.ends_with(&block.text))
    };
    language == DIAGRAM
        || is_compiled(block)
        || (is_in_scenario && ["sh", "console"].contains(&language))
        || WHOLE_PAGES.iter().any(|row| (row.0, row.1) == (page, language))
        || NOT_RUN.iter().any(|row| (row.0, row.1) == location && row.2.contains(&block.number))
        || is_step_of_ci()
}
