//! Generates the pages in `docs/reference` that describe keys, commands, errors and the API, and
//! the options of a task in the Python package.
//!
//! A test fails if a file is out of date, and `just generate` rewrites the files.

mod api;
mod commands;
mod errors;
mod keys;
mod markdown;
mod mentions;
mod python_keys;
mod variables;

use std::fs;
use std::path::{Path, PathBuf};

use markdown::Page;

const WRITE_VARIABLE: &str = "DAGMAR_WRITE_PAGES";

fn pages() -> [(&'static str, Page); 6] {
    [
        ("pipeline", keys::pipeline()),
        ("configuration", keys::configuration()),
        ("errors", errors::page()),
        ("cli", commands::cli()),
        ("daemons", commands::daemons()),
        ("api", api::page()),
    ]
}

fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("..")
}

/// Returns whether a file of the repository has this text. With [`WRITE_VARIABLE`] set, a file that
/// differs is rewritten, and passes.
fn check_or_rewrite(path: &str, text: &str) -> bool {
    let file = repository().join(path);
    if fs::read_to_string(&file).is_ok_and(|found| found == text) {
        return true;
    }
    if std::env::var_os(WRITE_VARIABLE).is_none() {
        return false;
    }
    fs::write(&file, text).expect("write the file");
    true
}

#[test]
fn the_python_options_are_up_to_date() {
    let path = "sdk/python/src/dagmar/authoring/task_keys.py";
    assert!(
        check_or_rewrite(path, &python_keys::module()),
        "{path} is out of date; run `just generate`"
    );
}

#[test]
fn the_pages_are_up_to_date() {
    let mut stale = Vec::new();
    for (name, page) in pages() {
        if !check_or_rewrite(&format!("docs/reference/{name}.md"), page.text()) {
            stale.push(name);
        }
    }

    assert!(
        stale.is_empty(),
        "out of date in docs/reference: {stale:?}; run `just generate`"
    );
}

#[test]
fn links_within_a_page_have_exactly_one_target() {
    for (name, page) in pages() {
        let headings = page.text().lines().filter(|line| line.starts_with('#'));
        let anchors: Vec<_> = headings
            .map(|line| markdown::anchor(line.trim_start_matches(['#', ' '])))
            .collect();
        for (target, _) in page
            .text()
            .split("](#")
            .skip(1)
            .filter_map(|link| link.split_once(')'))
        {
            let count = anchors.iter().filter(|anchor| *anchor == target).count();
            assert_eq!(count, 1, "{name}.md#{target}");
        }
    }
}
