//! Generates the pages in `docs/reference` that describe keys, commands, errors and the API.
//!
//! The test fails if a page is out of date, and `just generate` rewrites the pages.

mod api;
mod commands;
mod errors;
mod keys;
mod markdown;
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

#[test]
fn the_pages_are_up_to_date() {
    let mut stale = Vec::new();
    for (name, page) in pages() {
        let file = repository().join(format!("docs/reference/{name}.md"));
        if fs::read_to_string(&file).is_ok_and(|text| text == page.text()) {
            continue;
        }
        if std::env::var_os(WRITE_VARIABLE).is_some() {
            fs::write(&file, page.text()).expect("write the page");
        } else {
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
