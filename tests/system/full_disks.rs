//! Full disks under a local run, a coordinator and a worker.

use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

use crate::support::cluster::{Cluster, WAITING_PIPELINE};
use crate::support::project::{TestProject, wait_until};
use crate::support::workers::{
    ready_worker, wait_for_status, without_workers, worker_entry, workers_of,
};
use crate::tools::small_disk::SmallDisk;

/// The supervisor has seen more output than the disk holds.
#[test]
fn output_lost_to_a_full_disk_is_reported_and_hides_nothing_else() {
    let project = TestProject::with(
        "
steps:
  loud: {command: 'yes a loud line | head -c 20000000'}
  after: {needs: [loud], command: 'echo after'}
",
    );
    let disk = SmallDisk::mount(project.path(".dagmar"), 3);
    project.write(".dagmar/filler", &"x".repeat(1 << 20));
    let full = project.dagmar(&["run", "--run-id", "r"]);
    assert!(full.err.contains("No space left"), "{full:?}");

    project.remove(".dagmar/filler");
    let resumed = project.dagmar(&["resume", "r"]);
    assert_eq!(resumed.code, Some(0), "{resumed:?}");
    assert!(
        resumed.err.contains("some step logs were lost"),
        "{resumed:?}"
    );

    let logs = project.dagmar(&["logs", "r"]);
    assert_eq!((logs.code, logs.err.as_str()), (Some(0), ""));
    assert!(
        logs.out.contains("of output dropped\n"),
        "the loss is reported"
    );
    assert!(logs.out.ends_with("after | after\n"));
    drop(disk);
}

const ECHO: &str = "steps:\n  one: {command: 'echo said'}\n";

/// The results of the second step need some megabytes in the log: longer values would go to the
/// catalog, and workers hold those back while there is no space.
const LONG_OUTPUTS: &str = r#"
parameters:
  items: [1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12, 13, 14, 15, 16, 17, 18, 19, 20,
    21, 22, 23, 24, 25, 26, 27, 28, 29, 30, 31, 32, 33, 34, 35, 36, 37, 38, 39, 40,
    41, 42, 43, 44, 45, 46, 47, 48, 49, 50, 51, 52, 53, 54, 55, 56, 57, 58, 59, 60]
steps:
  one: {command: 'touch $dir/ran; until [ -e $dir/go ]; do sleep 0.01; done'}
  each:
    needs: [one]
    type: map
    iterate_on: items
    iterate_as: item
    branch:
      steps:
        write:
          command: |
            for name in a b; do
              echo "$name=$(head -c 11000 /dev/urandom | base64 -w 0)" >> $DAGMAR_OUTPUT
            done
"#;

/// Fills a disk to the last byte.
fn fill(directory: &Path) {
    let mut filler = File::create(directory.join("filler")).expect("the file is created");
    for chunk_size in [1 << 20, 1 << 12, 1] {
        while filler.write_all(&vec![1; chunk_size]).is_ok() {}
    }
}

#[test]
fn a_coordinator_reports_a_full_disk_and_continues_later() {
    let project = TestProject::with(LONG_OUTPUTS);
    // On this disk, the results outgrow the space that is allocated to the log in advance.
    let disk = SmallDisk::mount(project.path("c"), 16);
    let mut cluster = Cluster::in_project(project);
    let dir_param = format!("dir={}", cluster.project.path("").display());
    let result = cluster.dagmar(&["run", "--run-id", "r", "--detach", "-p", &dir_param]);
    assert_eq!(result.code, Some(0), "{result:?}");

    wait_until("the first step runs", || {
        cluster.project.path("ran").exists().then_some(())
    });
    fill(&cluster.project.path("c"));
    cluster.project.write("go", "");
    let output = cluster.coordinator.take().expect("it runs").wait();
    for part in ["No space left on device", "free disk space"] {
        assert!(output.err.contains(part), "no {part:?} in {output:?}");
    }

    cluster.project.remove("c/filler");
    cluster.start_coordinator();
    assert_eq!(cluster.dagmar(&["logs", "-f", "r"]).code, Some(0));
    assert!(cluster.dagmar(&["show", "r"]).out.contains("✓ done"));
    drop(disk);
}

#[test]
fn a_file_that_would_take_the_space_of_the_raft_log_waits_on_its_worker() {
    let project = TestProject::with(
        "steps: {a: {command: head -c 20000000 /dev/zero > big, catalog: {put: [big]}}}",
    );
    let _disk = SmallDisk::mount(project.path("c"), 64);
    let cluster = Cluster::in_project(project);
    let filler = cluster.project.path("c/filler");
    fs::write(filler, vec![1; 34 << 20]).expect("the directory is writable");
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    wait_until("`why` names the full disk", || {
        let why = cluster.dagmar(&["why", "r"]);
        why.out.contains("disk is nearly full").then_some(())
    });
    cluster.project.remove("c/filler");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
}

#[test]
fn a_worker_reports_a_full_disk_and_continues_later() {
    let project = TestProject::with(ECHO);
    let disk = SmallDisk::mount(project.path("w"), 64);
    let cluster = Cluster::in_project(project);
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));

    fill(&cluster.project.path("w"));
    assert_eq!(
        cluster.dagmar(&["run", "--run-id", "r", "--detach"]).code,
        Some(0)
    );

    wait_until("`why` names the full disk", || {
        let why = cluster.dagmar(&["why", "r"]);
        // The health check may notice it before the step arrives.
        let reasons = ["No space left", "free on the disk"];
        reasons
            .iter()
            .any(|reason| why.out.contains(reason))
            .then_some(())
    });
    cluster.project.remove("w/filler");
    assert_eq!(cluster.dagmar(&["logs", "-f", "r"]).out, "one | said\n");
    drop(disk);
}

#[test]
fn a_coordinator_with_a_full_disk_rejects_new_runs_but_accepts_results() {
    let project = TestProject::with(WAITING_PIPELINE);
    let disk = SmallDisk::mount(project.path("c"), 64);
    let cluster = Cluster::in_project(project);
    let project = &cluster.project;
    let dir_param = format!("dir={}", project.path("").display());
    let submit = |run| cluster.dagmar(&["run", "--run-id", run, "--detach", "-p", &dir_param]);
    assert_eq!(submit("r").code, Some(0));

    wait_until("the second step runs", || {
        (project.read("ran") == "two\n").then_some(())
    });
    std::fs::write(project.path("c/filler"), vec![1; 52 << 20]).expect("the directory is writable");
    let refused = submit("s");
    assert!(
        refused.code != Some(0) && refused.err.contains("disk is nearly full"),
        "{refused:?}"
    );

    project.write("go", "");
    assert_eq!(cluster.dagmar(&["logs", "-f", "r"]).code, Some(0));
    assert!(cluster.dagmar(&["show", "r"]).out.contains("✓ done"));

    project.remove("c/filler");
    assert_eq!(submit("s").code, Some(0));
    drop(disk);
}

#[test]
fn a_worker_with_a_full_disk_evicts_its_cache_and_recovers() {
    let cluster = without_workers(
        "steps: {a: {command: head -c 3000000 /dev/zero > big, catalog: {put: [big]}}}",
    );
    let project = &cluster.project;
    let _disk = SmallDisk::mount(project.path("w"), 32);
    let _worker = ready_worker(&cluster, "w");
    assert_eq!(cluster.dagmar(&["run"]).code, Some(0));
    assert!(!project.list("w/blobs").is_empty());

    let fill = |name| fs::write(project.path(name), vec![1; 32 << 20]).expect_err("it is too much");
    fill("w/filler");
    wait_until("the cache is evicted", || {
        project.list("w/blobs").is_empty().then_some(())
    });
    wait_until("the worker is unhealthy", || {
        // A workspace or the cache may have been removed since.
        fill("w/more");
        (worker_entry(&cluster, "w")["status"] == "unhealthy").then_some(())
    });
    assert_eq!(
        cluster.dagmar(&["run", "--detach", "--run-id", "r"]).code,
        Some(0)
    );

    project.remove("w/filler");
    assert_eq!(cluster.dagmar(&["wait", "r"]).code, Some(0));
    assert_eq!(workers_of(&cluster, "r"), ["w"]);
}

const LARGE_INPUT: &str = "
parameters: {n: 1, size: 1}
steps:
  make:
    command: yes $n | head -c $size > input
    requires: {role: writer}
    catalog: {put: [input]}
  a: {needs: [make], command: wc -c input, requires: {role: reader}, catalog: {get: [input]}}
";

#[test]
fn a_step_whose_input_does_not_fit_moves_to_another_worker() {
    let cluster = without_workers(LARGE_INPUT);
    let _disk = SmallDisk::mount(cluster.project.path("small"), 30);
    let workers = [
        ("writer", "writer", "1GB"),
        ("small", "reader", "1GB"),
        ("big", "reader", "1MB"),
    ];
    let _workers = workers.map(|(name, role, cache)| {
        let label = format!("role={role}");
        let flags = [
            "--data",
            name,
            "--name",
            name,
            "--label",
            &label,
            "--cache-size",
            cache,
        ];
        let worker = cluster.spawn_worker(&flags);
        wait_for_status(&cluster, name, "ready");
        worker
    });
    let succeeds = |arguments: &[&str]| {
        let output = cluster.dagmar(arguments);
        assert_eq!(output.code, Some(0), "{output:?}");
    };
    succeeds(&["worker", "drain", "big"]);

    // An input takes space twice. Each of these fits only if the earlier ones are evicted.
    for n in ["n=1", "n=2", "n=3"] {
        succeeds(&["run", "-p", "size=10000000", "-p", n]);
    }

    let failed = cluster.dagmar(&["run", "-p", "size=20480000"]);
    assert!(
        failed.code == Some(1) && failed.err.contains("needs 40.9 MB for inputs"),
        "{failed:?}"
    );

    succeeds(&["run", "--detach", "--run-id", "r", "-p", "size=20480000"]);
    wait_until("`why` has the reason", || {
        let why = cluster.dagmar(&["why", "r/a"]).out;
        (why.contains("could not start on worker small") && why.contains("needs 40.9 MB"))
            .then_some(())
    });
    succeeds(&["worker", "drain", "big", "--undo"]);
    succeeds(&["wait", "r"]);
    assert_eq!(workers_of(&cluster, "r"), ["big"]);
}

/// Newer kernels leave such a file system mounted `rw`.
#[test]
fn a_worker_notices_that_ext4_has_stopped_writing_after_an_error() {
    let cluster = without_workers(ECHO);
    let disk = SmallDisk::mount_ext4(cluster.project.path("w"), 64);
    let _worker = ready_worker(&cluster, "w");
    disk.trigger_error();
    wait_for_status(&cluster, "w", "unhealthy");
    let reason = worker_entry(&cluster, "w")["unhealthy_reason"].to_string();
    assert!(reason.to_lowercase().contains("read-only"), "{reason}");
}
