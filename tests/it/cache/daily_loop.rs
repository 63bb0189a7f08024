//! Going back to an earlier configuration, editing a file and installing a package run only the
//! steps that can notice it.

use crate::support::cache::{EditedProject, cached_script};

fn python(program: &str) -> String {
    format!("python3 -c \"import os, pathlib\n{program}\"")
}

/// Runs the configurations A, B and A. `third` has the steps that the last one must run.
#[track_caller]
fn check_return(make_directory: &str, third: &str) -> EditedProject<'static> {
    let script = format!("{make_directory}; cat in > out/new/a; cat out/new/a");
    let project = EditedProject::new(&cached_script(&script));
    project.check(&[
        ("echo A > in", "s", "A"),
        ("echo B > in", "s", "B"),
        ("echo A > in", third, "A"),
    ]);
    assert_eq!(project.project.read("out/new/a"), "A\n");
    project
}

#[test]
fn making_sure_of_a_directory_is_no_test() {
    for script in [
        "mkdir -p out/new".to_owned(),
        python("os.makedirs('out/new', exist_ok=True)"),
        python("pathlib.Path('out/new').mkdir(parents=True, exist_ok=True)"),
        python("for name in 'out', 'out/new': pathlib.Path(name).mkdir(exist_ok=True)"),
    ] {
        let project = check_return(&script, "");
        project.edit("rm -r out; echo in the way > out");
        assert_eq!(project.dagmar(&["run"]).code, Some(1), "{script}");
    }
}

#[test]
fn a_step_that_can_notice_its_directory_runs_again() {
    for program in [
        "try: os.makedirs('out/new')\nexcept OSError: pass",
        "try: pathlib.Path('out/new').mkdir(parents=True)\nexcept OSError: pass",
        "os.path.exists('out'); os.makedirs('out/new', exist_ok=True)",
        "try: pathlib.Path('out/new').mkdir(exist_ok=True)
except OSError: os.makedirs('out/new', exist_ok=True)",
    ] {
        check_return(&python(program), "s");
    }
}

#[test]
fn a_test_of_a_file_does_not_depend_on_its_content() {
    for test in ["os.path.isfile('a')", "pathlib.Path('a').is_file()"] {
        let script = python(&format!("print({test})"));
        EditedProject::new(&cached_script(&script)).check(&[
            ("echo 1 > a", "s", "True"),
            ("echo 22 > a", "", "True"),
            ("rm a; mkdir a", "s", "False"),
        ]);
    }

    let script = python("print(os.path.isfile('a') and os.path.getsize('a'))");
    EditedProject::new(&cached_script(&script))
        .check(&[("echo 1 > a", "s", "2"), ("echo 22 > a", "s", "3")]);
}

#[test]
fn an_output_that_is_tested_first_may_have_any_content() {
    let script = python("print(os.path.exists('out'))") + "; cat in > out";
    let project = EditedProject::new(&cached_script(&script));
    project.check(&[
        ("touch out; echo A > in", "s", "True"),
        ("echo B > in", "s", "True"),
        ("echo A > in", "", "True"),
    ]);
    assert_eq!(project.project.read("out"), "A\n");
    project.check(&[("rm out", "s", "False")]);
}

#[test]
fn a_file_that_the_worker_stores_counts_by_its_content() {
    for (keys, script) in [
        ("catalog: {put: [d/a]}", "true"),
        ("returns: [{name: data, type: file}]", "data=d/a"),
        ("returns: [{name: data, type: dir}]", "data=d"),
    ] {
        let pipeline = format!(
            "steps:
  s:
    cache: true
    {keys}
    command: python3 -c \"import os; os.path.exists('d/a')\"; {script}"
        );
        let project = EditedProject::new(&pipeline);
        project.check(&[
            ("mkdir d; echo 1 > d/a", "s", ""),
            ("", "", ""),
            ("echo 2 > d/a", "s", ""),
        ]);
        let executed = if script == "data=d" { "s" } else { "" };
        project.check(&[("touch d/b", executed, "")]);
    }
}

/// A project whose step prints an expression, with the packages in `site` and `later`.
fn printing(expression: &str) -> EditedProject<'static> {
    let project = EditedProject::new(&cached_script("python3 -S -W ignore main.py"));
    let program = format!(
        "import sys; sys.path += ['site', 'later']
from importlib.metadata import *
print({expression})"
    );
    project.project.write("main.py", &program);
    project.edit("mkdir site later");
    project
}

/// A script that installs version 1 of a package, with an entry point of its own name.
fn install(path: &str, group: &str) -> String {
    format!(
        "mkdir {path}-1.dist-info; cd {path}-1.dist-info; name=$(basename {path})
        printf 'Name: %s\\nVersion: 1\\n' $name > METADATA
        printf '[{group}]\\n%s = module\\n' $name > entry_points.txt"
    )
}

#[test]
fn only_the_packages_that_a_step_asks_for_count() {
    printing("version('a'), len(list(distributions(name='My-Lib')))").check(&[
        (&install("site/a", "scripts"), "s", "1 0"),
        (&install("site/other", "scripts"), "", "1 0"),
        (&install("site/my_lib", "scripts"), "s", "1 1"),
        ("rm -r site/other-*", "", "1 1"),
    ]);
}

#[test]
fn only_the_entry_points_that_a_step_selects_count() {
    for selected in [
        "entry_points(group='plugins')",
        "entry_points().select(group='plugins')",
    ] {
        printing(&format!("*sorted({selected}.names)")).check(&[
            (&install("later/a", "plugins"), "s", "a"),
            (&install("site/tool", "scripts"), "", "a"),
            ("mkdir site/plain-1.dist-info", "", "a"),
            (&install("site/b", "plugins"), "s", "a b"),
            // This hides the other package of that name.
            ("mkdir site/a-2.dist-info", "s", "b"),
            ("rm -r site/a-2.dist-info site/plain-*", "s", "a b"),
        ]);
    }
}

#[test]
fn every_package_counts_for_a_step_that_goes_through_all() {
    for (expression, before, after) in [
        ("version('a'), len(list(distributions()))", "1 1", "1 2"),
        ("len(entry_points().groups)", "1", "2"),
        ("len(list(entry_points()))", "1", "2"),
        ("len(entry_points(name='b'))", "0", "1"),
    ] {
        printing(expression).check(&[
            (&install("site/a", "plugins"), "s", before),
            (&install("site/b", "scripts"), "s", after),
        ]);
    }
}
