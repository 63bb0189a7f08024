//! Removal of runs, along with the data that only they reference.

use std::fs::{self, File};
use std::path::Path;
use std::time::{Duration, SystemTime};

use walkdir::WalkDir;

use crate::support::cluster::Cluster;
use crate::support::dev_cluster::DevCluster;
use crate::support::project::{CommandOutput, TestProject, until};
use crate::support::secrets::search;

/// The step stores one artifact that is the same in every run, and one that is specific to the run.
const FILES: &str = "
parameters: {text: ''}
steps:
  write:
    command: 'echo same > same; echo $text > own; echo said $text'
    catalog: {put: [same, own]}
";

#[test]
fn removing_a_run_deletes_its_data_and_keeps_shared_files() {
    let project = TestProject::with(FILES);
    for (run, text) in [("one", "first canary"), ("two", "second canary")] {
        let ran = project.dagmar(&["run", "--run-id", run, "-p", &format!("text={text}")]);
        assert_eq!(ran.code, Some(0), "{ran:?}");
    }
    assert_eq!(project.dagmar(&["rm", "--keep", "1", "--dry-run"]).out, "one\n");
    let removed = project.dagmar(&["rm", "one"]);
    assert_eq!((removed.code, removed.out.as_str()), (Some(0), "removed 1 run and 1 file\n"));
    search(&project.path(".dagmar"), &["first canary"]);
    assert_eq!(project.dagmar(&["ls", "-q"]).out, "two\n");
    assert_eq!(project.names(".dagmar/catalog").len(), 2, "the files of the other run stay");
    let removed = project.dagmar(&["rm", "--pipeline", "pipeline"]);
    assert_eq!(removed.out, "removed 1 run and 2 files\n", "{}", removed.err);
    assert_eq!(project.names(".dagmar/catalog"), Vec::<String>::new());
    let refused = project.dagmar(&["rm"]);
    assert!(refused.code == Some(2) && refused.err.contains("--before 30d"), "{refused:?}");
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
    let ran = project.dagmar(&["run", "--run-id", "one", "-p", "who=PERSON-ANNA"]);
    assert_eq!(ran.code, Some(1), "{ran:?}");
    project.write("note", "another note");
    assert_eq!(project.dagmar(&["retry", "one"]).code, Some(1));
    project.write("good", "");
    let retried = project.dagmar(&["retry", "one", "-p", "who=nobody"]);
    assert_eq!(retried.code, Some(0), "{retried:?}");
    let other = project.dagmar(&["run", "--run-id", "two"]);
    assert_eq!(other.code, Some(0), "{other:?}");
    let removed = project.dagmar(&["rm", "one"]);
    assert_eq!((removed.code, removed.err.as_str()), (Some(0), ""), "{removed:?}");
    search(&project.path(".dagmar"), &["PERSON", "ANNA", "BERTA"]);
    let reproduced = project.dagmar(&["reproduce", "two"]);
    assert_eq!(reproduced.code, Some(0), "the other run has all that it needs: {reproduced:?}");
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
        assert!(refused.code == Some(2) && refused.err.contains("--keep 1"), "{refused:?}");
        assert_eq!(dagmar(&["rm", "--keep-size", "250kB"]).out, "removed 1 run and 1 file\n");
        assert_eq!(dagmar(&["ls", "-q"]).out, "three\ntwo\n");
    };
    let project = TestProject::with(steps);
    check(&|arguments| project.dagmar(arguments));
    assert_eq!(project.names(".dagmar/catalog").len(), 2);
    let cluster = Cluster::with(steps);
    check(&|arguments| cluster.dagmar(arguments));
}

#[test]
fn unreferenced_files_are_deleted_after_a_grace_period() {
    let project = TestProject::with(FILES);
    assert_eq!(project.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    let left = project.path(".dagmar/catalog").join("a".repeat(64));
    fs::write(&left, "of an import that was killed").expect("the room is ours");
    let gc = |arguments: &[&str]| project.dagmar(&[&["catalog", "gc"], arguments].concat()).out;
    assert_eq!(gc(&[]), "removed 0 files, 0 bytes\n");
    let days = project.dagmar(&["catalog", "gc", "--older-than", "8"]);
    assert!(days.code == Some(2) && days.err.contains("2h or 8d"), "{days:?}");
    assert_eq!(gc(&["--older-than", "0s", "--dry-run"]), "would remove 1 file, 28 bytes\n");
    make_old(&left);
    assert_eq!(gc(&[]), "removed 1 file, 28 bytes\n");
    assert_eq!(project.names(".dagmar/catalog").len(), 2, "the run names them");
}

#[test]
fn checkpoints_are_not_collected_as_unreferenced() {
    let project = TestProject::with(
        "
steps:
  a: {command: 'mkdir -p ckpt; echo x >> ckpt/n; [ $(wc -l < ckpt/n) = 2 ]', keep: [ckpt/]}
",
    );
    for run in ["r", "other"] {
        assert_eq!(project.dagmar(&["run", "--isolated", "--run-id", run]).code, Some(1));
    }
    assert_eq!(project.dagmar(&["rm", "other"]).code, Some(0));
    let gone = project.dagmar(&["catalog", "gc", "--older-than", "0s"]);
    assert_eq!(gone.code, Some(0), "{gone:?}");
    assert_eq!(project.dagmar(&["retry", "r"]).code, Some(0), "the folder is there");
}

#[test]
fn a_live_run_is_not_removed_and_keeps_its_files() {
    let project = TestProject::with(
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
    until("the second step runs", || project.path("ran").exists().then_some(()));
    let refused = project.dagmar(&["rm", "live"]);
    assert!(refused.err.contains("dagmar cancel live"), "{refused:?}");
    assert_eq!(project.dagmar(&["rm", "done"]).out, "removed 1 run and 0 files\n");
    project.write("go", "");
    assert_eq!(owner.end().code, Some(0));
}

#[test]
fn a_run_removed_from_a_cluster_leaves_nothing_on_its_hosts() {
    let mut cluster = Cluster::with(FILES);
    for (run, text) in [("one", "first canary"), ("two", "second canary")] {
        let ran = cluster.dagmar(&["run", "--run-id", run, "-p", &format!("text={text}")]);
        assert_eq!(ran.code, Some(0), "{ran:?}");
        assert_eq!(
            cluster.dagmar(&["logs", &format!("{run}/write")]).out,
            format!("said {text}\n")
        );
    }
    let removed = cluster.dagmar(&["rm", "one"]);
    assert_eq!((removed.code, removed.out.as_str()), (Some(0), "removed 1 run and 1 file\n"));
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, "two\n");
    until("its entries have left the log", || {
        let log =
            fs::read(cluster.project.path("c/log/log.redb")).expect("a coordinator has a log");
        let canary = b"first canary";
        (!log.windows(canary.len()).any(|part| part == canary)).then_some(())
    });
    search(&cluster.project.path("c"), &["first canary"]);
    let worker_has = |text: &str| holds(&cluster.project.path("w"), text.as_bytes());
    assert!(worker_has("second canary"), "output and files of the other run");
    until("the worker has followed", || (!worker_has("first canary")).then_some(()));
    Cluster::kill(&mut cluster.coordinator);
    cluster.start_coordinator();
    assert_eq!(cluster.dagmar(&["logs", "two/write"]).out, "said second canary\n");
    let gone = cluster.dagmar(&["rm", "one"]);
    assert_eq!(gone.code, Some(7), "{gone:?}");
    Cluster::kill(&mut cluster.worker);
    assert_eq!(cluster.dagmar(&["rm", "two"]).code, Some(0));
    let worker_has = |project: &TestProject, text: &str| holds(&project.path("w"), text.as_bytes());
    assert!(worker_has(&cluster.project, "second canary"), "it was away");
    cluster.start_worker();
    until("it follows when it is back", || {
        (!worker_has(&cluster.project, "second canary")).then_some(())
    });
}

#[test]
fn a_removed_run_is_deleted_from_all_hosts_of_a_cluster() {
    let three = DevCluster::with(
        "
steps:
  a: {command: 'echo said $who; echo $who > f', catalog: {put: [f]}}
  again:
    command: 'echo kept $who >> k; echo $who $DAGMAR_ATTEMPT > o; [ $DAGMAR_ATTEMPT = 3 ]'
    retry: 3
    keep: [k]
    catalog: {put: [o]}
",
    );
    let (on, _) = three.coordinator("coordinator-2");
    let ran = three.dagmar(&["run", "--run-id", "one", "-p", "who=PERSON-ANNA"], &on);
    assert_eq!(ran.code, Some(0), "{ran:?}");
    assert_eq!(three.dagmar(&["logs", "one/a"], &on).out, "said PERSON-ANNA\n");
    let stored = three.project.path("d/store/output");
    until("the store has the output", || {
        (stored.exists() && holds(&stored, b"PERSON-ANNA")).then_some(())
    });
    let unnamed = three.project.path("d/store/blobs/aa");
    fs::create_dir_all(&unnamed).expect("the room is ours");
    let upload = File::create(unnamed.join("a".repeat(64))).expect("the room is ours");
    upload.set_modified(SystemTime::now() - Duration::from_secs(7200)).expect("it is our file");
    let gc = |grace| three.dagmar(&["catalog", "gc", "--older-than", grace], &on).out;
    assert_eq!(gc("1h"), "removed 0 files, 0 bytes\n", "a client may just have asked for it");
    assert_eq!(gc("0s"), "removed 1 file, 0 bytes\n");
    // A real backup has this short run only by chance.
    fs::create_dir_all(three.project.path("d/store/backups")).expect("the room is ours");
    three.project.write("d/store/backups/00000000000000000001-1-1", "PERSON-ANNA");
    let removed = three.dagmar(&["rm", "one"], &on);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    let all = three.project.path("d");
    until("no coordinator, no worker and no store has it", || {
        (!holds(&all, b"PERSON-ANNA")).then_some(())
    });
}

#[test]
fn checkpoints_are_removed_with_their_run() {
    let cluster = Cluster::with(
        "
steps: {a: {command: 'mkdir -p ckpt; echo kept by $DAGMAR_RUN > ckpt/n; exit 1', keep: [ckpt/]}}
",
    );
    for run in ["one", "two"] {
        assert_eq!(cluster.dagmar(&["run", "--run-id", run]).code, Some(1));
    }
    let has = |host: &str, text: &str| holds(&cluster.project.path(host), text.as_bytes());
    assert!(has("c", "kept by one") && has("w", "kept by one"));
    let removed = cluster.dagmar(&["rm", "one"]);
    assert_eq!(removed.code, Some(0), "{removed:?}");
    assert!(!has("c/blobs", "kept by one") && has("c/blobs", "kept by two"));
    until("the worker has followed", || (!has("w", "kept by one")).then_some(()));
}

#[test]
fn neither_a_later_use_nor_a_refused_put_leaves_files_behind() {
    let cluster = Cluster::with(
        "steps: {a: {command: 'seq -f PERSON%g $n | split -l 1 - x', catalog: {put: ['x*']}}}",
    );
    for (run, files, code) in [("one", "n=1", 0), ("two", "n=1", 0), ("many", "n=700", 1)] {
        assert_eq!(cluster.dagmar(&["run", "--run-id", run, "-p", files]).code, Some(code));
    }
    assert!(!holds(&cluster.project.path("w/blobs"), b"PERSON700"));
    for run in ["many", "two", "one"] {
        assert_eq!(cluster.dagmar(&["rm", run]).code, Some(0));
    }
    assert_eq!(cluster.project.names("c/blobs"), Vec::<String>::new());
}

#[test]
fn a_coordinator_removes_old_unreferenced_files() {
    let mut cluster = Cluster::with(FILES);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    Cluster::kill(&mut cluster.coordinator);
    let blobs = cluster.project.path("c/blobs");
    let before = cluster.project.names("c/blobs");
    assert!(before.len() >= 2, "files and project of the run: {before:?}");
    let [old, young] = ["a", "b"].map(|digit| blobs.join(digit.repeat(64)));
    for path in [&old, &young] {
        fs::write(path, "of a run that never began").expect("the room is ours");
    }
    for path in before.iter().map(|name| blobs.join(name)).chain([old.clone()]) {
        make_old(&path);
    }
    cluster.start_coordinator();
    until("the old file is gone", || (!old.exists()).then_some(()));
    assert!(young.exists() && before.iter().all(|name| blobs.join(name).exists()));
    let gc = |arguments: &[&str]| cluster.dagmar(&[&["catalog", "gc"], arguments].concat()).out;
    assert_eq!(gc(&["--older-than", "1h"]), "removed 0 files, 0 bytes\n");
    assert_eq!(gc(&["--older-than", "0s", "--dry-run"]), "would remove 1 file, 25 bytes\n");
    assert_eq!(gc(&["--older-than", "0s"]), "removed 1 file, 25 bytes\n");
    assert_eq!(cluster.project.names("c/blobs"), before);

    cluster.project.write("pipeline.yaml", "steps: {a: {command: 'sleep 600'}}");
    assert_eq!(cluster.dagmar(&["run", "--detach", "--run-id", "live"]).code, Some(0));
    let upload = File::create(&young).expect("the room is ours");
    upload.set_modified(SystemTime::now()).expect("it is our file");
    assert_eq!(gc(&["--older-than", "0s"]), "removed 0 files, 0 bytes\n", "a step may name it");
    assert_eq!(cluster.dagmar(&["cancel", "live"]).code, Some(0));
}

#[test]
fn output_of_expired_runs_is_deleted_from_workers() {
    let mut cluster = Cluster::with(FILES);
    assert_eq!(cluster.dagmar(&["run", "--run-id", "r"]).code, Some(0));
    assert_eq!(cluster.dagmar(&["logs", "r/write"]).code, Some(0));
    Cluster::kill(&mut cluster.coordinator);
    let segments = cluster.project.names("w/logs");
    assert_eq!(segments.len(), 1);
    make_old(&cluster.project.path("w/logs").join(&segments[0]));
    cluster.settings.keep_runs = Some("0s".to_owned());
    cluster.start_coordinator();
    until("the output is gone", || cluster.project.names("w/logs").is_empty().then_some(()));
    assert_eq!(cluster.dagmar(&["ls", "-q"]).out, "");
}

fn make_old(path: &Path) {
    let long_ago = SystemTime::now() - Duration::from_secs(20 * 24 * 3600);
    let file = File::options().write(true).open(path).expect("the room is ours");
    file.set_modified(long_ago).expect("it is our file");
}

/// Whether any file in a directory contains `text`. Tolerates concurrent changes.
fn holds(folder: &Path, text: &[u8]) -> bool {
    let entries = WalkDir::new(folder).follow_links(true).into_iter().flatten();
    let mut contents = entries.filter_map(|entry| fs::read(entry.path()).ok());
    contents.any(|bytes| bytes.windows(text.len()).any(|part| part == text))
}
