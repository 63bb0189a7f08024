//! Comparing runs.

mod causes;
mod credentials;
mod later_steps;
mod logged_metrics;
mod metrics;
mod printed_output;
mod verdicts;
mod wording;
mod written_files;

use crate::support::project::{CommandOutput, TestProject};

#[track_caller]
fn assert_diff(diff: &CommandOutput, code: i32, text: &str) {
    assert!(
        diff.code == Some(code) && diff.out.contains(text),
        "{diff:?}"
    );
}

/// Compares two runs, for which a file has these two texts.
fn diff_with(pipeline: &str, file: &str, texts: [&str; 2]) -> CommandOutput {
    let project = TestProject::with(pipeline);
    for (run, text) in ["one", "two"].into_iter().zip(texts) {
        project.write(file, text);
        let output = project.dagmar(&["run", "--run-id", run]);
        assert_eq!(output.code, Some(0), "{}", output.err);
    }
    project.dagmar(&["diff", "one", "two"])
}
