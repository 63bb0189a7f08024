//! The rules of the documentation: README, ARCHITECTURE, decisions and contract must stay true.

use std::collections::BTreeSet;

use super::Fault;
use super::tree::{File, Tree};

const COMMANDS: [&str; 2] =
    ["cargo run --release -- run examples/hello.yaml", "cargo test --workspace"];
/// Pages with numbered promises: the letter of their headings, and how many there are.
pub const CONTRACT: Promises = Promises { page: "docs/contract.md", letter: 'C', count: 22 };
pub const LEASES: Promises = Promises { page: "docs/leases.md", letter: 'L', count: 21 };
/// Introduces promises that this version does not keep yet.
const LATER: &str = "Comes with ";

pub fn readme_faults(text: &str) -> Vec<Fault> {
    let missing = COMMANDS.iter().filter(|command| !text.lines().any(|line| line == **command));
    missing
        .map(|command| Fault::new("README.md", 0, format!("lacks the line `{command}`; add it")))
        .collect()
}

pub fn map_faults(text: &str, members: &[String], modules: &[String]) -> Vec<Fault> {
    // A module is named by its folder, or by the file beside it that opens it.
    let has = |place: &str| text.contains(&format!("`{place}`"));
    let lacks = |place: &&String| !has(place) && !has(&format!("{place}.rs"));
    let fault = |says| Fault::new("ARCHITECTURE.md", 0, says);
    let crates = members.iter().filter(lacks);
    let crates = crates.map(|it| format!("does not name the crate `{it}`; add it"));
    let modules = modules.iter().filter(lacks);
    let modules =
        modules.map(|it| format!("does not name the module `{it}`; say what it contains"));
    crates.chain(modules).map(fault).collect()
}

/// The folders right under the `src` of each crate, without tests.
pub fn modules(tree: &Tree) -> Vec<String> {
    let code = tree.rust().filter(|file| !file.is_test);
    let modules: BTreeSet<String> = code.filter_map(|file| module_of(&file.path)).collect();
    modules.into_iter().collect()
}

fn module_of(path: &str) -> Option<String> {
    let (folder, inside) = path.split_once("/src/")?;
    let (module, _) = inside.split_once('/')?;
    Some(format!("{folder}/src/{module}"))
}

/// Finds paths in backticks that begin with a folder of the repository and do not exist.
pub fn path_faults(page: &str, text: &str, folders: &[&str], files: &[&str]) -> Vec<Fault> {
    let mut faults = Vec::new();
    for (at, line) in text.lines().enumerate() {
        let words = line.split('`').skip(1).step_by(2).filter(|word| !word.contains([' ', ':']));
        for word in words.filter(|word| folders.iter().any(|folder| word.starts_with(folder))) {
            let leads = files.iter().any(|file| {
                let rest = file.strip_prefix(word.trim_end_matches('/'));
                rest.is_some_and(|rest| rest.is_empty() || rest.starts_with('/'))
            });
            if !leads {
                faults.push(Fault::new(page, at + 1, format!("`{word}` is not there; follow it")));
            }
        }
    }
    faults
}

pub fn decision_faults(files: &[&File]) -> Vec<Fault> {
    if files.is_empty() {
        return vec![Fault::new("docs/decisions", 0, "is empty; write down what was decided")];
    }
    let mut faults = Vec::new();
    for (at, file) in files.iter().enumerate() {
        let name = file.path.rsplit('/').next().unwrap_or_default();
        let number = format!("{:04}-", at + 1);
        if !name.starts_with(&number) || !name.ends_with(".md") || name.len() < 9 {
            let says = format!("is out of the row; the next is {number}title.md, without gaps");
            faults.push(Fault::new(&file.path, 0, says));
        }
        if !file.text.lines().any(is_dated) {
            faults.push(Fault::new(&file.path, 0, "has no line `Date: YYYY-MM-DD`; add it"));
        }
    }
    faults
}

fn is_dated(line: &str) -> bool {
    let Some(date) = line.strip_prefix("Date: ") else { return false };
    let parts: Vec<&str> = date.split('-').collect();
    let digits =
        |part: &str, count| part.len() == count && part.bytes().all(|b| b.is_ascii_digit());
    matches!(parts[..], [year, month, day] if digits(year, 4) && digits(month, 2) && digits(day, 2))
}

pub struct Promises {
    pub page: &'static str,
    letter: char,
    count: usize,
}

/// Each promise is a heading `## C1. …`, followed by `Held by` and the names of tests.
pub fn promise_faults(promises: &Promises, text: &str) -> Vec<Fault> {
    let Promises { page, letter, count } = *promises;
    let sections: Vec<&str> = text.split("\n## ").skip(1).collect();
    let fault = |number: usize| {
        let head = format!("{letter}{number}. ");
        let Some(section) = sections.iter().find(|section| section.starts_with(&head)) else {
            let says = format!("lacks {letter}{number}; write `## {head}…`");
            return Some(Fault::new(page, 0, says));
        };
        let held = section.lines().skip_while(|line| !line.starts_with("Held by"));
        let is_held = tests_in(held).next().is_some();
        if is_held || section.lines().any(|line| line.starts_with(LATER)) {
            return None;
        }
        let says = format!("{letter}{number} says neither `Held by` a test nor `{LATER}…`");
        Some(Fault::new(page, line_of(text, &head), says))
    };
    (1..=count).filter_map(fault).collect()
}

/// Tests that a page names and that do not exist.
pub fn test_faults(page: &str, text: &str, has_test: &dyn Fn(&str, &str) -> bool) -> Vec<Fault> {
    let lines = text.lines().enumerate();
    let named = lines.flat_map(|(at, line)| tests_in([line]).map(move |test| (at, test)));
    let missing = named.filter(|(_, (file, name))| !has_test(file, name));
    missing
        .map(|(at, (file, name))| {
            Fault::new(page, at + 1, format!("names the test `{name}`, which is not in {file}"))
        })
        .collect()
}

/// The tests in backticks: file and name of each `file.rs::name`.
fn tests_in<'a>(
    lines: impl IntoIterator<Item = &'a str>,
) -> impl Iterator<Item = (&'a str, &'a str)> {
    let words = lines.into_iter().flat_map(|line| line.split('`').skip(1).step_by(2));
    words.filter_map(|word| word.split_once("::")).filter(|(file, _)| file.ends_with(".rs"))
}

fn line_of(text: &str, word: &str) -> usize {
    text.lines().position(|line| line.contains(word)).map_or(0, |at| at + 1)
}

#[test]
fn incomplete_pages_are_found() {
    let readme = "# Dagmar\n```\ncargo run --release -- run examples/hello.yaml\n```\n";
    assert_eq!(readme_faults(readme).len(), 1);
    assert_eq!(readme_faults("cargo test --workspace --all\n").len(), 2);
    let members = ["common".to_owned(), "common/compiler".to_owned()];
    assert_eq!(map_faults("`common` and common/compiler", &members, &[]).len(), 1);
    let modules = ["cli/src/local".to_owned(), "cli/src/render".to_owned()];
    assert_eq!(map_faults("see `cli/src/local`", &[], &modules).len(), 1);
    assert_eq!(map_faults("`cli/src/local`, `cli/src/render.rs`", &[], &modules).len(), 0);
    assert_eq!(module_of("cli/src/local/live/tests.rs").as_deref(), Some("cli/src/local"));
    assert_eq!(module_of("cli/src/exit.rs"), None);
}

#[test]
fn broken_paths_are_found() {
    let text = "See `a/b.rs`, `a/c` and `a/`.\nNot `a/d.rs`, nor `a/b`.\n`target/x`, `a/d e`\n";
    let faults = path_faults("P.md", text, &["a/"], &["a/b.rs", "a/c/d.rs"]);
    let found: Vec<String> = faults.iter().map(Fault::to_string).collect();
    assert_eq!(found.len(), 2, "{found:?}");
    assert!(found[0].contains("P.md:2: `a/d.rs`") && found[1].contains("`a/b`"), "{found:?}");
}

#[test]
fn misnumbered_and_undated_decisions_are_found() {
    let lines = |pages: &[(&str, &str)]| {
        let files: Vec<File> = pages.iter().map(|(path, text)| File::page(path, text)).collect();
        decision_faults(&files.iter().collect::<Vec<_>>()).len()
    };
    let dated = "# A\n\nDate: 2026-11-21\n";
    assert_eq!(lines(&[("d/0001-a.md", dated), ("d/0002-b.md", dated)]), 0);
    assert_eq!(lines(&[("d/0001-a.md", dated), ("d/0003-b.md", dated)]), 1);
    assert_eq!(lines(&[("d/0001-a.md", "# A\n\nDate: today\n")]), 1);
    assert_eq!(lines(&[("d/notes.md", "")]), 2);
    assert_eq!(lines(&[]), 1);
}

#[test]
fn clauses_without_a_test_are_found() {
    let page = |of: &dyn Fn(usize) -> &'static str| -> String {
        (1..=CONTRACT.count)
            .map(|number| format!("\n## C{number}. A promise\n\n{}\n", of(number)))
            .collect()
    };
    let says = |text: &str| -> Vec<String> {
        promise_faults(&CONTRACT, text).iter().map(Fault::to_string).collect()
    };
    assert_eq!(says(&page(&|_| "Held by\n`a.rs::real`.")), [""; 0]);
    assert_eq!(says(&page(&|_| "Comes with the cluster.")), [""; 0]);
    let found = says(&page(&|number| if number == 7 { "Surely." } else { "Held by `a.rs::real`" }));
    assert!(found.len() == 1 && found[0].contains("C7 says neither"), "{found:?}");
    assert_eq!(says("").len(), CONTRACT.count);
}

#[test]
fn tests_that_do_not_exist_are_found() {
    let has_test = |file: &str, name: &str| file == "a.rs" && name == "real";
    let text = "See `a.rs::real`, `Type::method`\nand `a.rs::wished`.\n";
    let found = test_faults("P.md", text, &has_test);
    assert_eq!(found.len(), 1);
    assert!(found[0].to_string().contains("P.md:2: names the test `wished`"), "{}", found[0]);
}
