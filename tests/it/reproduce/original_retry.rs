//! Retries with the recorded code of a run that ran in place.

use crate::support::project::TestProject;
use crate::support::reproduce::{dagmar, imported};

#[test]
fn the_recorded_code_runs_in_a_fresh_directory_with_the_files_of_kept_steps() {
    let outside = TestProject::new();
    let project = TestProject::with(
        "
steps:
  a: {trace: true, command: 'echo $DAGMAR_RUN > traced'}
  b: {needs: [a], command: 'echo stored > stored', catalog: {put: [stored]}}
  c: {needs: [b], command: sh c.sh}
",
    );
    let ready = outside.path("ready").display().to_string();
    project.write(
        "c.sh",
        &format!("[ -e {ready} ] && cat traced stored && echo > made"),
    );
    dagmar(&project, "run --run-id r", 1);
    let other = imported(&project, "r");
    outside.write("ready", "");
    project.write("c.sh", "exit 1");
    project.write("traced", "mine");

    for (project, retry) in [(&project, "retry r --original"), (&other, "retry r")] {
        dagmar(project, retry, 0);
        assert_eq!(dagmar(project, "logs r/c:2", 0).out, "r\nstored\n");
        assert!(!project.path("made").exists());
    }

    assert_eq!(
        [project.read("c.sh"), project.read("traced")],
        ["exit 1", "mine"]
    );
}
