//! Runs on a cluster of one coordinator and one worker.

use std::fs::{self, Permissions};
use std::os::unix::fs::{PermissionsExt, symlink};

use crate::support::assertions::assert_success;
use crate::support::cluster::{Cluster, WAITING_PIPELINE};
use crate::support::project::{HOLDER, TWO_STEPS, TestProject, wait_until};

#[test]
fn a_cluster_run_looks_like_a_local_run() {
    let mut cluster = Cluster::with(
        "
parameters: {items: [1, 2, 3]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        square: {command: 'echo square=$((item * item)) >> $DAGMAR_OUTPUT; echo item $item'}
  sum: {needs: [each], command: 'echo squares $square; exit 3'}
",
    );
    let output = cluster.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(output.code, Some(1), "{output:?}");
    assert!(output.out.contains("✗ r failed"), "{output:?}");
    assert!(output.err.contains("squares [1, 4, 9]"), "{output:?}");
    assert!(cluster.dagmar(&["ls"]).out.contains("✗ failed"));
    assert!(
        cluster
            .dagmar(&["show", "r"])
            .out
            .contains("each[1].square")
    );

    // The output outlives its worker, once it has arrived: `logs` waits for that.
    let outputs = |cluster: &Cluster| {
        ["r/each[1].square", "r/sum"].map(|step| cluster.dagmar(&["logs", step]).out)
    };
    let expected = ["item 2\n", "squares [1, 4, 9]\n"];
    assert_eq!(outputs(&cluster), expected);

    Cluster::kill(&mut cluster.worker);
    assert_eq!(outputs(&cluster), expected);
}

#[test]
fn output_lost_with_a_worker_is_reported_as_missing() {
    let mut cluster = Cluster::with("steps:\n  one: {command: 'echo said'}\n");
    // The archive would have a copy of the output.
    cluster.project.write("c/history", "no directory");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/one"]).out, "said\n");

    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.remove("c/history");
    cluster.start_coordinator();
    let output = cluster.dagmar(&["logs", "r/one"]);
    assert_eq!(
        (output.code, output.out.as_str()),
        (Some(5), ""),
        "{output:?}"
    );
    assert!(
        output
            .err
            .contains("the worker disconnected before uploading them"),
        "{output:?}"
    );

    // The worker returns without the output, as after a power cut.
    for segment in cluster.project.list("w/logs") {
        cluster.project.write(&format!("w/logs/{segment}"), "");
    }
    cluster.start_worker();
    let output = wait_until("the loss is no longer an error", || {
        let output = cluster.dagmar(&["logs", "r/one"]);
        (output.code == Some(0)).then_some(output)
    });
    assert!(output.out.contains("this output was lost"), "{output:?}");
}

#[test]
fn a_run_continues_after_its_coordinator_was_killed() {
    let mut cluster = Cluster::with(WAITING_PIPELINE);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let output = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(
        (output.code, output.out.as_str()),
        (Some(0), "r\n"),
        "{output:?}"
    );

    wait_until("the second step runs", || {
        (cluster.project.read("ran") == "two\n").then_some(())
    });
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.write("go", "");
    cluster.start_coordinator();
    let followed = cluster.dagmar(&["logs", "-f", "r"]);
    assert_eq!(followed.code, Some(0), "{followed:?}");
    assert!(cluster.dagmar(&["show", "r"]).out.contains("✓ done"));
    assert_eq!(
        cluster.project.read("ran"),
        "two\n",
        "the second step ran once"
    );
}

#[test]
fn a_client_waits_for_a_killed_coordinator() {
    let mut cluster = Cluster::with(WAITING_PIPELINE);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let on = cluster.address.clone();
    let run = [
        "run", "--run-id", "r", "--logs", "-p", &dir_param, "--on", &on,
    ];
    let client = cluster.project.start(&run);
    wait_until("the second step runs", || {
        (cluster.project.read("ran") == "two\n").then_some(())
    });
    Cluster::kill(&mut cluster.coordinator);
    cluster.project.write("go", "");
    cluster.start_coordinator();
    let output = client.wait();
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(output.out.matches("said by one").count(), 1, "{output:?}");
    assert!(
        output
            .err
            .contains("the coordinator is unreachable; the run continues"),
        "{output:?}"
    );
}

#[test]
fn the_project_is_uploaded_and_each_step_gets_its_own_copy() {
    let cluster = Cluster::with(
        "
steps:
  read: {command: ./script.sh}
  one: {needs: [read], command: 'test ! -e same; echo one > same; echo one >> data/words; cat same'}
  two: {needs: [one], command: 'test ! -e same; test ! -e data/words; echo two > same; cat same'}
",
    );
    let project = &cluster.project;
    fs::create_dir(project.path("data")).expect("the directory is writable");
    project.write("data/words", "first\n");
    project.write("script.sh", "#!/bin/sh\ncat latest\n");
    fs::set_permissions(project.path("script.sh"), Permissions::from_mode(0o755))
        .expect("it is ours");
    symlink("data/words", project.path("latest")).expect("the directory is writable");
    let outcome = cluster.dagmar(&["run", "--run-id", "r"]);
    assert_eq!(outcome.code, Some(0), "{outcome:?}");

    // The daemons' directories are not part of the enclosing project.
    assert!(outcome.err.contains("snapshot: c, w\n"), "{outcome:?}");
    let check = |step: &str, output: &str| {
        let result = cluster.dagmar(&["logs", step]);
        assert_eq!(result.out, output, "{result:?}");
    };
    check("r/read", "first\n");
    check("r/one", "one\n");
    check("r/two", "two\n");
    assert_eq!(
        (project.read("data/words"), project.path("same").exists()),
        ("first\n".into(), false)
    );

    wait_until("no workspace is left", || {
        project.list("w/workspaces").is_empty().then_some(())
    });

    // Only the changed file is new to the coordinator, and the next run has it.
    project.write("data/words", "second\n");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "s"]).code, Some(0));
    check("s/read", "second\n");
}

#[test]
fn a_mutex_excludes_steps_of_all_runs_of_a_cluster() {
    let cluster = Cluster::with(HOLDER);
    let events = || cluster.project.read("told");
    let dir_param = format!("dir={}", cluster.project.path("").display());
    for run in ["one", "two"] {
        let output = cluster.dagmar(&["run", "--run-id", run, "--detach", "-p", &dir_param]);
        assert_eq!(output.code, Some(0), "{output:?}");
        wait_until("the first step runs", || {
            (events() == "one begins\n").then_some(())
        });
    }

    wait_until("the second step waits", || {
        let why = cluster.dagmar(&["why", "two/load"]);
        why.out.contains("held by one/load").then_some(())
    });
    cluster.project.write("go-two", "");
    cluster.project.write("go-one", "");
    let followed = cluster.dagmar(&["logs", "-f", "two"]);
    assert_eq!(followed.code, Some(0), "{followed:?}");
    assert_eq!(events(), "one begins\none ends\ntwo begins\ntwo ends\n");
}

#[test]
fn a_call_without_the_token_is_refused() {
    let cluster = Cluster::with(TWO_STEPS);
    cluster.project.write("other", "0123456789\n");
    let refused = cluster.dagmar(&["ls", "--token-file", "other"]);
    assert_eq!(refused.code, Some(4), "{refused:?}");
    assert!(
        refused.err.contains("the token does not match"),
        "{refused:?}"
    );
    assert_eq!(
        cluster.dagmar(&["ls", "--token-file", "c/token"]).code,
        Some(0)
    );
}

#[test]
fn dev_cluster_processes_can_be_killed_and_restarted() {
    let project = TestProject::with("steps: {a: {type: stub}}");
    let dev = |arguments: &[&str]| {
        let output = project.dagmar(&[&["dev"], arguments, &["--data", "d"]].concat());
        assert_eq!(output.code, Some(0), "{arguments:?}: {output:?}");
        output.out
    };

    assert!(dev(&["--workers", "2", "--detach"]).contains("1 coordinator, 2 workers"));
    let environment = dev(&["env"]);
    let address = environment
        .lines()
        .next()
        .and_then(|line| line.split_once('='));
    let (_, address) = address.expect("the first line is the address");
    let on = ["--on", address, "--token-file", "d/coordinator-1/token"];
    assert_success(project.dagmar(&[&["run", "--run-id", "first"], &on[..]].concat()));

    for name in ["worker-1", "leader"] {
        dev(&["kill", name]);
    }
    wait_until("the coordinator is gone", || {
        std::net::TcpStream::connect(address).is_err().then_some(())
    });
    dev(&["start", "coordinator-1"]);
    dev(&["start", "worker-1"]);
    let listed = project.dagmar(&[&["ls", "--quiet"], &on[..]].concat());
    assert_eq!(listed.out, "first\n", "{listed:?}");

    dev(&["stop"]);
    project.wait_until_idle();
}

#[test]
fn a_worker_stops_accepting_steps_and_exits_at_its_max_lifetime() {
    let project = TestProject::new();
    let go = project.path("go").display().to_string();
    let first = format!("until [ -e {go} ]; do sleep 0.01; done");
    project.write(
        "pipeline.yaml",
        &format!("steps: {{a: {{command: '{first}'}}, b: {{needs: [a], command: 'true'}}}}"),
    );
    let mut cluster = Cluster::in_project(project);
    Cluster::kill(&mut cluster.worker);
    let old = cluster.spawn_worker(&["--data", "old", "--name", "old", "--max-lifetime", "5s"]);
    let run = cluster.dagmar(&["run", "--detach", "--run-id", "r"]);
    assert_eq!(run.code, Some(0), "{}", run.err);

    wait_until("the old worker offers nothing more", || {
        let workers = cluster.dagmar(&["worker", "ls"]).out;
        let old = workers
            .lines()
            .find(|line| line.starts_with("old"))?
            .to_owned();
        old.split_whitespace()
            .any(|word| word == "1/0")
            .then_some(())
    });
    cluster.project.write("go", "");
    let ended = old.wait();
    assert_eq!(ended.code, Some(0), "{}", ended.err);

    let young = cluster.spawn_worker(&["--data", "y", "--name", "young", "--exit-when-idle", "2s"]);
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    let log = cluster.dagmar(&["show", "r", "-o", "json"]).out;
    let log: serde_json::Value = serde_json::from_str(&log).expect("it is JSON");
    let worker = |step: &str| log["steps"][step]["attempts"][0]["worker"].clone();
    assert_eq!((worker("a"), worker("b")), ("old".into(), "young".into()));

    let ended = young.wait();
    assert_eq!(ended.code, Some(0), "{}", ended.err);
    // It has announced its exit, so monitoring does not miss it.
    let workers = cluster.dagmar(&["worker", "ls"]).out;
    let young = workers
        .lines()
        .find(|line| line.starts_with("young"))
        .expect(&workers);
    assert!(
        young.split_whitespace().any(|word| word == "0/0"),
        "{workers}"
    );
}

/// The first attempt sends SIGTERM to its worker and to `OTHERS`, and exits with 0 if it gets one.
const EVICTED: &str = "
steps:
  train:
    command: |
      cd $DAGMAR_CHECKPOINT
      test ! -e state || exec echo whole
      trap 'touch state; exit 0' TERM
      kill $(cut -d' ' -f4 /proc/$PPID/stat) OTHERS
      echo whole
";

#[test]
fn a_step_that_exits_with_0_when_its_job_is_killed_runs_again() {
    // A scheduler signals the first process of a job, or all of them.
    for (others, finisher) in [("", "old"), ("$PPID $$", "young")] {
        let mut cluster =
            Cluster::in_project(TestProject::with(&EVICTED.replace("OTHERS", others)));
        Cluster::kill(&mut cluster.worker);
        let old =
            cluster.spawn_worker(&["--data", "old", "--name", "old", "--exit-when-idle", "1h"]);
        assert_eq!(
            cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
            Some(0)
        );
        assert_eq!(old.wait().code, Some(0));

        cluster.worker = Some(cluster.spawn_worker(&["--data", "y", "--name", "young"]));
        assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
        assert!(
            cluster
                .dagmar(&["logs", "r/train"])
                .out
                .ends_with("whole\n"),
            "{others}"
        );

        let log = cluster.dagmar(&["show", "r", "-o", "json"]).out;
        let log: serde_json::Value = serde_json::from_str(&log).expect("it is JSON");
        let attempts = log["steps"]["train"]["attempts"]
            .as_array()
            .expect("it is a list");
        assert_eq!(attempts.last().expect("there is one")["worker"], finisher);
    }
}

#[test]
fn signalling_only_the_supervisor_loses_no_result() {
    let mut cluster = Cluster::in_project(TestProject::with("steps: {a: {command: 'kill $PPID'}}"));
    Cluster::kill(&mut cluster.worker);
    cluster.worker = Some(cluster.spawn_worker(&["--data", "job", "--exit-when-idle", "1h"]));
    let run = cluster.dagmar(&["run"]);
    assert_eq!(run.code, Some(0), "{}", run.err);
}
