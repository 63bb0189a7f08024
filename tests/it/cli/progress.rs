//! The progress display, in a pseudo-terminal.

use std::fs::File;
use std::process::{Command, Stdio};

use super::single_step::ON_A_TERMINAL;
use crate::support::cluster::Cluster;
use crate::support::project::{RunningCommand, TestProject, wait_until};

/// Items 1 and 2 of `each` fail, and the last item of the nested map waits for the file `go`.
const PIPELINE: &str = "
parameters: {items: [0, 1, 2, 3], folds: [0, 1]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    max_parallel: 1
    branch:
      steps:
        fit: {command: 'case $item in 1|2) echo bad item $item; exit 1;; esac'}
        test:
          type: map
          needs: [fit]
          iterate_on: folds
          iterate_as: fold
          max_parallel: 1
          branch:
            steps:
              score: {command: 'until [ $item$fold != 31 -o -e $dir/go ]; do sleep 0.01; done'}
";

/// Starts `dagmar` in a terminal whose output goes to the file `terminal`.
fn start(project: &TestProject, arguments: &[&str]) -> RunningCommand {
    let dagmar = project.command(arguments);
    let output = File::create(project.path("terminal")).expect("the directory is writable");
    let mut command = Command::new("python3");
    command
        .args(["-c", ON_A_TERMINAL])
        .arg(dagmar.get_program())
        .args(dagmar.get_args());
    command.envs([
        ("TERM", "xterm"),
        ("LC_ALL", "C.UTF-8"),
        ("NO_COLOR", "1"),
        ("COLUMNS", "80"),
    ]);
    command
        .current_dir(project.path(""))
        .stdin(Stdio::null())
        .stdout(output);
    RunningCommand::start(command)
}

/// What the terminal shows, after applying the sequences that erase lines.
fn screen(project: &TestProject) -> Vec<String> {
    let mut lines: Vec<String> = Vec::new();
    for line in project.read("terminal").split_terminator("\r\n") {
        let mut rest = line;
        while let Some(erasure) = rest.strip_prefix("\r\u{1b}[") {
            let Some((rows, after)) = erasure.split_once("A\u{1b}[J") else {
                break;
            };
            lines.truncate(lines.len() - rows.parse::<usize>().expect("a number of rows"));
            rest = after;
        }
        lines.push(rest.to_owned());
    }
    lines
}

fn check_display(project: &TestProject, target: &[&str]) {
    let dir = format!("dir={}", project.path("").display());
    let run = start(
        project,
        &[&["run", "--run-id", "r", "-p", &dir], target].concat(),
    );
    let failures = [
        "✗ each[1].fit  exit 1  bad item 1",
        "✗ each[2].fit  exit 1  bad item 2",
    ];
    let bars = [
        "  ● each          ━━━━━━━━━━━━━━━━━━──────  3/4  2 failed",
        "  ● each[3].test  ━━━━━━━━━━━━────────────  1/2",
    ];
    let has = |lines: &[String], start: &str| lines.iter().any(|line| line.starts_with(start));
    let live = wait_until("the last item is running", || {
        let lines = screen(project);
        bars.iter()
            .chain(&failures)
            .all(|line| has(&lines, line))
            .then_some(lines)
    });
    assert!(live[live.len() - 3].starts_with("● r  "), "{live:#?}");

    project.write("go", "");
    assert_eq!(run.wait().code, Some(1));
    let end = screen(project);
    let count = |text: &str| end.iter().filter(|line| line.contains(text)).count();
    assert_eq!(failures.map(count), [1, 1], "{end:#?}");
    assert!(
        has(
            &end,
            "  ✗ each          ━━━━━━━━━━━━━━━━━━━━━━━━  4/4  2 failed"
        ),
        "{end:#?}"
    );

    // The report details the first item instead of listing both again.
    assert_eq!(
        ["| bad item 1", "| bad item 2"].map(count),
        [1, 0],
        "{end:#?}"
    );

    // The bar of an archived run.
    assert_eq!(
        start(project, &[&["wait", "r"], target].concat())
            .wait()
            .code,
        Some(1)
    );
    assert!(has(
        &screen(project),
        "  ✗ each  ━━━━━━━━━━━━━━━━━━━━━━━━  4/4  2 failed"
    ));

    assert_eq!(
        start(project, &[&["retry", "r", "-q"], target].concat())
            .wait()
            .code,
        Some(1)
    );
    assert!(
        !project.read("terminal").contains(['✗', '━']),
        "{:#?}",
        screen(project)
    );

    let piped = project.dagmar(&[&["retry", "r"], target].concat()).err;
    assert!(piped.contains("each[2].fit:3 FAILED exit=1"), "{piped}");
    assert!(!piped.contains(['━', '\u{1b}']), "{piped}");
}

#[test]
fn maps_have_bars_and_failed_items_are_listed_once() {
    check_display(&TestProject::with(PIPELINE), &[]);
}

#[test]
fn a_run_on_a_cluster_has_the_same_display() {
    let cluster = Cluster::with(PIPELINE);
    check_display(&cluster.project, &["--on", &cluster.address]);
}
