//! `dagmar retry --adopt`.

use crate::support::cluster::Cluster;
use crate::support::project::{CommandOutput, TestProject};

const LOAD: &str = "
steps:
  load: {command: 'echo load >> ran; false', returns: [{name: rows, type: integer}]}
  report: {needs: [load], command: 'echo report $rows >> ran; [ -e fixed ]'}
";

const MARK: [&str; 6] = ["retry", "r", "--adopt", "load", "-m", "loaded by hand"];

#[track_caller]
fn expect(output: CommandOutput, code: i32, text: &str) {
    assert_eq!(output.code, Some(code), "{output:?}");
    assert!(
        output.out.contains(text) || output.err.contains(text),
        "{output:?}"
    );
}

#[test]
fn an_adopted_step_keeps_its_given_outputs() {
    let project = TestProject::with(LOAD);
    let mark = |more: &[&str]| project.dagmar(&[&MARK[..], more].concat());
    expect(project.dagmar(&["run", "--run-id", "r"]), 1, "");
    expect(mark(&[]), 2, "no value for `rows`");
    expect(mark(&["-p", "rows=many"]), 2, "must be of type integer");
    expect(
        mark(&["-p", "rows=1", "-p", "other=1"]),
        2,
        "no adopted step returns `other`",
    );
    expect(mark(&["-p", "rows=1", "--dry-run"]), 0, "adopted");
    let skipped = project.dagmar(&["retry", "r", "--adopt", "report", "-m", "x"]);
    expect(skipped, 2, "neither failed nor been cancelled");

    expect(mark(&["-p", "rows=42"]), 1, "");
    project.write("fixed", "");
    expect(project.dagmar(&["retry", "r"]), 0, "");
    assert_eq!(project.read("ran"), "load\nreport 42\nreport 42\n");

    expect(project.dagmar(&["show", "r"]), 0, "adopted");
    expect(project.dagmar(&["why", "r/load"]), 0, ": loaded by hand");
    let run_log = project.run_log("r").unwrap();
    assert_eq!(
        run_log["steps"]["load"]["adopted"]["reason"],
        "loaded by hand"
    );

    expect(
        project.dagmar(&["run", "--use-cached", "r", "--dry-run"]),
        0,
        "was only adopted",
    );
    let reproduction = project.dagmar(&["reproduce", "r", "--run-id", "again"]);
    let status = &project.run_log("again").expect(&reproduction.err)["steps"]["load"]["status"];
    assert_eq!(
        *status, run_log["steps"]["load"]["status"],
        "{reproduction:?}"
    );
}

#[test]
fn an_item_of_a_map_is_marked() {
    let project = TestProject::with(
        r#"
parameters: {items: [0, 1, 2]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        fit: {command: '[ $item != 1 ] && echo score=$item >> $DAGMAR_OUTPUT'}
  report: {needs: [each], command: 'echo "$score" | tr -d " " > scores'}
"#,
    );
    expect(project.dagmar(&["run", "--run-id", "r"]), 1, "");
    let mark = |step| project.dagmar(&["retry", "r", "--adopt", step, "-p", "score=7", "-m", "x"]);

    expect(mark("each"), 2, "it is not a task");
    expect(mark("each[1].fit"), 0, "");
    assert_eq!(project.read("scores"), "[0,7,2]\n");
}

#[test]
fn a_cluster_records_who_marked_the_last_step() {
    let cluster = Cluster::with("steps: {load: {command: 'false', idempotent: false}}");
    expect(cluster.dagmar(&["run", "--run-id", "r"]), 1, "");
    expect(cluster.dagmar(&MARK), 0, "");
    expect(cluster.dagmar(&["why", "r/load"]), 0, "adopted by ");
}
