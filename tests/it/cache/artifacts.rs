//! The links that a cached step puts, and the artifacts that it gets in a copy of the project.

use crate::support::cache::EditedProject;

#[test]
fn a_link_that_is_put_counts_by_its_target() {
    let pipeline = "steps: {s: {cache: true, command: 'true', catalog: {put: [data]}}}";
    EditedProject::new(pipeline).check(&[
        (
            "mkdir data; touch data/a data/b; ln -s a data/latest",
            "s",
            "",
        ),
        ("", "", ""),
        ("ln -sf b data/latest", "s", ""),
        ("", "", ""),
        ("ln -s a data/best", "s", ""),
    ]);
}

#[test]
fn an_isolated_plan_sees_artifacts_but_no_ignored_or_undeclared_files() {
    let project = EditedProject::new(
        "
steps:
  m: {cache: true, command: 'cat in > made; touch private', catalog: {put: [made]}}
  s:
    cache: true
    needs: [m]
    command: 'ls . $OUT > /dev/null; test ! -e local; cat made'
    catalog: {get: [made]}
",
    );
    let plan = || project.dagmar(&["run", "--isolated", "--dry-run"]).out;
    project.edit("echo --isolated > $OUT/flags; touch local; echo local > .gitignore");
    project.check(&[("echo a > in", "m s", "a")]);
    assert_eq!(plan(), "m  keeps its result\ns  keeps its result\n");

    project.edit("touch new");
    assert_eq!(plan(), "m  keeps its result\ns  runs: file new was added\n");
}

#[test]
fn a_removed_file_that_was_put_from_a_working_directory_is_a_miss() {
    let pipeline =
        "steps: {s: {cache: true, working_dir: sub, command: 'true', catalog: {put: [data]}}}";
    EditedProject::new(pipeline).check(&[
        ("mkdir -p sub/data; touch sub/data/a sub/data/b", "s", ""),
        ("", "", ""),
        ("rm sub/data/b", "s", ""),
    ]);
}

#[test]
fn a_result_whose_artifact_is_lost_is_made_again() {
    let pipeline = "steps: {s: {cache: true, command: 'seq 400000 > out', catalog: {put: [out]}}}";
    EditedProject::new(pipeline).check(&[
        ("echo --isolated > $OUT/flags", "s", ""),
        ("", "", ""),
        ("rm -f $(find .dagmar/catalog -size +1000k)", "s", ""),
    ]);
}
