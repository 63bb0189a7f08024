//! Running a single step, with the values and files of an earlier run or with a debugger.

use std::io::Write;
use std::process::{Command, Stdio};

use crate::support::project::{RunningCommand, TestProject};

const PIPELINE: &str = "
parameters: {city: Oslo, days: [mon, tue]}
steps:
  make:
    command: 'echo $city > city.txt; echo many=3 >> $DAGMAR_OUTPUT; echo make >> ran'
    catalog: {put: [city.txt]}
  read:
    needs: [make]
    command: 'echo \"$many $(cat city.txt)\"'
    catalog: {get: [city.txt]}
  each:
    type: map
    needs: [make]
    iterate_on: days
    iterate_as: day
    branch: {steps: {say: {command: 'echo \"$day $many\"'}}}
";

#[test]
fn a_step_runs_alone_with_its_inputs_from_an_earlier_run() {
    let project = TestProject::with(PIPELINE);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    project.remove("city.txt");
    let run_step = |arguments: &[&str]| {
        let run = [&["run", "--run-id", "x", "--step"], arguments].concat();
        let output = project.dagmar(&run);
        assert_eq!(output.code, Some(0), "{arguments:?}: {}", output.err);
        let logs = project.dagmar(&["logs", "x"]).out;
        std::fs::remove_dir_all(project.path(".dagmar/runs/x")).expect("it is archived");
        // Each line begins with the name of its step.
        logs.split_once(" | ")
            .map_or(String::new(), |(_, text)| text.to_owned())
    };

    assert_eq!(run_step(&["read", "--from", "r"]), "3 Oslo\n");
    assert_eq!(
        run_step(&["read", "--from", "r", "-p", "many=4"]),
        "4 Oslo\n"
    );
    assert_eq!(run_step(&["each[1].say", "--from", "r"]), "tue 3\n");
    assert_eq!(
        run_step(&["each[1].say", "--from", "r", "-p", "day=sun"]),
        "sun 3\n"
    );
    assert_eq!(run_step(&["each[0].say", "-p", "many=0"]), "mon 0\n");
    assert_eq!(run_step(&["each[1]", "--from", "r"]), "tue 3\n");
    assert_eq!(run_step(&["each[0]", "-p", "many=0"]), "mon 0\n");
    assert_eq!(run_step(&["make", "-p", "city=Rome"]), "");
    assert_eq!(project.read("city.txt"), "Rome\n");

    project.write("other.yaml", "steps: {a: {type: stub}, b: {type: stub}}\n");
    assert_eq!(project.dagmar(&["run", "other.yaml"]).code, Some(0));
    assert_eq!(
        project
            .dagmar(&["run", "--step", "read", "-p", "many=5"])
            .code,
        Some(0)
    );
    assert_eq!(run_step(&["each[1].say", "--from", "@latest"]), "tue 3\n");

    // No run is named, so the step uses the file in the working tree.
    assert_eq!(run_step(&["read", "-p", "many=5"]), "5 Rome\n");
    assert_eq!(project.read("ran"), "make\nmake\n");
}

#[test]
fn a_step_that_reports_failures_gets_those_of_the_earlier_run() {
    let project = TestProject::with(
        "
parameters: {days: [mon, tue]}
steps:
  each: {type: map, iterate_on: days, iterate_as: day, branch: {steps: {
    say: {command: 'echo of $day; [ $day = mon ]'}}}}
  tell: {command: 'cat $DAGMAR_FAILURES; echo $DAGMAR_STATE', when: failure()}
  clean: {command: 'echo $DAGMAR_STATE', when: always()}
",
    );
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(1));

    for step in ["tell", "clean"] {
        let run = ["run", "-q", "--run-id", step, "--step", step, "--from", "r"];
        assert_eq!(project.dagmar(&run).code, Some(0));
        let logs = |run: &str| project.dagmar(&["logs", &format!("{run}/{step}")]).out;
        let original = logs("r");
        assert!(original.ends_with("failed\n"), "{original}");
        assert_eq!(logs(step), original);
    }
}

#[test]
fn a_step_of_another_run_overwrites_no_unsaved_file() {
    let project = TestProject::with(PIPELINE);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let read = ["run", "--step", "read", "--from", "r"];
    project.write("city.txt", "written by hand\n");
    let refused = project.dagmar(&read);
    assert_eq!(refused.code, Some(2), "{refused:?}");
    assert!(
        refused.err.contains("city.txt would be overwritten"),
        "{}",
        refused.err
    );

    let isolated = project.dagmar(&[&read[..], &["--isolated"]].concat());
    assert!(
        isolated.code == Some(0) && isolated.out.contains("3 Oslo"),
        "{isolated:?}"
    );
    assert_eq!(project.read("city.txt"), "written by hand\n");

    // A later run has stored this content.
    assert_eq!(project.dagmar(&["run", "-p", "city=Rome"]).code, Some(0));
    assert_eq!(project.dagmar(&read).code, Some(0));
    assert_eq!(project.read("city.txt"), "Oslo\n");
}

#[test]
fn a_step_that_cannot_run_alone_is_named() {
    let project = TestProject::with(PIPELINE);
    let check = |arguments: &[&str], code, expected: &str| {
        let output = project.dagmar(&[&["run", "--step"], arguments].concat());
        assert_eq!(
            (output.code, output.out.as_str()),
            (Some(code), ""),
            "{}",
            output.err
        );
        assert!(
            output.err.contains(expected),
            "{arguments:?}: {}",
            output.err
        );
    };

    check(&["maker"], 7, "available steps: make, read, each");
    check(&["each"], 2, "--step 'each[0].say'");
    check(&["read", "--from", "r"], 7, "run \"r\" not found");
    check(&["read", "--debug"], 2, "--debug requires a terminal");
    project.write(
        "two.yaml",
        &PIPELINE.replace("{steps: {say:", "{steps: {a: {type: stub}, say:"),
    );
    check(&["each[1]", "two.yaml"], 2, "--step 'each[1].a'");
    assert_eq!(project.live_runs(), [""; 0]);
}

/// Runs a program in a pseudo-terminal that reads from our stdin.
pub const ON_A_TERMINAL: &str = "import os, pty, sys\n\
                                 sys.exit(os.waitstatus_to_exitcode(pty.spawn(sys.argv[1:])))";

#[test]
fn a_debugger_in_a_step_has_the_terminal() {
    let project = TestProject::with("steps: {fit: {command_type: python, command: steps.fit}}\n");
    project.write(
        "steps.py",
        "def fit(rate: int):\n    breakpoint()\n    print('went on')\n",
    );
    let run = project.command(&["run", "--step", "fit", "--debug", "-p", "rate=20"]);
    let mut command = Command::new("python3");
    command
        .args(["-c", ON_A_TERMINAL])
        .arg(run.get_program())
        .args(run.get_args());
    command.current_dir(project.path("")).stdin(Stdio::piped());
    command.stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut child = command.spawn().expect("python3 starts");
    let mut input = child.stdin.take().expect("it is piped");
    input
        .write_all(b"p rate * 2 + 2\ncontinue\n")
        .expect("it reads");
    let output = RunningCommand::from_child(child).wait();
    drop(input);
    assert_eq!(output.code, Some(0), "{}{}", output.out, output.err);
    assert!(
        output.out.contains("42") && output.out.contains("went on"),
        "{}",
        output.out
    );
}
