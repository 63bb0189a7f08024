//! `dagmar run --cache -- COMMAND`. The oracle is the same command without Dagmar.

use std::io::{BufRead, BufReader};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::{CommandExt, ExitStatusExt};
use std::process::{Child, Command, Output};

use rustix::process::{Pid, Signal, kill_process_group};

use crate::support::assertions::{assert_exit, assert_success};
use crate::support::project::{TestProject, signal};

const DAGMAR: &str = env!("CARGO_BIN_EXE_test-dagmar");

/// Runs a line of bash in which `$RUN` stands for `prefix`.
fn shell(project: &TestProject, prefix: &str, line: &str) -> Output {
    Command::new("bash")
        .args(["-o", "pipefail", "-c", line])
        .env("RUN", prefix)
        .env("DAGMAR", DAGMAR)
        .current_dir(project.path(""))
        .output()
        .expect("bash is installed")
}

fn cached(project: &TestProject, line: &str) -> Output {
    shell(project, &format!("{DAGMAR} run --cache --"), line)
}

fn last_status(project: &TestProject) -> serde_json::Value {
    let shown = project.dagmar(&["show", "@latest", "-o", "json"]);
    let log: serde_json::Value = serde_json::from_str(&shown.out).expect("there is a run");
    let steps = log["steps"].as_object().expect("it has steps");
    let step = steps.values().find(|step| step["attempts"][0].is_object());
    step.expect("one step has an attempt")["cache"].clone()
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Lookup {
    Hit,
    Miss,
}
use Lookup::{Hit, Miss};

#[track_caller]
fn assert_last(project: &TestProject, expected: Lookup, line: &str) {
    let status = last_status(project);
    let actual = if status["from"].is_null() { Miss } else { Hit };
    assert_eq!(actual, expected, "{line}: {status}");
}

/// Runs the lines in order, in one project with Dagmar and in another without it.
#[track_caller]
fn check(lines: &[(&str, Lookup)]) {
    let project = TestProject::new();
    let plain = TestProject::new();
    for (line, lookup) in lines {
        assert_eq!(cached(&project, line), shell(&plain, "env", line), "{line}");
        assert_last(&project, *lookup, line);
    }
}

#[test]
fn a_miss_and_a_hit_print_the_same_bytes() {
    for line in [
        r#"$RUN sh -c 'printf "a\0\377\r\033[1m"; printf "b\r" >&2'"#,
        r"$RUN printf '<%s>' 'a b' '' '$x' '${x}' '{{ x }}' $'\x7f\n' $(seq 2000)",
        "API_TOKEN=abcdef123456 $RUN printenv API_TOKEN",
        "$RUN seq 800000 | cksum",
        "$RUN ls > listing; cat listing",
        "OMP_NUM_THREADS=3 $RUN sh -c 'env | grep THREADS'",
        "$RUN sh -c '(sleep 0.4; echo late) &'",
        "$RUN true",
    ] {
        check(&[(line, Miss), (line, Hit)]);
    }
}

#[test]
fn merged_streams_keep_their_order_and_are_not_replayed_to_separate_ones() {
    let apart = "$RUN sh -c 'for n in 1 2 3 4; do echo out $n; echo err $n >&2; done'";
    let merged = &format!("{apart} 2>&1");
    check(&[(merged, Miss), (apart, Miss), (merged, Hit), (apart, Hit)]);
}

#[test]
fn failures_and_incomplete_logs_are_passed_on_but_never_replayed() {
    for line in [
        "$RUN sh -c 'echo no >&2; exit 42'",
        "exec $RUN sh -c 'kill $$'",
        "$RUN no-such-program 2> /dev/null",
        "$RUN yes | head -1",
        "$RUN sh -c 'yes; true' | head -1 || true",
        "$RUN echo a > /dev/full 2> /dev/null",
        "$RUN head -c 34000000 /dev/zero | cksum",
    ] {
        check(&[(line, Miss), (line, Miss)]);
    }
}

#[test]
fn redirected_input_is_passed_on_and_never_cached() {
    check(&[
        ("$RUN cat", Miss),
        ("echo a | $RUN cat", Miss),
        ("echo b | $RUN cat", Miss),
        ("echo c > file; $RUN cat < file", Miss),
        ("$RUN cat <(echo d)", Miss),
        ("$RUN cat <(echo e)", Miss),
        // Once the first `cat` has ended, the pipe has neither data nor a writer.
        ("echo f | { cat; $RUN cat; }", Miss),
        ("echo g | { cat; $RUN cat; }", Hit),
    ]);

    let project = TestProject::new();
    cached(&project, "echo a | $RUN sh -c '! grep a'");
    assert_exit(project.dagmar(&["retry", "@latest"]), 1, &["not recorded"]);
}

#[test]
fn an_input_that_is_left_open_is_reported_and_one_that_has_ended_is_cached() {
    let project = TestProject::new();
    let (sender, input) = UnixStream::pair().unwrap();
    let stderr_of_run = || {
        let mut command = project.command(&["run", "--cache", "--", "true"]);
        command.stdin(OwnedFd::from(input.try_clone().unwrap()));
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    assert!(stderr_of_run().contains("add `< /dev/null`"));

    sender.shutdown(Shutdown::Write).unwrap();
    for expected in [Miss, Hit] {
        assert_eq!(stderr_of_run(), "");
        assert_last(&project, expected, "true");
    }
}

#[test]
fn the_link_through_which_the_project_was_entered_counts() {
    check(&[
        ("ln -s . a; cd a; $RUN sh -c 'basename $PWD'", Miss),
        ("ln -s . b; cd b; $RUN sh -c 'basename $PWD'", Miss),
        ("cd a; $RUN sh -c 'basename $PWD'", Hit),
    ]);
}

#[test]
fn a_hit_does_not_separate_an_output_from_its_hard_links() {
    check(&[
        ("$RUN sh -c 'echo a > out'; ln out alias", Miss),
        ("$RUN sh -c 'echo a > out'; cat alias", Hit),
        ("$RUN sh -c 'echo b > out'; cat alias", Miss),
        ("$RUN sh -c 'echo a > out'; cat alias", Miss),
    ]);
}

#[test]
fn a_cached_command_can_start_another() {
    let project = TestProject::new();
    for content in ["a", "b"] {
        project.write("in", content);
        let output = cached(&project, "$RUN $RUN cat in");
        assert!(output.status.success(), "{output:?}");
        assert_eq!(output.stdout, content.as_bytes());
    }
}

#[test]
fn files_directories_and_variables_count() {
    check(&[
        ("echo a > in; $RUN sort in -o out; cat out", Miss),
        ("rm out; $RUN sort in -o out; cat out", Hit),
        (
            "mkdir sub; cd sub; echo b > in; $RUN sort in -o out; cat out",
            Miss,
        ),
        ("echo c > in; $RUN sort in -o out; cat out", Miss),
        ("MAKEFLAGS='--jobserver-auth=fifo:/a' $RUN true", Miss),
        ("MAKEFLAGS='--jobserver-auth=fifo:/b' $RUN true", Hit),
        (
            "MAKEFLAGS='--jobserver-auth=fifo:/b -- A=1' $RUN true",
            Miss,
        ),
    ]);
}

#[test]
fn flags_set_the_options_of_the_cache() {
    let project = TestProject::new();
    for (flags, second) in [
        ("--ignore side --ignore-env 'JOB*'", Hit),
        ("--ignore side --pass-env --ttl 1d --ignore-network", Hit),
        ("--ignore side --pass-env JOB", Miss),
        ("--ignore side --pass-env --force", Miss),
        ("--pass-env", Miss),
    ] {
        for job in ["1", "2"] {
            project.write("side", job);
            let line = format!("JOB={job} $DAGMAR run --cache {flags} -- cat side");
            let output = cached(&project, &line);
            assert!(output.status.success(), "{output:?}");
        }
        assert_last(&project, second, flags);
    }
    for arguments in [&["run", "--cache"][..], &["run", "a.yaml", "--ttl", "1d"]] {
        assert_exit(project.dagmar(arguments), 2, &["--cache"]);
    }
}

#[test]
fn a_command_is_reproduced_with_its_streams_and_thread_counts() {
    let project = TestProject::new();
    cached(
        &project,
        "$RUN sh -c 'echo a$OMP_NUM_THREADS; echo b >&2' 2>&1",
    );
    assert_success(project.dagmar(&["reproduce", "@latest"]));
}

#[test]
fn each_command_is_up_to_date_by_itself() {
    let project = TestProject::new();
    let line = "$RUN sh -c 'echo 1 >> a'; $RUN sh -c 'echo 2 >> b'; cat a b";
    cached(&project, line);
    assert_eq!(cached(&project, line).stdout, b"1\n2\n");
}

#[test]
fn a_terminal_prevents_caching_only_if_it_is_read() {
    const ON_TERMINAL: &str = "
import os, pty, sys
pid, terminal = pty.fork()
if pid == 0:
    os.execv(sys.argv[2], sys.argv[2:])
os.write(terminal, os.fsencode(sys.argv[1]))
try:
    while os.write(1, os.read(terminal, 4096)):
        pass
except OSError:
    os.wait()
";
    let project = TestProject::new();
    project.write("terminal.py", ON_TERMINAL);
    for (keys, script, expected) in [
        ("", "echo a | cat", "a\r\ndagmar: cache miss"),
        ("", "echo a | cat", "a\r\ndagmar: cache hit"),
        (r"x\n", "read key; echo got $key", "got x"),
        (r"y\n", "read key; echo got $key", "got y"),
        (r"\x04", "cat", "it read from the terminal"),
        (r"z\n", "head -1 /dev/tty", "it read from the terminal"),
    ] {
        let line = format!("python3 terminal.py $'{keys}' $RUN sh -c '{script}'");
        let output = cached(&project, &line);
        let shown = String::from_utf8_lossy(&output.stdout);
        assert!(shown.contains(expected), "{line}: {output:?}");
    }
}

/// Starts a command that runs until a signal arrives, and waits for its first line of output.
fn start_waiting(project: &TestProject) -> Child {
    let script = "trap 'echo saved; exit 0' TERM; echo ready; while :; do sleep 0.05; done";
    let mut command = project.command(&["run", "--cache", "--", "sh", "-c", script]);
    let mut child = command.process_group(0).spawn().expect("it starts");
    let stdout = child.stdout.as_mut().expect("it is a pipe");
    let mut line = String::new();
    BufReader::new(stdout)
        .read_line(&mut line)
        .expect("it is text");
    assert_eq!(line, "ready\n");
    child
}

#[test]
fn signals_reach_the_command_whose_result_is_then_not_cached() {
    let project = TestProject::new();
    for is_for_group in [false, true] {
        let child = start_waiting(&project);
        if is_for_group {
            kill_process_group(Pid::from_child(&child), Signal::TERM).unwrap();
        } else {
            signal(child.id(), Signal::TERM);
        }
        let output = child.wait_with_output().unwrap();
        assert_eq!(output.stdout, b"saved\n");
        assert!(output.status.success(), "{output:?}");
        assert!(last_status(&project)["not_stored"].is_string());
    }

    let child = start_waiting(&project);
    assert_success(project.dagmar(&["cancel", "@latest"]));
    assert_eq!(child.wait_with_output().unwrap().status.code(), Some(3));

    for fatal in [Signal::USR1, Signal::KILL] {
        let mut child = start_waiting(&project);
        signal(child.id(), fatal);
        assert_eq!(child.wait().unwrap().signal(), Some(fatal.as_raw()));
        project.wait_until_idle();
    }
}
