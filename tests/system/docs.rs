//! Runs the scripts in `tests/docs`, which execute documentation blocks on separate machines.

use std::process::Command;

use crate::support::docs::{compare, files, run_all_scenes};
use crate::support::project::TestProject;
use crate::support::repository;
use crate::tools::require;

/// The scripts' exit code if this machine lacks a prerequisite.
const CANNOT: i32 = 77;

#[test]
fn documented_multi_machine_transcripts_match_the_output() {
    run_all_scenes(&files("tests/docs/scenarios"), |file| play(file));
}

fn play(file: &str) {
    let project = TestProject::new();
    let mut stage = Command::new(repository::path("tests/docs/run-scenario"));
    stage.args([env!("CARGO_BIN_EXE_test-dagmar"), file]).arg(project.path(""));
    let ended = stage.output().expect("the stage starts");
    let log = String::from_utf8_lossy(&ended.stdout);
    require(ended.status.code() != Some(CANNOT), &format!("root and tools: {}", log.trim()));
    assert!(ended.status.success(), "{file}:\n{log}");
    let turns = project.names("");
    assert!(!turns.is_empty(), "{file} compares nothing");
    for turn in turns {
        let part = |name: &str| project.read(&format!("{turn}/{name}"));
        compare(part("command").trim(), &part("output"), &part("expected"));
    }
}
