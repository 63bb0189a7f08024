//! Output of steps as readers see it: live, incomplete, cut off, and after a loss.

use std::io::{BufRead, BufReader};
use std::process::{Child, Stdio};
use std::sync::{Arc, Mutex};

use rustix::process::Signal;

use crate::support::project::{TestProject, signal, until};

/// Two parallel steps; each prints a line, waits, and prints another one.
const TWO: &str = "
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
    fn of(project: &TestProject, arguments: &[&str]) -> Follower {
        let mut command = project.command(arguments);
        let mut child = command.stdout(Stdio::piped()).spawn().expect("the program starts");
        let out = child.stdout.take().expect("its stdout is ours");
        let lines = Arc::new(Mutex::new(Vec::new()));
        let seen = lines.clone();
        std::thread::spawn(move || {
            for line in BufReader::new(out).lines().map_while(Result::ok) {
                seen.lock().expect("nobody panics with it").push(line);
            }
        });
        Follower { child, lines }
    }

    fn lines(&self) -> Vec<String> {
        self.lines.lock().expect("nobody panics with it").clone()
    }

    #[track_caller]
    fn until(&self, line: &str) {
        until(line, || self.lines().iter().any(|seen| seen == line).then_some(()));
    }

    fn end(mut self) -> Vec<String> {
        let status = self.child.wait().expect("it is ours");
        assert!(status.success(), "{status}");
        let done = || (Arc::strong_count(&self.lines) == 1).then_some(());
        until("its last line is read", done);
        self.lines()
    }
}

#[test]
fn parallel_steps_are_followed_in_parallel() {
    let project = TestProject::with(TWO);
    let owner = project.begin("r");
    let follower = Follower::of(&project, &["logs", "-f", "r"]);
    follower.until("a | a begins");
    follower.until("b | b begins");
    for (what, said) in [("r", "a | a begins\nb | b begins\n"), ("r/b", "b begins\n")] {
        let logs = project.dagmar(&["logs", what]);
        // Either step may have written first.
        let mut lines: Vec<&str> = logs.out.split_inclusive('\n').collect();
        lines.sort_unstable();
        assert_eq!((lines.concat().as_str(), logs.code), (said, Some(0)), "so far");
    }
    project.write("go", "");
    assert_eq!(owner.end().code, Some(0));
    let mut lines = follower.end();
    lines.sort();
    assert_eq!(lines, ["a | a begins", "a | a ends", "b | b begins", "b | b ends"]);
}

/// Keeps printing until it is allowed to end, in every attempt.
const TALKS: &str = "
steps:
  talks:
    command: |
      n=0
      until [ -e go ]; do n=$((n+1)); echo \"$DAGMAR_FENCE says $n\"; sleep 0.01; done
";

#[test]
fn output_of_a_lost_attempt_and_the_next_one_comes_in_order_and_once() {
    let project = TestProject::with(TALKS);
    let owner = project.begin("r");
    let follower = Follower::of(&project, &["logs", "-f", "r"]);
    let says = |at_least| {
        until("it talks", || (follower.lines().len() >= at_least).then_some(()));
    };
    says(10);
    let supervisors = project.processes_of("__supervisor");
    supervisors.into_iter().for_each(|pid| signal(pid, Signal::KILL));
    until("the loss is told", || {
        follower.lines().iter().any(|line| line.starts_with("talks ! cut off")).then_some(())
    });
    says(follower.lines().len() + 10);
    project.write("go", "");
    assert_eq!(owner.end().code, Some(0));
    check_once(&follower.end());
    check_once(&project.dagmar(&["logs", "r"]).out.lines().map(str::to_owned).collect::<Vec<_>>());
}

/// Asserts that each attempt is complete from its first line on, and only the first one is cut off.
#[track_caller]
fn check_once(lines: &[String]) {
    let (mut fences, mut cuts, mut next) = (Vec::new(), 0, 1);
    for line in lines {
        if line.starts_with("talks ! ") {
            cuts += 1;
            continue;
        }
        let words: Vec<&str> = line.split(' ').collect();
        let ["talks", "|", fence, "says", number] = words[..] else { panic!("{line:?}") };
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
    let project = TestProject::with(TWO);
    let owner = project.begin("r");
    let follower = Follower::of(&project, &["logs", "-f", "r/a"]);
    follower.until("a begins");
    // The segments are saved once a second.
    let segments = || project.names(".dagmar/live/r/logs");
    let kept =
        || segments().iter().any(|one| !project.read_bytes(".dagmar/live/r/logs", one).is_empty());
    until("its words are kept", || kept().then_some(()));
    owner.signal(Signal::KILL);
    owner.end();
    project.until_nothing_runs();
    let logs = project.dagmar(&["logs", "r/a"]);
    assert_eq!((logs.out.as_str(), logs.code), ("a begins\n", Some(0)));
    assert!(logs.err.contains("warning: a: cut off"), "{}", logs.err);
    let length = |record: &serde_json::Value| {
        record["steps"]["a"]["attempts"][0]["log"]["length"].as_u64().unwrap_or(0)
    };
    let so_far = project.record("r").expect("it is interrupted");
    assert!(length(&so_far) > 0, "{so_far:#}");
    project.write("go", "");
    assert_eq!(project.dagmar(&["resume", "r"]).code, Some(0));
    let record = project.record("r").expect("it has ended");
    let attempts = &record["steps"]["a"]["attempts"];
    assert_eq!(
        (&attempts[0]["status"], &attempts[1]["status"]),
        (&"LOST".into(), &"SUCCESS".into())
    );
    assert!(attempts[0]["log"]["length"].as_u64() > Some(0), "{attempts:#}");
    let logs = project.dagmar(&["logs", "r/a"]);
    assert_eq!(logs.out, "a begins\na begins\na ends\n");
    let named = project.dagmar(&["logs", "r/a:1"]);
    assert_eq!(named.out, "a begins\na ends\n", "what counts, not what was lost");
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
    assert_eq!((lines, run.code), (vec!["one | again", "one | hello"], Some(0)), "{}", run.err);
    assert!(last.contains("r done in"), "{last}");
    let run = project.dagmar(&["run", "--run-id", "s"]);
    assert!(run.err.ends_with("  logs   dagmar logs s\n"), "{}", run.err);
    assert_eq!(run.out.lines().count(), 1, "{}", run.out);
}

#[test]
fn lines_have_the_times_at_which_they_were_written() {
    let project = TestProject::with("steps:\n  one: {command: 'echo hello'}\n");
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    for (what, end) in [("r", " one | hello\n"), ("r/one", " | hello\n")] {
        let logs = project.dagmar(&["logs", "-t", what]);
        let time = logs.out.strip_suffix(end).unwrap_or_else(|| panic!("{}", logs.out));
        assert_eq!((time.len(), &time[..2], &time[10..11]), (24, "20", "T"), "{time}");
    }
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
    let run = run.env_remove("PYTHONUNBUFFERED").spawn().expect("the program starts");
    until("the run is there", || (project.dagmar(&["show", "r"]).code == Some(0)).then_some(()));
    let follower = Follower::of(&project, &["logs", "-f", "r"]);
    follower.until("one | begun");
    project.write("go", "");
    assert_eq!(follower.end(), ["one | begun"]);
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
    assert_eq!(project.dagmar(&["run", "--run-id", "r", "--detach"]).code, Some(0));
    let mut follower = project.start(&["logs", "-f", "r/p"]);
    until("the step runs", || project.dagmar(&["logs", "r"]).out.contains("one").then_some(()));
    assert!(!follower.has_ended());
    project.write("go", "");
    assert!(follower.end().out.ends_with("one\n"));
    assert_eq!(project.dagmar(&["logs", "-f", "r/p.x.a"]).out, "one\n");
    assert_eq!(project.dagmar(&["approve", "r"]).code, Some(0));
    project.until_nothing_runs();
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
    assert_eq!(project.dagmar(&["run", "--run-id", "r", "--detach"]).code, Some(0));
    let [item, attempt] =
        ["r/each[1]", "r/each[1].a:1"].map(|part| Follower::of(&project, &["logs", "-f", part]));
    assert_eq!(project.dagmar(&["logs", "-f", "r/each[1].typo"]).code, Some(7));
    project.write("x", "");
    until("the item speaks", || item.lines().pop());
    project.write("y", "");
    assert_eq!(attempt.end(), ["y"]);
    until("the follower has ended", || (Arc::strong_count(&item.lines) == 1).then_some(()));
    assert_eq!(item.end().len(), 1);
    project.write("z", "");
    project.until_nothing_runs();
}
