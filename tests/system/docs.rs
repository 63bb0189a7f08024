//! Runs the scripts in `tests/docs`, which execute documentation blocks on separate machines.

use std::process::Command;

use crate::support::docs::{assert_output_matches, run_in_parallel};
use crate::support::project::TestProject;
use crate::support::repository;
use crate::tools::require;

/// The scripts' exit code if this machine lacks a prerequisite.
const EXIT_SKIPPED: i32 = 77;

/// `DAGMAR_SCENARIO` selects one script.
#[test]
fn documented_multi_machine_transcripts_match_the_output() {
    let prefix = std::env::var("DAGMAR_SCENARIO").unwrap_or_default();
    let scripts = repository::files(&format!("tests/docs/scenarios/{prefix}")).collect::<Vec<_>>();
    assert!(!scripts.is_empty(), "no scenario starts with {prefix:?}");
    run_in_parallel(&scripts, |(file, _)| run_script(file));
}

fn run_script(file: &str) {
    let project = TestProject::new();
    let mut runner = Command::new(repository::path("tests/docs/run-scenario"));
    runner
        .args([env!("CARGO_BIN_EXE_test-dagmar"), file])
        .arg(project.path(""));
    let output = runner.output().expect("the runner starts");
    let log = String::from_utf8_lossy(&output.stdout);
    require(
        output.status.code() != Some(EXIT_SKIPPED),
        &format!("root and tools: {}", log.trim()),
    );
    assert!(output.status.success(), "{file}:\n{log}");

    let exchanges = project.list("");
    assert!(!exchanges.is_empty(), "{file} compares nothing");
    for exchange in exchanges {
        let read = |name: &str| project.read(&format!("{exchange}/{name}"));
        assert_output_matches(read("command").trim(), &read("output"), &read("expected"));
    }
}
