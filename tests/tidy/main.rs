//! Checks of the repository that rustfmt and clippy cannot make.

#![allow(clippy::unwrap_used)]

#[path = "../it/support/mod.rs"]
#[expect(dead_code, reason = "tests/it uses the rest of the harness")]
mod support;

mod alerts;
mod cores;
mod dependencies;
mod docs;
mod formats;
mod line_budgets;
mod mutants;
mod paths;
mod workflows;

/// Fails with all violations at once.
#[track_caller]
fn assert_none(violations: impl IntoIterator<Item = String>) {
    let violations: Vec<String> = violations.into_iter().collect();
    assert!(violations.is_empty(), "\n{}\n", violations.join("\n"));
}
