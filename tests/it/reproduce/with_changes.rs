//! `reproduce --with-changes`: the working tree on the inputs of past runs.

use serde_json::Value as Json;

use crate::support::project::TestProject;
use crate::support::reproduce::{DIFFERENT, NOT_VERIFIED, SAME, assert_report, dagmar};
use crate::support::service::on_each_backend;

/// `draw` has another result whenever it runs.
const STEPS: &str = "
parameters: {n: 1}
steps:
  draw: {cache: true, command: 'echo drawn=$(od -An -N6 -tu2 /dev/urandom) >> $DAGMAR_OUTPUT'}
  score: {needs: [draw], cache: true, command: 'sh score.sh >> $DAGMAR_OUTPUT'}
  publish: {needs: [score], command: 'echo published=$DAGMAR_RUN >> $DAGMAR_OUTPUT'}
";

#[test]
fn only_affected_cached_steps_run_and_the_others_are_flagged() {
    on_each_backend(STEPS, |target| {
        target.project.write("score.sh", "echo score=$((n * 2))");
        for (run, value) in [("one", "n=1"), ("five", "n=5")] {
            assert_eq!(
                target.dagmar(&["run", "--run-id", run, "-p", value]).code,
                Some(0)
            );
        }
        let unchanged = target.dagmar(&["reproduce", "--with-changes", "one"]);
        assert_report(&unchanged, SAME, &["0 steps ran, 3 kept"]);

        target.project.write("score.sh", "echo score=$((n * 3))");
        let changed = target.dagmar(&["reproduce", "--last", "30"]);
        let expected = [
            "score  output score  different: 2 → 3",
            "score  output score  different: 10 → 15",
            "publish  not verified: kept its result, but its inputs would differ: parameter score",
            "1 step ran, 2 kept",
            "2 runs: 2 different",
        ];
        assert_report(&changed, DIFFERENT, &expected);
        assert!(!changed.out.contains("output drawn") && !changed.out.contains("output published"));

        let markdown = target.dagmar(&["reproduce", "--with-changes", "five", "-o", "markdown"]);
        assert_report(
            &markdown,
            DIFFERENT,
            &["| `score` | `output score` | `10` | `15` |"],
        );
        assert!(markdown.out.starts_with("###"), "{markdown:?}");
    });
}

#[test]
fn a_new_step_without_cache_does_not_run() {
    let project = TestProject::with(STEPS);
    let outside = TestProject::new();
    project.write("score.sh", "echo score=1");
    dagmar(&project, "run --run-id r", 0);
    let step = format!(
        "  mail: {{command: 'echo > {}'}}\n",
        outside.path("sent").display()
    );
    project.write("pipeline.yaml", &(STEPS.to_owned() + &step));
    let tried = dagmar(&project, "reproduce --with-changes r -o json", NOT_VERIFIED);
    let reports: Json = serde_json::from_str(&tried.out).unwrap();
    assert_eq!(reports[0]["caveats"][0]["kind"], "not_run", "{reports}");
    assert_eq!(outside.list(""), Vec::<String>::new());
}

#[test]
fn ignored_inputs_and_the_files_of_kept_steps_are_those_of_the_run() {
    let project = TestProject::with(
        "
steps:
  fetch: {trace: true, command: 'echo $DAGMAR_RUN > fetched'}
  join: {needs: [fetch], cache: true, command: 'sh join.sh >> $DAGMAR_OUTPUT'}
",
    );
    project.write(".gitignore", ".day");
    project.write("join.sh", "echo all=$(cat fetched .day data)");
    for (run, text) in [("r", "old"), ("s", "new")] {
        project.write(".day", text);
        project.write("data", text);
        dagmar(&project, &format!("run --run-id {run}"), 0);
    }

    project.write("join.sh", "echo all=$(cat data .day fetched)");
    let tried = dagmar(&project, "reproduce --with-changes r", DIFFERENT);
    assert_report(&tried, DIFFERENT, &["\"r oldold\" → \"newoldr\""]);

    let tried = dagmar(
        &project,
        "reproduce --with-changes r --recorded-input data",
        DIFFERENT,
    );
    assert_report(&tried, DIFFERENT, &["→ \"oldoldr\""]);
    assert_eq!(project.read("fetched"), "s\n");
}

#[test]
fn a_failed_step_without_cache_keeps_its_failure() {
    let project = TestProject::with("steps: {a: {command: 'exit 3'}}");
    dagmar(&project, "run --run-id r", 1);
    let report = project.dagmar(&["reproduce", "r", "--with-changes"]);
    assert_report(&report, SAME, &["0 steps ran, 1 kept"]);
}
