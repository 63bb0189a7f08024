//! Mutexes between the runs of one directory, end to end.

use rustix::process::Signal;

use crate::support::project::{HOLDER, TestProject, wait_until};

/// A project in which run `one` holds the mutex and run `two` waits for it.
fn contended() -> (TestProject, [crate::support::project::RunningCommand; 2]) {
    let project = TestProject::with(HOLDER);
    let one = project.start_run("one");
    wait_until("the first step runs", || {
        (project.read("told") == "one begins\n").then_some(())
    });
    let two = project.start_run("two");
    wait_until("the second step waits", || {
        let why = project.dagmar(&["why", "two/load"]);
        assert_eq!(why.code, Some(0), "{}", why.err);
        let expected = "two/load  attempt 1 is waiting for the mutex `db`\n  held by one/load\n";
        (why.out == expected).then_some(())
    });
    (project, [one, two])
}

#[test]
fn a_mutex_excludes_steps_of_other_runs() {
    let (project, [one, two]) = contended();
    project.write("go-two", "");
    project.write("go-one", "");
    assert_eq!((one.wait().code, two.wait().code), (Some(0), Some(0)));
    assert_eq!(
        project.read("told"),
        "one begins\none ends\ntwo begins\ntwo ends\n"
    );
}

#[test]
fn a_cancel_ends_the_wait_for_a_mutex() {
    let (project, [one, two]) = contended();
    let cancel = project.dagmar(&["cancel", "two"]);
    assert_eq!(
        (cancel.code, two.wait().code),
        (Some(0), Some(3)),
        "{}",
        cancel.err
    );
    project.write("go-one", "");
    assert_eq!(one.wait().code, Some(0));
    assert_eq!(project.read("told"), "one begins\none ends\n");
}

#[test]
fn a_killed_run_releases_its_mutexes() {
    let (project, [one, two]) = contended();
    project.write("go-two", "");
    one.signal(Signal::KILL);
    one.wait();
    assert_eq!(two.wait().code, Some(0));
    assert_eq!(project.read("told"), "one begins\ntwo begins\ntwo ends\n");
}

#[test]
fn a_mutex_excludes_steps_of_one_run() {
    let project = TestProject::with(
        r#"
parameters: {items: [1, 2, 3, 4, 5, 6, 7, 8]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        count: {mutex: counter, command: 'n=$(cat count); sleep 0.01; echo $((n + 1)) > count'}
  other: {mutex: counter, command: 'n=$(cat count); sleep 0.01; echo $((n + 1)) > count'}
"#,
    );
    project.write("count", "0\n");
    let run = project.dagmar(&["run"]);
    assert_eq!(
        (run.code, project.read("count").as_str()),
        (Some(0), "9\n"),
        "{}",
        run.err
    );
}
