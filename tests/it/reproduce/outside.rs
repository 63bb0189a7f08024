//! Inputs and results outside the project.

use crate::support::project::TestProject;
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar};

/// A project whose step returns the content of a file.
fn reading(file: &str) -> TestProject {
    TestProject::with(&format!(
        "steps: {{a: {{command: 'echo v=x$(cat {file}) >> $DAGMAR_OUTPUT'}}}}"
    ))
}

#[test]
fn relative_paths_and_links_lead_to_traced_inputs() {
    let outside = TestProject::new();
    outside.write("data", "1");
    for file in [&outside.sibling_path("data"), "link"] {
        let project = reading(file);
        std::os::unix::fs::symlink(outside.sibling_path("data"), project.path("link")).unwrap();
        dagmar(&project, "run --trace --run-id r", 0);
        dagmar(&project, "reproduce r", SAME);
    }
}

#[test]
fn a_relative_input_of_an_untraced_run_is_named() {
    let outside = TestProject::new();
    outside.write("data", "1");
    let project = reading(&outside.sibling_path("data"));
    dagmar(&project, "run --run-id r", 0);
    let directory = outside.path("").display().to_string();
    let expected = format!("ran without {}", directory.trim_end_matches('/'));
    assert_report(
        &dagmar(&project, "reproduce r", NOT_VERIFIED),
        NOT_VERIFIED,
        &[&expected],
    );
}

#[test]
fn missing_data_is_named_unless_its_stored_copy_is_found() {
    let outside = TestProject::new();
    let absolute = outside.path("data").display().to_string();
    for (file, code) in [
        (&outside.sibling_path("data"), SAME),
        (&absolute, NOT_VERIFIED),
    ] {
        let project = reading(file);
        let other = TestProject::new();
        outside.write("data", "outside data");
        dagmar(&project, "run --trace --run-id r", 0);
        let bundle = other.path("r.tar").display().to_string();
        dagmar(
            &project,
            &format!("export r --external {absolute} -o {bundle}"),
            0,
        );
        dagmar(&other, "import r.tar", 0);
        outside.remove("data");
        let reproduced = dagmar(&other, "reproduce r", code);
        assert_eq!(
            reproduced.out.contains("ran without"),
            code != SAME,
            "{reproduced:?}"
        );
        assert!(!outside.path("data").exists());
    }

    let project = reading(&absolute);
    outside.write("data", "never exported");
    dagmar(&project, "run --trace --run-id r", 0);
    outside.remove("data");
    assert_report(
        &project.dagmar(&["reproduce", "r"]),
        NOT_VERIFIED,
        &[&format!("ran without {absolute}")],
    );
}

#[test]
fn an_empty_lock_file_is_not_a_result() {
    let outside = TestProject::new();
    let project = TestProject::with(&format!(
        "steps: {{a: {{command: ': >> {}'}}}}",
        outside.path("lock").display()
    ));
    dagmar(&project, "run --trace --run-id r", 0);
    dagmar(&project, "reproduce r", SAME);
}

#[test]
fn a_result_is_overwritten_only_on_request() {
    let outside = TestProject::new();
    let project = TestProject::with(&format!(
        "steps: {{a: {{trace: true, command: 'echo $DAGMAR_RUN > {}'}}}}",
        outside.path("model").display()
    ));
    dagmar(&project, "run --run-id r", 0);
    let refused = dagmar(&project, "reproduce r", NOT_VERIFIED);
    assert!(
        refused.err.contains("would overwrite results of r"),
        "{refused:?}"
    );
    assert_eq!(outside.read("model"), "r\n");

    dagmar(&project, "reproduce r --overwrite --run-id s", DIFFERENT);
    assert_eq!(outside.read("model"), "s\n");
}
