//! Runs each page of the documentation from top to bottom, as a reader would. CONTRIBUTING.md
//! describes the comments that change how a block is tested.

use crate::support::docs::{
    Terminal, match_lines, matches_pattern, normalize_line, normalize_word, pages, run_in_parallel,
};
use crate::support::repository;

/// The pages whose path contains `DAGMAR_PAGE`; by default all.
fn selected_pages() -> Vec<&'static str> {
    let filter = std::env::var("DAGMAR_PAGE").unwrap_or_default();
    let selected: Vec<_> = pages().filter(|page| page.contains(&filter)).collect();
    assert!(!selected.is_empty(), "no page matches {filter:?}");
    selected
}

#[test]
fn every_page_works_as_written() {
    run_in_parallel(&selected_pages(), |page| {
        Terminal::new().run_page(page, repository::text(page));
    });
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
    Terminal::new().run_page("good.md", page);
    let mistakes = [
        "console\n$ echo a\nb",
        "console\n$ false",
        "sh\nfalse",
        "yaml\nsteps: 1",
        "toml\na = 1",
    ];
    for block in mistakes {
        let run = || Terminal::new().run_page("bad.md", &format!("```{block}\n```"));
        assert!(std::panic::catch_unwind(run).is_err(), "{block}");
    }
}

#[test]
fn lines_are_compared_without_names_and_times() {
    let line = "✓ native-boar-1112 done in 77ms, 2026-11-21T11:12:52.069Z 830ccb22ba62 3m12s a-b";
    assert_eq!(
        normalize_line(line),
        "✓ RUN done in TIME WHEN HASH TIME a-b"
    );
    assert_eq!(normalize_word("tender-duckling-1118/load"), "RUN/load");
    assert!(matches_pattern("a ✓ b c", "a…b…") && !matches_pattern("a b c", "a…b"));
    let output = "one\ntwo  x\nthree\n";
    assert_eq!(match_lines(output, "one\n…\nthr…\n"), Ok(()));
    assert_eq!(match_lines(output, "three\none\n"), Err("one".to_owned()));
}
