//! Readers of interrupted runs: they can read at the same time, and never block `resume`.

use std::process::{Child, Stdio};

use rustix::process::Signal;
use serde_json::Value as Json;

use crate::support::project::{TestProject, wait_until};

/// More output than a pipe and its reader hold.
const LARGE_OUTPUT: &str = "
steps:
  loud: {command: 'seq 100000'}
  last: {needs: [loud], command: 'echo begun >> ran; until [ -e go ]; do sleep 0.01; done'}
";
const READERS: usize = 6;

/// A run whose owner was killed during its last step.
fn interrupt(project: &TestProject) {
    let owner = project.start_run("r");
    wait_until("its last step starts", || {
        (!project.read("ran").is_empty()).then_some(())
    });
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
}

/// A reader of the run's output that blocks, since nobody reads what it prints.
fn slow_reader(project: &TestProject) -> Child {
    let mut reader = project.command(&["logs", "r"]);
    let mut reader = reader
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut first = [0; 16];
    let out = reader.stdout.as_mut().expect("its stdout is ours");
    std::io::Read::read_exact(out, &mut first).expect("it prints the output");
    assert!(first.starts_with(b"loud | 1\n"), "{first:?}");
    reader
}

#[test]
fn readers_of_an_interrupted_run_block_neither_each_other_nor_resume() {
    let project = TestProject::with(LARGE_OUTPUT);
    interrupt(&project);
    let mut slow = slow_reader(&project);
    let ls = project.dagmar(&["ls", "-o", "json"]);
    let listed: Json = serde_json::from_str(&ls.out).expect("stdout is JSON");
    assert_eq!(listed[0]["status"], "INTERRUPTED", "{listed}");

    let others: Vec<_> = (0..READERS)
        .map(|_| project.start(&["show", "r"]))
        .collect();
    for other in others {
        let output = other.wait();
        assert_eq!((output.code, &*output.err), (Some(0), ""), "{}", output.out);
        assert!(output.out.contains("interrupted"), "{}", output.out);
    }

    project.write("go", "");
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(0), "{}", resumed.err);

    slow.kill().expect("it is ours");
    slow.wait().expect("it is ours");
}
