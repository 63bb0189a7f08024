//! Runs that are repeated, and compared with the first one.

use crate::support::project::TestProject;

const COUNTS: &str = "
parameters: {region: eu}
steps:
  load: {command: 'cat rows-$region; echo rows=$(cat rows-$region) >> $DAGMAR_OUTPUT'}
  check: {needs: [load], command: '[ $rows -gt 100 ]'}
";

#[test]
fn a_repeated_run_has_the_same_results_until_something_changes() {
    let project = TestProject::with(COUNTS);
    project.write("rows-eu", "120");
    project.write("rows-us", "80");
    assert_eq!(project.dagmar(&["run", "--run-id", "one"]).code, Some(0));
    let rerun = project.dagmar(&["run", "--from", "one", "--run-id", "two"]);
    assert_eq!(rerun.code, Some(0), "{rerun:?}");
    let same = project.dagmar(&["diff", "one", "two"]);
    assert_eq!((same.code, same.out.as_str()), (Some(0), "one and two have the same results\n"));

    project.write("rows-eu", "130");
    let rerun = project.dagmar(&["run", "--from", "one", "--run-id", "three"]);
    assert_eq!(rerun.code, Some(0), "{rerun:?}");
    let diff = project.dagmar(&["diff", "one", "three"]).out;
    assert!(diff.starts_with("one and three first differ in load\n"), "{diff}");
    assert!(diff.contains("\ndifferences before the first step\n  file rows-eu  "), "{diff}");
    assert!(diff.contains("output rows  120 → 130"), "{diff}");

    project.write("pipeline.yaml", &COUNTS.replace("-gt 100", "-gt 200"));
    let other = project.dagmar(&["run", "--run-id", "four", "-p", "about=x", "-p", "region=us"]);
    assert_eq!(other.code, Some(1), "{other:?}");
    let diff = project.dagmar(&["diff", "one", "four"]);
    assert_eq!(diff.code, Some(1));
    for part in [
        "first differ in load",
        "  parameter region  \"eu\" → \"us\"",
        "  command of check  [ $rows -gt 100 ] → [ $rows -gt 200 ]",
        "  output rows  120 → 80",
        "\ncheck\n  state  done → failed",
    ] {
        assert!(diff.out.contains(part), "no {part:?} in {}", diff.out);
    }
    // No step uses this parameter, so it is listed after the cause.
    let position = |text| diff.out.find(text).expect("it is listed");
    assert!(position("parameter region") < position("parameter about"), "{}", diff.out);
}

#[test]
fn metrics_of_runs_are_shown_side_by_side() {
    let project = TestProject::with(
        "
parameters: {rate: 1.0, same: x}
steps:
  fit: {command: 'export DAGMAR_TRACK_loss_STEP_1=9 DAGMAR_TRACK_loss_STEP_2=$rate'}
  test: {needs: [fit], command: 'export DAGMAR_TRACK_score=$rate'}
",
    );
    for (run, rate) in [("one", "0.5"), ("two", "0.25")] {
        let parameter = format!("rate={rate}");
        let run = project.dagmar(&["run", "--run-id", run, "--tag", "sweep", "-p", &parameter]);
        assert_eq!(run.code, Some(0), "{run:?}");
    }
    let table = "\
RUN  rate  loss         score
one  0.5   0.5 (of 2)   0.5
two  0.25  0.25 (of 2)  0.25
";
    assert_eq!(project.dagmar(&["metrics", "--tag", "sweep"]).out, table);
    assert_eq!(project.dagmar(&["metrics", "two", "one"]).out.lines().count(), 3);
    let svg = project.dagmar(&["metrics", "-o", "svg"]).out;
    assert!(svg.contains("<title>two: 0.25 at 2</title>"), "{svg}");
    let refused = project.dagmar(&["metrics", "--tag", "other"]);
    assert_eq!(refused.code, Some(7), "{refused:?}");
}
