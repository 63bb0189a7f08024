//! `dagmar metrics`.

use crate::support::project::TestProject;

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
RUN  STEP       STATUS  rate  loss          score
one  fit, test  done    0.5   0.5   (of 2)  0.5
two  fit, test  done    0.25  0.25  (of 2)  0.25
";
    let ascii = project
        .command(&["metrics", "--tag", "sweep"])
        .env("LC_ALL", "C")
        .output();
    assert_eq!(String::from_utf8(ascii.unwrap().stdout).unwrap(), table);
    assert_eq!(
        project
            .dagmar(&["metrics", "two", "one"])
            .out
            .lines()
            .count(),
        3
    );

    let svg = project.dagmar(&["metrics", "-o", "svg"]).out;
    assert!(svg.contains("<title>two: 0.25 at 2</title>"), "{svg}");
    let refused = project.dagmar(&["metrics", "--tag", "other"]);
    assert_eq!(refused.code, Some(7), "{refused:?}");
}
