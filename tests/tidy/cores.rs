//! The sans-I/O cores stay deterministic.

use std::fs;
use std::path::Path;

use super::assert_none;
use crate::support::repository;

pub const CORES: [&str; 7] = [
    "coordinator/automation",
    "coordinator/interpreter",
    "coordinator/scheduler",
    "coordinator/state_machine",
    "coordinator/state_types",
    "coordinator/raft",
    "worker/leases",
];

/// The cores whose state is replicated.
const REPLICATED: &[&str] = CORES.split_at(5).0;

/// The directories in which `apply` runs.
const APPLY: &[&str] = &[
    "coordinator/automation/src/apply",
    "coordinator/interpreter/src/rules",
    "coordinator/interpreter/src/state",
    "coordinator/scheduler/src/apply",
    "coordinator/scheduler/src/placement",
    "coordinator/scheduler/src/run_table",
    "coordinator/scheduler/src/state",
    "coordinator/state_machine/src/apply",
];

/// Words, the directories whose code may not contain them, and the reason.
const BANNED: [(&[&str], &[&str], &str); 4] = [
    (
        &["async", "await"],
        &CORES,
        "a core never waits; return an effect",
    ),
    (
        &["f32", "f64"],
        REPLICATED,
        "floats may differ between replicas; use integers",
    ),
    (
        &["reconciler", "Reconciler"],
        APPLY,
        "the reconciler uses calendars, which may differ between replicas",
    ),
    (
        &["limits"],
        APPLY,
        "`apply` may only read constants from the log's rule set",
    ),
];

fn banned_words(path: &str, text: &str) -> Vec<String> {
    let mut found = Vec::new();
    for (banned, directories, reason) in BANNED {
        if !directories
            .iter()
            .any(|directory| Path::new(path).starts_with(directory))
        {
            continue;
        }
        for (number, line) in (1..).zip(text.lines()) {
            let code = line.split("//").next().unwrap_or_default();
            let mut words = code.split(|c: char| !c.is_alphanumeric() && c != '_');
            if let Some(word) = words.find(|word| banned.contains(word)) {
                found.push(format!("{path}:{number}: `{word}`: {reason}"));
            }
        }
    }
    found
}

#[test]
fn cores_use_no_banned_words() {
    let is_source =
        |path: &str| path.contains("/src/") && path.ends_with(".rs") && !path.contains("/tests");
    let sources = repository::files("").filter(|(path, _)| is_source(path));
    assert_none(sources.flat_map(|(path, text)| banned_words(path, text)));
}

/// Clippy reads the nearest `clippy.toml` and has no includes, so each core has a link.
#[test]
fn cores_share_one_list_of_clippy_bans() {
    let first = ".ci/sans-io-clippy.toml";
    let others = CORES.map(|core| format!("{core}/clippy.toml"));
    let bans = repository::text(first);
    for ban in [
        "HashMap",
        "Instant",
        "SystemTime",
        "fs::File",
        "TcpStream",
        "thread::spawn",
    ] {
        assert!(bans.contains(ban), "{first} must ban {ban}");
    }
    let different = others
        .iter()
        .filter(|path| fs::read_to_string(repository::path(path)).ok().as_deref() != Some(bans));
    assert_none(different.map(|path| format!("{path} differs from {first}")));
}

#[test]
fn banned_words_are_found() {
    let text = "async fn a(b: f64) {\n  c.await\n}\n// async, f64\nuse limits::MAX;\n";
    let count = |path| banned_words(path, text).len();
    assert_eq!(count("coordinator/scheduler/src/placement/grant.rs"), 4);
    assert_eq!(count("coordinator/state_types/src/ruleset.rs"), 3);
    assert_eq!(count("worker/leases/src/lib.rs"), 2);
    assert_eq!(count("worker/agent/src/lib.rs"), 0);
}
