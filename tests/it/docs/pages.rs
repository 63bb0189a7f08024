//! Runs each page of the documentation from top to bottom, as a reader would. CONTRIBUTING.md
//! describes the comments that change how a block is tested.

use crate::support::docs::{
    Block, Terminal, TestedBy, blocks, match_lines, matches_pattern, normalize_line,
    normalize_word, pages, run_in_parallel,
};
use crate::support::project::TestProject;
use crate::support::repository;

/// Languages of diagrams and of text that is not code.
const PROSE: [&str; 2] = ["text", "mermaid"];

/// The first keys of YAML files for Prometheus and Ansible.
const FOREIGN_KEYS: [&str; 2] = ["scrape_configs:", "dagmar_environment:"];

/// The pages whose path contains `DAGMAR_PAGE`; by default all.
fn selected_pages() -> Vec<&'static str> {
    let filter = std::env::var("DAGMAR_PAGE").unwrap_or_default();
    let selected: Vec<_> = pages().filter(|page| page.contains(&filter)).collect();
    assert!(!selected.is_empty(), "no page matches {filter:?}");
    selected
}

#[test]
fn every_page_works_as_written() {
    run_in_parallel(&selected_pages(), |page| run_page(page, repository::text(page)));
}

fn run_page(page: &str, text: &str) {
    let terminal = Terminal::new();
    for block in blocks(page, text) {
        if block.language == "yaml" && !matches!(block.tested_by, TestedBy::Nothing) {
            lint(&block);
        }
        if !matches!(block.tested_by, TestedBy::Page) {
            continue;
        }
        match (&block.file_name, &*block.language) {
            (Some(name), _) => terminal.save(name, &block.text),
            (None, "console") => terminal.run_transcript(&block.location, &block.text),
            (None, "sh") => terminal.run_script(&block.location, &block.text),
            (None, "python") => {
                terminal.save("example.py", &block.text);
                terminal.run_script(&block.location, "python example.py");
            }
            (None, language) => assert!(
                language == "yaml" || PROSE.contains(&language),
                "{}: no test runs this block; see CONTRIBUTING.md",
                block.location
            ),
        }
    }
}

/// Pipelines and configuration files must have no errors and no warnings.
fn lint(block: &Block) {
    let has_key = |key: &&str| block.text.lines().any(|line| line.starts_with(key));
    if ["steps:", "dag:", "start_at:"].iter().any(has_key) {
        let diagnostics = dagmar_compiler::lint(&block.location, &block.text);
        assert!(diagnostics.iter().next().is_none(), "{}", diagnostics.render(false));
    } else if !FOREIGN_KEYS.iter().any(has_key) {
        let project = TestProject::new();
        project.write("config.yaml", &block.text);
        let output = project.dagmar(&["lint", "-c", "config.yaml"]);
        let is_clean = output.code == Some(0) && !output.err.contains("warning");
        assert!(is_clean, "{}: {output:?}", block.location);
    }
}

#[test]
fn every_named_block_is_used_by_a_test() {
    let tests = ["tests/", "sdk/rust/"].into_iter().flat_map(repository::files);
    let words = tests.flat_map(|(_, text)| text.split([' ', '\n', '"', '`', ';', ')']));
    let words: std::collections::BTreeSet<&str> = words.collect();
    let blocks = pages().flat_map(|page| blocks(page, repository::text(page)));
    let is_unused = |block: &Block| block.name().is_some_and(|name| !words.contains(name));
    let unused: Vec<String> = blocks.filter(is_unused).map(|block| block.location).collect();
    assert!(unused.is_empty(), "no test asks for these blocks: {unused:#?}");
}

#[test]
fn ci_runs_the_two_commands_of_the_readme() {
    let script = repository::text(".ci/run").replace(" --locked", "");
    for name in ["first-command", "test-command"] {
        let command = crate::support::docs::block(name);
        let mut lines = script.split_inclusive('\n');
        assert!(lines.any(|line| line.starts_with("  step ") && line.ends_with(&command)));
    }
}

#[test]
fn a_page_keeps_its_files_variables_and_directory() {
    let page = "
<!-- setup
mkdir sub
-->
```text title=\"sub/name.txt\"
Ada
```
```sh
export GREETING=Hello; cd sub
```
<!-- not tested: fails -->
```sh
false
```
```console
$ echo $GREETING $(cat name.txt)
Hello Ada
```";
    run_page("good.md", page);
    let mistakes =
        ["console\n$ echo a\nb", "console\n$ false", "sh\nfalse", "yaml\nsteps: 1", "toml\na = 1"];
    for block in mistakes {
        let run = || run_page("bad.md", &format!("```{block}\n```"));
        assert!(std::panic::catch_unwind(run).is_err(), "{block}");
    }
}

#[test]
fn lines_are_compared_without_names_and_times() {
    let line = "✓ native-boar-1112 done in 77ms, 2026-11-21T11:12:52.069Z 830ccb22ba62 3m12s a-b";
    assert_eq!(normalize_line(line), "✓ RUN done in TIME WHEN HASH TIME a-b");
    assert_eq!(normalize_word("tender-duckling-1118/load"), "RUN/load");
    assert!(matches_pattern("a ✓ b c", "a…b…") && !matches_pattern("a b c", "a…b"));
    let output = "one\ntwo  x\nthree\n";
    assert_eq!(match_lines(output, "one\n…\nthr…\n"), Ok(()));
    assert_eq!(match_lines(output, "three\none\n"), Err("one".to_owned()));
}
