//! Assertions on the result of a command.

use std::process::Output;
use std::time::{Duration, Instant};

use crate::support::project::CommandOutput;

#[track_caller]
pub fn assert_success(output: CommandOutput) {
    assert_eq!(output.code, Some(0), "{output:?}");
}

/// Asserts that a command fails within five seconds, with this message and hint.
#[track_caller]
pub fn assert_fails_with(run: impl FnOnce() -> CommandOutput, message: &str, hint: &str) {
    let started_at = Instant::now();
    let output = run();
    assert_eq!(output.code.map(|code| code != 0), Some(true), "{output:?}");
    assert!(
        output.err.contains(message) && output.err.contains(hint),
        "{output:?}"
    );
    assert!(
        started_at.elapsed() < Duration::from_secs(5),
        "{:?}",
        started_at.elapsed()
    );
}

#[track_caller]
pub fn assert_exit(output: CommandOutput, code: i32, messages: &[&str]) {
    assert_eq!(output.code, Some(code), "{output:?}");
    assert!(
        messages.iter().all(|message| output.err.contains(message)),
        "{output:?}"
    );
}

#[track_caller]
pub fn stdout_of(output: &Output) -> String {
    assert!(output.status.success(), "{output:?}");
    String::from_utf8_lossy(&output.stdout).into_owned()
}
