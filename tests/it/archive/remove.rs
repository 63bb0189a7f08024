//! Removal of runs, along with the data that only they reference.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use walkdir::WalkDir;

use crate::support::cluster::Cluster;
use crate::support::dev_cluster::DevCluster;
use crate::support::monitoring::Endpoint;
use crate::support::project::{CommandOutput, TestProject, wait_until};
use crate::support::secrets::assert_not_stored;

/// The step stores one artifact that is the same in every run, and one that is specific to the run.
const FILES: &str = "
parameters: {text: ''}
steps:
  write:
    command: 'echo same > same; echo $text > own; echo said $text'
    catalog: {put: [same, own]}
";

/// A project whose runs all have the same snapshot, which lists no files. With their
/// environment they share two blobs.
fn unrecorded_project(pipeline: &str) -> TestProject {
    let project = TestProject::with(pipeline);
    project.write(".gitignore", "*\n");
    project
}

#[test]
fn removing_a_run_deletes_its_data_and_keeps_shared_files() {
    let project = unrecorded_project(FILES);
    for (run, text) in [("one", "first canary"), ("two", "second canary")] {
        let output = project.dagmar(&["run", "--run-id", run, "-p", &format!("text={text}")]);
        assert_eq!(output.code, Some(0), "{output:?}");
    }

    assert_eq!(
        project.dagmar(&["rm", "--keep", "1", "--dry-run"]).out,
        "one\n"
    );

    let removed = project.dagmar(&["rm", "one"]);
    assert_eq!(
        (removed.code, removed.out.as_str()),
        (Some(0), "removed 1 run and 1 file\n")
    );
    assert_not_stored(&project.path(".dagmar"), &["first canary"]);
    assert_eq!(project.dagmar(&["ls", "-q"]).out, "two\n");
    assert_eq!(
        project.list(".dagmar/catalog").len(),
        4,
        "the files of the other run stay"
    );

    let removed = project.dagmar(&["rm", "--pipeline", "pipeline"]);
    assert_eq!(
        removed.out, "removed 1 run and 4 files\n",
        "{}",
        removed.err
    );
    assert_eq!(project.list(".dagmar/catalog"), Vec::<String>::new());

    let refused = project.dagmar(&["rm"]);
    assert!(
        refused.code == Some(2) && refused.err.contains("--before 30d"),
        "{refused:?}"
    );
}

/// The first step stores an artifact and a large value with a person's name. Its first attempt
/// stores another one before it fails.
const PERSON: &str = "
parameters: {who: nobody}
steps:
  a:
    retry: {max_attempts: 2}
    command: |
      echo $who > f.csv
      [ -e tried ] || { echo > tried; echo early $who > f.csv; exit 1; }
      echo \"many=$(yes $who | head -3000 | tr '\\n' ,)\" >> $DAGMAR_OUTPUT
    catalog: {put: [f.csv]}
  b: {needs: [a], command: 'cat note; cp note g.csv; [ -e good ]', catalog: {put: [g.csv]}}
";

#[test]
fn a_removed_run_leaves_nothing_of_any_of_its_generations() {
    let project = TestProject::with(PERSON);
    project.write("note", "note of PERSON-BERTA");
    let output = project.dagmar(&["run", "--run-id", "one", "-p", "who=PERSON-ANNA"]);
    assert_eq!(output.code, Some(1), "{output:?}");

    project.write("note", "another note");
    assert_eq!(project.dagmar(&["retry", "one"]).code, Some(1));
    project.write("good", "");
    let retried = project.dagmar(&["retry", "one", "-p", "who=nobody"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");

    let other = project.dagmar(&["run", "--run-id", "two"]);
    assert_eq!(other.code, Some(0), "{other:?}");
    let removed = project.dagmar(&["rm", "one"]);
    assert_eq!(
        (removed.code, removed.err.as_str()),
        (Some(0), ""),
        "{removed:?}"
    );
    assert_not_stored(&project.path(".dagmar"), &["PERSON", "ANNA", "BERTA"]);

    let reproduced = project.dagmar(&["reproduce", "two"]);
    assert_eq!(
        reproduced.code,
        Some(0),
        "the other run has all that it needs: {reproduced:?}"
    );
}

#[test]
fn the_newest_runs_that_fit_in_a_size_are_kept() {
    let steps = "steps: {a: {command: 'head -c 100000 /dev/urandom > big', catalog: {put: [big]}}}";
    let check = |dagmar: &dyn Fn(&[&str]) -> CommandOutput| {
        for run in ["one", "two", "three"] {
            assert_eq!(dagmar(&["run", "--run-id", run]).code, Some(0));
        }
        assert_eq!(dagmar(&["rm", "--keep-size", "1MB", "--dry-run"]).out, "");

        let refused = dagmar(&["rm", "--keep-size", "50kB"]);
        assert!(
            refused.code == Some(2) && refused.err.contains("--keep 1"),
            "{refused:?}"
        );
        assert_eq!(
            dagmar(&["rm", "--keep-size", "250kB"]).out,
            "removed 1 run and 1 file\n"
        );
        assert_eq!(dagmar(&["ls", "-q"]).out, "three\ntwo\n");
    };

    let project = unrecorded_project(steps);
    check(&|arguments| project.dagmar(arguments));
    assert_eq!(project.list(".dagmar/catalog").len(), 4);

    let cluster = Cluster::with(steps);
    check(&|arguments| cluster.dagmar(arguments));
}

#[test]
fn unreferenced_files_are_deleted_after_a_grace_period() {
    let project = unrecorded_project(FILES);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let orphan = project.path(".dagmar/catalog").join("a".repeat(64));
    fs::write(&orphan, "of an import that was killed").expect("the directory is writable");
    let gc = |arguments: &[&str]| {
        project
            .dagmar(&[&["catalog", "gc"], arguments].concat())
            .out
    };

    assert_eq!(gc(&[]), "removed 0 files, 0 bytes\n");
    let days = project.dagmar(&["catalog", "gc", "--older-than", "8"]);
    assert!(
        days.code == Some(2) && days.err.contains("2h or 8d"),
        "{days:?}"
    );
    assert_eq!(
        gc(&["--older-than", "0s", "--dry-run"]),
        "would remove 1 file, 28 bytes\n"
    );

    make_old(&orphan);
    assert_eq!(gc(&[]), "removed 1 file, 28 bytes\n");
    assert_eq!(
        project.list(".dagmar/catalog").len(),
        4,
        "the run names them"
    );
}

#[test]
fn checkpoints_are_not_collected_as_unreferenced() {
    let project = TestProject::with(
        "
steps:
  a: {command: 'cd $DAGMAR_CHECKPOINT; echo x >> n; [ $(wc -l < n) = 2 ]'}
",
    );
    for run in ["r", "other"] {
        assert_eq!(
            project.dagmar(&["run", "--isolated", "--run-id", run]).code,
            Some(1)
        );
    }

    assert_eq!(project.dagmar(&["rm", "other"]).code, Some(0));
    let output = project.dagmar(&["catalog", "gc", "--older-than", "0s"]);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(
        project.dagmar(&["retry", "r"]).code,
        Some(0),
        "the folder is there"
    );
}

#[test]
fn a_live_run_is_not_removed_and_keeps_its_files() {
    let project = unrecorded_project(
        "
steps:
  write: {command: 'echo same > same', catalog: {put: [same]}}
  wait: {needs: [write], command: 'echo >> ran; until [ -e go ]; do sleep 0.01; done'}
  read: {needs: [wait], command: 'cat same', catalog: {get: [same]}}
",
    );
    project.write("go", "");
    assert_eq!(project.dagmar(&["run", "--run-id", "done"]).code, Some(0));

    project.remove("go");
    project.remove("ran");
    let owner = project.start(&["run", "--run-id", "live"]);
    wait_until("the second step runs", || {
        project.path("ran").exists().then_some(())
    });
    let refused = project.dagmar(&["rm", "live"]);
    assert!(refused.err.contains("dagmar cancel live"), "{refused:?}");
    assert_eq!(
        project.dagmar(&["rm", "done"]).out,
        "removed 1 run and 0 files\n"
    );

    project.write("go", "");
    assert_eq!(owner.wait().code, Some(0));
}

#[test]
fn a_run_removed_from_a_cluster_leaves_nothing_on_its_hosts() {
    let mut cluster = Cluster::with(FILES);
    for (run, text) in [("one", "first canary"), ("two", "second canary")] {
        let output = cluster.dagmar(&["run", "--run-id", run, "-p", &format!("text={text}")]);
        assert_eq!(output.code, Some(0), "{output:?}");
        assert_eq!(
            cluster.dagmar(&["logs", &format!("{run}/write")]).out,
            format!("said {text}\n")
        );
    }

    let removed = cluster.dagmar(&["rm", "one"]);
    assert_eq!(
        (removed.code, removed.out.as_str()),
        (Some(0), "removed 1 run and 1 file\n")
    );
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, "two\n");

    wait_until("its entries have left the log", || {
        let log =
            fs::read(cluster.project.path("c/log/log.redb")).expect("a coordinator has a log");
        let canary = b"first canary";
        (!log.windows(canary.len()).any(|part| part == canary)).then_some(())
    });
    assert_not_stored(&cluster.project.path("c"), &["first canary"]);

    let worker_has = |text: &str| contains_text(&cluster.project.path("w"), text.as_bytes());
    assert!(
        worker_has("second canary"),
        "output and files of the other run"
    );

    wait_until("the worker has deleted it", || {
        (!worker_has("first canary")).then_some(())
    });
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    assert_eq!(
        cluster.dagmar(&["logs", "two/write"]).out,
        "said second canary\n"
    );

    let output = cluster.dagmar(&["rm", "one"]);
    assert_eq!(output.code, Some(7), "{output:?}");
    Cluster::kill(&mut cluster.worker);
    assert_eq!(cluster.dagmar(&["rm", "two"]).code, Some(0));

    let worker_has =
        |project: &TestProject, text: &str| contains_text(&project.path("w"), text.as_bytes());
    assert!(worker_has(&cluster.project, "second canary"), "it was away");

    cluster.start_worker();
    wait_until("the restarted worker deletes it", || {
        (!worker_has(&cluster.project, "second canary")).then_some(())
    });
}

#[test]
fn a_removed_run_is_deleted_from_all_hosts_of_a_cluster() {
    let cluster = DevCluster::with(
        "
steps:
  a: {command: 'echo said $who; echo $who > f', catalog: {put: [f]}}
  again:
    command: |
      echo kept $who >> $DAGMAR_CHECKPOINT/k
      echo $who $DAGMAR_ATTEMPT > o; [ $DAGMAR_ATTEMPT = 3 ]
    retry: 3
    catalog: {put: [o]}
",
    );
    let (on, _) = cluster.coordinator("coordinator-2");
    let output = cluster.dagmar(&["run", "--run-id", "one", "-p", "who=PERSON-ANNA"], &on);
    assert_eq!(output.code, Some(0), "{output:?}");
    assert_eq!(
        cluster.dagmar(&["logs", "one/a"], &on).out,
        "said PERSON-ANNA\n"
    );

    wait_until("the store has the output", || {
        cluster
            .project
            .contains("d/store/history", "said PERSON-ANNA")
            .then_some(())
    });
    let orphan_dir = cluster.project.path("d/store/blobs/aa");
    fs::create_dir_all(&orphan_dir).expect("the directory is writable");
    let upload = File::create(orphan_dir.join("a".repeat(64))).expect("the directory is writable");
    upload
        .set_modified(SystemTime::now() - Duration::from_secs(7200))
        .expect("the file is writable");
    let gc = |grace| {
        cluster
            .dagmar(&["catalog", "gc", "--older-than", grace], &on)
            .out
    };

    assert_eq!(gc("3h"), "removed 0 files, 0 bytes\n");
    assert_eq!(gc("1h"), "removed 1 file, 0 bytes\n");

    // A real backup has this short run only by chance.
    fs::create_dir_all(cluster.project.path("d/store/backups")).expect("the directory is writable");
    cluster
        .project
        .write("d/store/backups/00000000000000000001-1-1", "PERSON-ANNA");
    let removed = cluster.dagmar(&["rm", "one"], &on);
    assert_eq!(removed.code, Some(0), "{removed:?}");

    let all = cluster.project.path("d");
    wait_until("no coordinator, no worker and no store has it", || {
        (!contains_text(&all, b"PERSON-ANNA")).then_some(())
    });
}

#[test]
fn checkpoints_are_removed_with_their_run() {
    let cluster = Cluster::with(
        "
steps: {a: {command: 'cd $DAGMAR_CHECKPOINT; echo kept by $DAGMAR_RUN > n; exit 1'}}
",
    );
    for run in ["one", "two"] {
        assert_eq!(cluster.dagmar(&["run", "--run-id", run]).code, Some(1));
    }

    let has = |host: &str, text: &str| contains_text(&cluster.project.path(host), text.as_bytes());
    assert!(has("c", "kept by one"));
    let removed = cluster.dagmar(&["rm", "one"]);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    assert!(!has("c/blobs", "kept by one") && has("c/blobs", "kept by two"));

    wait_until("the worker has deleted it", || {
        (!has("w", "kept by one")).then_some(())
    });
}

#[test]
fn the_traced_files_of_a_failed_attempt_are_removed_with_their_run() {
    let cluster = Cluster::with(
        "
steps:
  a: {trace: true, retry: 2, command: 'echo attempt $DAGMAR_ATTEMPT > f; [ $DAGMAR_ATTEMPT = 2 ]'}
",
    );
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let is_stored = || contains_text(&cluster.project.path("c/blobs"), b"attempt 1");
    assert!(is_stored());
    assert_eq!(cluster.dagmar(&["rm", "r"]).code, Some(0));
    assert!(!is_stored());
}

#[test]
fn neither_a_later_use_nor_a_pack_leaves_files_behind() {
    let cluster = Cluster::with(
        "steps: {a: {command: 'seq -f PERSON%g $n | split -l 1 - x', catalog: {put: ['x*']}}}",
    );
    for (run, files) in [("one", "n=1"), ("two", "n=1"), ("many", "n=700")] {
        assert_eq!(
            cluster.dagmar(&["run", "--run-id", run, "-p", files]).code,
            Some(0)
        );
    }

    assert!(contains_text(
        &cluster.project.path("c/blobs"),
        b"PERSON700"
    ));

    for run in ["many", "two", "one"] {
        assert_eq!(cluster.dagmar(&["rm", run]).code, Some(0));
    }
    assert_eq!(cluster.project.list("c/blobs"), Vec::<String>::new());
}

#[test]
fn a_coordinator_removes_old_unreferenced_files() {
    let mut cluster = Cluster::with(FILES);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    Cluster::kill(&mut cluster.coordinator);
    let blobs = cluster.project.path("c/blobs");
    let before = cluster.project.list("c/blobs");
    assert!(
        before.len() >= 2,
        "files and project of the run: {before:?}"
    );

    let [old, recent] = ["a", "b"].map(|digit| blobs.join(digit.repeat(64)));
    for path in [&old, &recent] {
        fs::write(path, "of a run that never began").expect("the directory is writable");
    }
    for path in before
        .iter()
        .map(|name| blobs.join(name))
        .chain([old.clone()])
    {
        make_old(&path);
    }

    cluster.start_coordinator();
    wait_until("the old file is gone", || (!old.exists()).then_some(()));
    assert!(recent.exists() && before.iter().all(|name| blobs.join(name).exists()));

    let gc = |arguments: &[&str]| {
        cluster
            .dagmar(&[&["catalog", "gc"], arguments].concat())
            .out
    };

    assert_eq!(gc(&["--older-than", "1h"]), "removed 0 files, 0 bytes\n");
    assert_eq!(
        gc(&["--older-than", "0s", "--dry-run"]),
        "would remove 1 file, 25 bytes\n"
    );
    assert_eq!(gc(&["--older-than", "0s"]), "removed 1 file, 25 bytes\n");
    assert_eq!(cluster.project.list("c/blobs"), before);

    cluster
        .project
        .write("pipeline.yaml", "steps: {a: {command: 'sleep 600'}}");
    assert_eq!(
        cluster
            .dagmar(&["run", "--detach", "--run-id", "live"])
            .code,
        Some(0)
    );

    let upload = File::create(&recent).expect("the directory is writable");
    upload
        .set_modified(SystemTime::now())
        .expect("the file is writable");
    assert_eq!(
        gc(&["--older-than", "0s"]),
        "removed 0 files, 0 bytes\n",
        "a step may name it"
    );
    assert_eq!(cluster.dagmar(&["cancel", "live"]).code, Some(0));
}

#[test]
fn output_of_expired_runs_is_deleted_from_workers() {
    // The run fails, because the latest success of a pipeline never expires.
    let mut cluster = Cluster::with("steps: {write: {command: 'echo said; false'}}");
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(1));
    assert_eq!(cluster.dagmar(&["logs", "r/write"]).code, Some(0));

    // Only archived runs expire, and the second sweep comes an hour after the first.
    Endpoint::of(&cluster).wait_for("dagmar_archive_backlog_runs", 0.0);
    Cluster::kill(&mut cluster.coordinator);
    let segments = cluster.project.list("w/logs");
    assert_eq!(segments.len(), 1);

    make_old(&cluster.project.path("w/logs").join(&segments[0]));
    cluster.settings.keep_runs = Some("0s".to_owned());
    cluster.start_coordinator();
    wait_until("the output is gone", || {
        (cluster.project.list("w/logs") == ["last-removed"]).then_some(())
    });
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, "");
}

fn make_old(path: &Path) {
    let long_ago = SystemTime::now() - Duration::from_secs(20 * 24 * 3600);
    let file = File::options()
        .write(true)
        .open(path)
        .expect("the directory is writable");
    file.set_modified(long_ago).expect("the file is writable");
}

/// Whether any file in a directory contains `text`. Tolerates concurrent changes.
fn contains_text(dir: &Path, text: &[u8]) -> bool {
    let entries = WalkDir::new(dir).follow_links(true).into_iter().flatten();
    let mut contents = entries.filter_map(|entry| fs::read(entry.path()).ok());
    contents.any(|bytes| bytes.windows(text.len()).any(|part| part == text))
}
