//! Durability of real runs: nothing is acknowledged before it is synced to disk.

use std::fs;

use crate::support::cluster::wait_for_coordinator;
use crate::support::project::{TWO_STEPS, TestProject, wait_until};
use crate::tools::strace::{DiskModel, Syscall, parse_trace, traced};

/// Writes to the log more often than the watermark has to be synced.
const EVERY_QUARTER_SECOND: &str = "
parameters: {items: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10]}
steps:
  each:
    type: map
    iterate_on: items
    iterate_as: item
    max_parallel: 1
    branch:
      steps:
        wait: {command: sleep 0.25}
";

/// Runs a command under `strace`, and passes each system call to `check` with the prior disk state.
fn trace(project: &TestProject, arguments: &[&str], mut check: impl FnMut(&Syscall, &DiskModel)) {
    let file = project.path("calls");
    let mut command = traced(&project.command(arguments), &file);
    let output = command.output().expect("strace starts");
    assert!(
        output.status.success(),
        "{}",
        String::from_utf8_lossy(&output.stderr)
    );

    let mut disk = DiskModel::default();
    for call in parse_trace(&fs::read_to_string(&file).expect("strace wrote its file")) {
        check(&call, &disk);
        disk.apply(&call);
    }
}

#[test]
fn a_start_is_recorded_before_it_is_sent_to_the_supervisor() {
    let project = TestProject::with(
        "steps:\n  one: {command: ': first'}\n  two: {command: ': second', needs: [one], \
         idempotent: false}\n",
    );
    let dagmar = project.path(".dagmar").display().to_string();
    let records = format!("{dagmar}/live/r/records");
    let log = [
        "",
        "/live",
        "/live/r",
        "/live/r/log",
        "/live/r/log/log.redb",
    ];
    let mut recorded = 0;
    let mut requests = Vec::new();
    trace(
        &project,
        &["run", "--run-id", "r"],
        |call, disk| match call {
            Syscall::Write { path } if *path == records => recorded += 1,
            Syscall::Send { text } if text.contains(": first") => {
                requests.push(("first", recorded));
                let lost = disk.unsynced(&dagmar);
                let is_lost = |path: &&str| lost.contains(&format!("{dagmar}{path}").as_str());
                assert!(!log.iter().any(is_lost), "{lost:?}");
            }
            Syscall::Send { text } if text.contains(": second") => {
                requests.push(("second", recorded));
                assert_eq!(
                    disk.unsynced(&records),
                    [""; 0],
                    "a step that must not run twice"
                );
            }
            _ => {}
        },
    );
    let [(_, first), (_, second), ..] = requests[..] else {
        panic!("the trace lacks a request to the supervisor: {requests:?}");
    };

    assert!(
        first > 0 && second > first,
        "started before it was recorded: {requests:?}"
    );
}

#[test]
fn the_live_directory_is_removed_only_after_the_archive_is_durable() {
    let project = TestProject::with("steps:\n  one: {command: echo said}\n");
    let live = project.path(".dagmar/live/r");
    let archive = project.path(".dagmar/runs");
    let live = live.display().to_string();
    let archive = archive.display().to_string();
    let mut is_log_renamed = false;
    trace(&project, &["run", "--run-id", "r"], |call, disk| {
        let Syscall::Rename { from, to } = call else {
            return;
        };
        if to.ends_with("/log.redb") {
            is_log_renamed = true;
            assert!(disk.is_data_synced(from), "a log gets its name");
        }

        if *from == live {
            assert!(is_log_renamed, "{to}");
            assert_eq!(
                disk.unsynced(&archive),
                [""; 0],
                "the live directory goes away"
            );
        }
    });
}

#[test]
fn a_resumed_run_replaces_its_records_durably() {
    let project = TestProject::interrupted(&TWO_STEPS.replace("echo two", ": second; echo two"));
    let live = project.path(".dagmar/live/r").display().to_string();
    let records = format!("{live}/records");
    let mut renames = 0;
    trace(&project, &["resume", "r"], |call, disk| match call {
        Syscall::Rename { from, to } if *to == records => {
            renames += 1;
            assert!(disk.is_data_synced(from), "records are replaced");
        }
        Syscall::Send { text } if text.contains(": second") => {
            assert_eq!(renames, 1);
            assert!(
                !disk.unsynced(&live).contains(&&*live),
                "the new records have their name"
            );
        }
        _ => {}
    });
}

#[test]
fn the_watermark_is_synced_during_continuous_writes() {
    let project = TestProject::with(EVERY_QUARTER_SECOND);
    let mut synced = 0;
    trace(&project, &["run", "--run-id", "r"], |call, _| {
        if let Syscall::Sync { path } = call {
            synced += u32::from(path.ends_with("/highest_durable"));
        }
    });
    assert!(
        synced > 1,
        "the watermark was synced only when the log was created"
    );
}

/// Files that a daemon recreates when it starts, or fetches again.
const REPLACEABLE: [&str; 8] = [
    "c/address",
    "w/python",
    "w/workspaces",
    "w/scratch",
    "w/inputs",
    "w/records",
    "w/running",
    "w/blobs",
];

#[test]
fn daemon_files_are_synced_before_they_are_renamed() {
    let project = TestProject::with("steps:\n  one: {command: echo 1 > a, catalog: {put: [a]}}\n");
    let start = |arguments: &[&str], calls: &str| {
        crate::support::project::RunningCommand::start(traced(
            &project.command(arguments),
            &project.path(calls),
        ))
    };

    let listen = ["coordinator", "--data", "c", "--listen", "127.0.0.1:0"];
    let _coordinator = start(&listen, "coordinator.calls");
    let address = wait_for_coordinator(&project);
    let _worker = start(
        &["worker", "--data", "w", "--join", &address],
        "worker.calls",
    );
    let output = project.dagmar(&["run", "--run-id", "r", "--on", &address]);
    assert_eq!(output.code, Some(0), "{output:?}");

    wait_until("the run is archived", || {
        project.contains("c/history", "manifest").then_some(())
    });
    let mut renamed = Vec::new();
    for trace_file in ["coordinator.calls", "worker.calls"] {
        let mut disk = DiskModel::default();
        for call in parse_trace(&project.read(trace_file)) {
            if let Syscall::Rename { from, to } = &call {
                let name = to
                    .strip_prefix(&project.path("").display().to_string())
                    .unwrap_or(to);
                let is_durable = !REPLACEABLE.iter().any(|entry| name.starts_with(entry));
                assert!(
                    !is_durable || disk.unsynced(from).iter().all(|path| path == from),
                    "{name}"
                );
                renamed.push(name.to_owned());
            }
            disk.apply(&call);
        }

        let token = project.path("c/token");
        let worker = project.path("w/worker");
        for durable in [token, worker, project.path("c/blobs")] {
            assert_eq!(disk.unsynced(&durable.display().to_string()), [""; 0]);
        }
    }

    for name in ["c/token", "c/history/", "w/worker"] {
        assert!(
            renamed.iter().any(|entry| entry.starts_with(name)),
            "{name} is not among {renamed:?}"
        );
    }
}

/// After a crash the outputs of a step have to be read again, unless its end is recorded.
#[test]
fn outputs_are_retained_while_their_record_cannot_be_written() {
    let project =
        TestProject::with("steps:\n  one: {command: 'sleep 0.3; echo v=1 >> $DAGMAR_OUTPUT'}\n");
    let live = project.path(".dagmar/live/r");
    let records = live.join("records");
    let output = live.join("tasks/1/outputs/1");
    let run = project.command(&["run", "--run-id", "r"]);
    let plain = traced(&run, &project.path("unused"));
    let mut command = std::process::Command::new(plain.get_program());
    command.args(["-f", "-o"]).arg(project.path("calls"));
    command.arg("-P").arg(&records).arg("-P").arg(&output);
    command.args([
        "-e",
        "trace=pwrite64,unlink",
        "-e",
        "inject=pwrite64:error=ENOSPC:when=2+",
    ]);
    command.arg(run.get_program()).args(run.get_args());
    command.current_dir(project.path(""));
    command.envs(
        run.get_envs()
            .filter_map(|(name, value)| Some((name, value?))),
    );
    let result = command.output().expect("strace starts");
    assert!(
        result.status.success(),
        "{}",
        String::from_utf8_lossy(&result.stderr)
    );

    let calls = project.read("calls");
    assert!(calls.contains("ENOSPC"), "{calls}");
    let removed = calls
        .lines()
        .find(|line| line.contains("unlink(") && line.ends_with("= 0"));
    assert_eq!(removed, None, "{calls}");
}
