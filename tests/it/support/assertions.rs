//! Assertions on the result of a command.

use std::process::Output;
use std::time::{Duration, Instant};

use crate::support::project::CommandOutput;

#[track_caller]
pub fn succeeds(said: CommandOutput) {
    assert_eq!(said.code, Some(0), "{said:?}");
}

/// Asserts that a command fails within five seconds, with this message and hint.
#[track_caller]
pub fn told(ask: impl FnOnce() -> CommandOutput, sentence: &str, next: &str) {
    let asked = Instant::now();
    let said = ask();
    assert_eq!(said.code.map(|code| code != 0), Some(true), "{said:?}");
    assert!(said.err.contains(sentence) && said.err.contains(next), "{said:?}");
    assert!(asked.elapsed() < Duration::from_secs(5), "{:?}", asked.elapsed());
}

#[track_caller]
pub fn check(said: CommandOutput, code: i32, words: &[&str]) {
    assert_eq!(said.code, Some(code), "{said:?}");
    assert!(words.iter().all(|word| said.err.contains(word)), "{said:?}");
}

#[track_caller]
pub fn said(ran: &Output) -> String {
    assert!(ran.status.success(), "{ran:?}");
    String::from_utf8_lossy(&ran.stdout).into_owned()
}
