//! Output of steps as readers see it: live, incomplete, cut off, and after a loss.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};

use rustix::net::{AddressFamily, SocketFlags, SocketType, socketpair};
use rustix::process::Signal;

use crate::support::project::{TestProject, signal, wait_until};

/// Two parallel steps; each prints a line, waits, and prints another one.
const PARALLEL_STEPS: &str = "
steps:
  a: {command: 'echo a begins; until [ -e go ]; do sleep 0.01; done; echo a ends'}
  b: {command: 'echo b begins; until [ -e go ]; do sleep 0.01; done; echo b ends'}
";

/// A reader that follows a run, and the lines that it has printed so far.
struct Follower {
    child: Child,
    lines: Arc<Mutex<Vec<String>>>,
}

impl Follower {
    fn start(project: &TestProject, arguments: &[&str]) -> Follower {
        let mut command = project.command(arguments);
        let mut child = command
            .stdout(Stdio::piped())
            .spawn()
            .expect("the program starts");
        let out = child.stdout.take().expect("its stdout is ours");
        let lines = Arc::new(Mutex::new(Vec::new()));
        let seen = lines.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                seen.lock().expect("not poisoned").push(line);
            }
        });
        Follower { child, lines }
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().expect("not poisoned").clone()
    }

    #[track_caller]
    fn wait_for(&self, line: &str) {
        wait_until(line, || {
            self.lines().iter().any(|seen| seen == line).then_some(())
        });
    }

    fn wait(mut self) -> Vec<String> {
        let status = self.child.wait().expect("it is ours");
        assert!(status.success(), "{status}");
        let is_drained = || (Arc::strong_count(&self.lines) == 1).then_some(());
        wait_until("its last line is read", is_drained);
        self.lines()
    }
}

#[test]
fn parallel_steps_are_followed_in_parallel() {
    let project = TestProject::with(PARALLEL_STEPS);
    let owner = project.start_run("r");
    let follower = Follower::start(&project, &["logs", "-f", "r"]);
    follower.wait_for("a | a begins");
    follower.wait_for("b | b begins");
    for (target, expected) in [("r", "a | a begins\nb | b begins\n"), ("r/b", "b begins\n")] {
        let logs = project.dagmar(&["logs", target]);
        // Either step may have written first.
        let mut lines: Vec<&str> = logs.out.split_inclusive('\n').collect();
        lines.sort_unstable();
        assert_eq!(
            (lines.concat().as_str(), logs.code),
            (expected, Some(0)),
            "so far"
        );
    }

    project.write("go", "");
    assert_eq!(owner.wait().code, Some(0));
    let mut lines = follower.wait();
    lines.sort();
    assert_eq!(
        lines,
        ["a | a begins", "a | a ends", "b | b begins", "b | b ends"]
    );
}

/// Keeps printing until it is allowed to end, in every attempt.
const ENDLESS_OUTPUT: &str = "
steps:
  talks:
    command: |
      n=0
      until [ -e go ]; do n=$((n+1)); echo \"$DAGMAR_FENCE says $n\"; sleep 0.01; done
";

#[test]
fn output_of_a_lost_attempt_and_the_next_one_comes_in_order_and_once() {
    let project = TestProject::with(ENDLESS_OUTPUT);
    let owner = project.start_run("r");
    let follower = Follower::start(&project, &["logs", "-f", "r"]);
    let wait_for_lines = |at_least| {
        wait_until("the step prints", || {
            (follower.lines().len() >= at_least).then_some(())
        });
    };

    wait_for_lines(10);
    let supervisors = project.processes_of("__supervisor");
    for pid in supervisors {
        signal(pid, Signal::KILL);
    }

    wait_until("the loss is reported", || {
        follower
            .lines()
            .iter()
            .any(|line| line.starts_with("talks ! log may be truncated"))
            .then_some(())
    });
    wait_for_lines(follower.lines().len() + 10);
    project.write("go", "");
    assert_eq!(owner.wait().code, Some(0));
    assert_complete_and_ordered(&follower.wait());
    assert_complete_and_ordered(
        &project
            .dagmar(&["logs", "r"])
            .out
            .lines()
            .map(str::to_owned)
            .collect::<Vec<_>>(),
    );
}

/// Asserts that each attempt is complete from its first line on, and only the first one is cut off.
#[track_caller]
fn assert_complete_and_ordered(lines: &[String]) {
    let mut fences = Vec::new();
    let mut cuts = 0;
    let mut next = 1;
    for line in lines {
        if line.starts_with("talks ! ") {
            cuts += 1;
            continue;
        }
        let words: Vec<&str> = line.split(' ').collect();
        let ["talks", "|", fence, "says", number] = words[..] else {
            panic!("{line:?}")
        };
        if fences.last() != Some(&fence) {
            fences.push(fence);
            next = 1;
        }
        assert_eq!(number.parse(), Ok(next), "{lines:#?}");
        next += 1;
    }
    assert_eq!((fences.len(), cuts), (2, 1), "{lines:#?}");
}

#[test]
fn output_saved_by_a_killed_owner_is_shown_before_and_after_resume() {
    let project = TestProject::with(PARALLEL_STEPS);
    let owner = project.start_run("r");
    let follower = Follower::start(&project, &["logs", "-f", "r/a"]);
    follower.wait_for("a begins");

    // The segments are saved once a second.
    let segments = || project.list(".dagmar/live/r/logs");
    let is_saved = || {
        segments().iter().any(|segment| {
            !project
                .read_bytes(".dagmar/live/r/logs", segment)
                .is_empty()
        })
    };

    wait_until("its output is saved", || is_saved().then_some(()));
    owner.signal(Signal::KILL);
    owner.wait();
    project.wait_until_idle();
    let logs = project.dagmar(&["logs", "r/a"]);
    assert_eq!((logs.out.as_str(), logs.code), ("a begins\n", Some(0)));
    assert!(
        logs.err.contains("warning: a: log may be truncated"),
        "{}",
        logs.err
    );

    let length = |record: &serde_json::Value| {
        record["steps"]["a"]["attempts"][0]["log"]["length"]
            .as_u64()
            .unwrap_or(0)
    };

    let partial = project.run_log("r").expect("it is interrupted");
    assert!(length(&partial) > 0, "{partial:#}");
    project.write("go", "");
    assert_eq!(project.dagmar(&["resume", "r"]).code, Some(0));

    let record = project.run_log("r").expect("it has ended");
    let attempts = &record["steps"]["a"]["attempts"];
    assert_eq!(
        (&attempts[0]["status"], &attempts[1]["status"]),
        (&"LOST".into(), &"SUCCESS".into())
    );
    assert!(
        attempts[0]["log"]["length"].as_u64() > Some(0),
        "{attempts:#}"
    );

    let logs = project.dagmar(&["logs", "r/a"]);
    assert_eq!(logs.out, "a begins\na begins\na ends\n");
    let named = project.dagmar(&["logs", "r/a:1"]);
    assert_eq!(
        named.out, "a begins\na ends\n",
        "what counts, not what was lost"
    );

    let shown = project.dagmar(&["show", "r/a:1", "-o", "json"]);
    assert!(!shown.out.contains("LOST"), "{}", shown.out);
}

#[test]
fn a_run_prints_the_output_of_its_steps_or_says_how_to_see_it() {
    let project = TestProject::with("steps:\n  one: {command: 'echo hello; echo again >&2'}\n");
    let run = project.dagmar(&["run", "--logs", "--run-id", "r"]);
    let mut lines: Vec<&str> = run.out.lines().collect();
    let last = lines.pop().unwrap_or_default();
    lines.sort_unstable();
    assert_eq!(
        (lines, run.code),
        (vec!["one | again", "one | hello"], Some(0)),
        "{}",
        run.err
    );
    assert!(last.contains("r done in"), "{last}");

    let run = project.dagmar(&["run", "--run-id", "s"]);
    assert!(run.err.ends_with("  logs   dagmar logs s\n"), "{}", run.err);
    assert_eq!(run.out.lines().count(), 1, "{}", run.out);
}

#[test]
fn lines_have_the_times_at_which_they_were_written() {
    let project = TestProject::with("steps:\n  one: {command: 'echo hello'}\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    for (target, end) in [("r", " one | hello\n"), ("r/one", " | hello\n")] {
        let logs = project.dagmar(&["logs", "-t", target]);
        let time = logs
            .out
            .strip_suffix(end)
            .unwrap_or_else(|| panic!("{}", logs.out));
        assert_eq!(
            (time.len(), &time[..2], &time[10..11]),
            (24, "20", "T"),
            "{time}"
        );
    }
}

#[test]
fn progress_is_written_in_whole_lines() {
    // This kind of socket keeps the boundaries of writes.
    let (reader, writer) = socketpair(
        AddressFamily::UNIX,
        SocketType::SEQPACKET,
        SocketFlags::CLOEXEC,
        None,
    )
    .unwrap();
    let project = TestProject::with("steps: {one: {command: 'true'}}");
    let mut run = project
        .command(&["run"])
        .stderr(writer)
        .spawn()
        .expect("the program starts");
    let mut buffer = [0; 4_096];
    let mut writes = Vec::new();
    while let Ok(length @ 1..) = rustix::io::read(&reader, &mut buffer) {
        writes.push(String::from_utf8_lossy(&buffer[..length]).into_owned());
    }

    assert!(run.wait().expect("it is our child").success());
    assert!(writes.concat().contains("one:1 SUCCEEDED"), "{writes:?}");
    assert!(
        writes.iter().all(|write| write.ends_with('\n')),
        "{writes:?}"
    );
}

#[test]
fn output_of_python_steps_is_streamed_live() {
    let script = "
import os, time
print('begun')
while not os.path.exists('go'): time.sleep(0.01)
";
    let project = TestProject::with("steps:\n  one: {command: [python3, talk.py]}\n");
    project.write("talk.py", script);
    let mut run = project.command(&["run", "--run-id", "r"]);
    let run = run
        .env_remove("PYTHONUNBUFFERED")
        .spawn()
        .expect("the program starts");
    wait_until("the run is there", || {
        (project.dagmar(&["show", "r"]).code == Some(0)).then_some(())
    });
    let follower = Follower::start(&project, &["logs", "-f", "r"]);
    follower.wait_for("one | begun");
    project.write("go", "");
    assert_eq!(follower.wait(), ["one | begun"]);

    let output = run.wait_with_output().expect("it is our child");
    assert!(output.status.success());
}

#[test]
fn the_follower_of_a_step_ends_with_that_step() {
    let project = TestProject::with(
        "
steps:
  p:
    type: parallel
    branches: {x: {steps: {a: {command: 'echo one; until [ -e go ]; do sleep 0.05; done'}}}}
  sure: {type: approval}
",
    );
    assert_eq!(
        project.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    let mut follower = project.start(&["logs", "-f", "r/p"]);
    wait_until("the step runs", || {
        project
            .dagmar(&["logs", "r"])
            .out
            .contains("one")
            .then_some(())
    });
    assert!(!follower.has_exited());

    project.write("go", "");
    assert!(follower.wait().out.ends_with("one\n"));
    assert_eq!(project.dagmar(&["logs", "-f", "r/p.x.a"]).out, "one\n");
    assert_eq!(project.dagmar(&["approve", "r"]).code, Some(0));
    project.wait_until_idle();
}

#[test]
fn the_follower_of_an_item_waits_for_the_item_and_ends_with_it() {
    let project = TestProject::with(
        "
parameters: {xs: [x, y, z]}
steps:
  each:
    type: map
    iterate_on: xs
    iterate_as: file
    max_parallel: 1
    branch: {steps: {a: {command: 'echo $file; until [ -e $file ]; do sleep 0.05; done'}}}
",
    );
    assert_eq!(
        project.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    let [item, attempt] =
        ["r/each[1]", "r/each[1].a:1"].map(|part| Follower::start(&project, &["logs", "-f", part]));
    assert_eq!(
        project.dagmar(&["logs", "-f", "r/each[1].typo"]).code,
        Some(7)
    );

    project.write("x", "");
    wait_until("the item prints", || item.lines().pop());
    project.write("y", "");
    assert_eq!(attempt.wait(), ["y"]);

    wait_until("the follower has ended", || {
        (Arc::strong_count(&item.lines) == 1).then_some(())
    });
    assert_eq!(item.wait().len(), 1);

    project.write("z", "");
    project.wait_until_idle();
}
