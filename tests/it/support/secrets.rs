//! Checks that a secret reaches its step and is stored nowhere.

use std::fs;
use std::path::Path;

use walkdir::WalkDir;

use crate::support::project::{RunningCommand, TestProject};

#[allow(dead_code, reason = "the tour uses it")]
pub const KEY: &str = "second canary value";

pub fn assert_not_stored(dir: &Path, forms: &[&str]) {
    for entry in WalkDir::new(dir).follow_links(true) {
        let path = entry.expect("a directory can be read").into_path();
        if path.is_dir() {
            continue;
        }
        let bytes = fs::read(&path).expect("a file can be read");
        for form in forms {
            let is_present = bytes
                .windows(form.len())
                .any(|part| part == form.as_bytes());
            assert!(!is_present, "found {form} in {}", path.display());
        }
    }
}

/// A step that succeeds if its secret is `a canary`. That text must not appear in the file.
pub fn pipeline_with_secret(source: &str, secret: &str) -> String {
    let command = format!("[ \"${secret}\" = \"a $(printf can)ary\" ] && echo \"got ${secret}\"");
    format!("secrets: {source}\nsteps:\n  a: {{secrets: [{secret}], command: '{command}'}}\n")
}

#[track_caller]
#[allow(dead_code, reason = "the tour uses it")]
pub fn assert_secret_is_passed(project: &TestProject, variables: &[(&str, &str)]) {
    let mut run = project.command(&["run", "--run-id", "r"]);
    run.envs(variables.iter().copied());
    let run = RunningCommand::start(run).wait();
    assert_eq!(run.code, Some(0), "{}", run.err);
    assert_eq!(project.dagmar(&["logs", "r/a"]).out, "got ***\n");
    assert_not_stored(&project.path(".dagmar"), &["canary"]);
}
