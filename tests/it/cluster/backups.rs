//! Backups of a single coordinator, and the owner of the files that a restore leaves.

use std::fs;
use std::os::unix::fs::{MetadataExt, chown, symlink};
use std::path::{Path, PathBuf};

use walkdir::WalkDir;

use crate::cluster::stalled_clients::{IDLE, succeeds};
use crate::support::cluster::{Cluster, Settings};
use crate::support::project::{TestProject, until};
use crate::support::strace::skip;

const PIPELINE: &str = "
steps:
  one: {command: echo said in $DAGMAR_RUN; echo $DAGMAR_RUN >> $room/ran}
  ask: {needs: [one], type: approval}
  two: {needs: [ask], command: cat words}
";
const AUTHORITY: [&str; 2] = ["authority.pem", "authority.key"];
const SERVICE: u32 = 54_321;

fn copy_authority(project: &TestProject, from: &str, to: &str) {
    fs::create_dir_all(project.path(to)).expect("the directory can be written");
    for name in AUTHORITY {
        fs::copy(project.path(from).join(name), project.path(to).join(name)).expect("it is there");
    }
}

#[test]
fn a_single_coordinator_is_restored_from_its_store() {
    let (store, project) = (TestProject::new(), TestProject::with(PIPELINE));
    project.write("words", "from the project\n");
    let url = format!("file://{}", store.path("").display());
    let settings = Settings { store: Some(url.clone()), ..Settings::default() };
    let mut cluster = Cluster::with_settings(project, settings);
    let place = format!("room={}", cluster.project.path("").display());
    for run in ["ended", "live"] {
        succeeds(cluster.dagmar(&["run", "--detach", "--run-id", run, "-p", &place]));
        let waits = || cluster.dagmar(&["why", run]).out.contains("approv");
        until("the run waits", || waits().then_some(()));
    }
    succeeds(cluster.dagmar(&["approve", "ended/ask"]));
    succeeds(cluster.dagmar(&["wait", "ended"]));
    // A name with `#` is that of a file that is not whole yet.
    let newest = |folder| store.names(folder).into_iter().filter(|it| !it.contains('#')).max();
    until("the output is stored", || newest("output/ended"));
    // A backup that is being written may be older than the runs; the one after it is not.
    for change in [&["pause", "live"], &["resume", "live"]] {
        let before = newest("backups");
        succeeds(cluster.dagmar(change));
        until("there is another backup", || (newest("backups") > before).then_some(()));
    }
    Cluster::kill(&mut cluster.worker);
    Cluster::kill(&mut cluster.coordinator);
    let project = &cluster.project;
    fs::rename(project.path("c"), project.path("lost")).expect("it is there");
    fs::rename(project.path("w"), project.path("lost/w")).expect("it is there");
    copy_authority(project, "lost", "c");
    // A service that starts by itself must not write over the backups.
    let said =
        project.dagmar(&["coordinator", "--data", "c", "--listen", "127.0.0.1:0", "--store", &url]);
    assert!(said.err.contains("has a backup of another cluster"), "{said:?}");
    let said = project.dagmar(&["coordinator", "restore", &url, "--data", "c"]);
    assert!(said.out.contains("with 1 live run\n"), "{said:?}");
    cluster.start_coordinator();
    cluster.start_worker();
    assert_eq!(cluster.dagmar(&["logs", "ended/one"]).out, "said in ended\n");
    // The last backup may be from before the end of the pause.
    cluster.dagmar(&["resume", "live"]);
    succeeds(cluster.dagmar(&["approve", "live/ask"]));
    succeeds(cluster.dagmar(&["wait", "live"]));
    assert_eq!(cluster.dagmar(&["logs", "live/two"]).out, "from the project\n");
    assert_eq!(cluster.project.read("ran"), "ended\nlive\n", "no finished step ran again");
}

/// The entries in and below a directory that do not belong to the service.
fn foreign(path: &Path) -> Vec<PathBuf> {
    let entries = WalkDir::new(path).into_iter().map(|entry| entry.expect("it can be read"));
    let foreign = entries.filter(|entry| entry.metadata().expect("it exists").uid() != SERVICE);
    foreign.map(|entry| entry.into_path()).collect()
}

#[test]
fn commands_of_root_leave_the_files_to_the_service() {
    if !rustix::process::geteuid().is_root() {
        return skip("the owner of restored files: needs root");
    }
    let cluster = Cluster::with(IDLE);
    succeeds(cluster.dagmar(&["run", "--detach"]));
    succeeds(cluster.dagmar(&["cluster", "backup", "file"]));
    let project = &cluster.project;
    let coordinator =
        |line: &[&str], data| project.dagmar(&[&["coordinator"], line, &["--data", data]].concat());
    let of_service =
        |name| chown(project.path(name), Some(SERVICE), Some(SERVICE)).expect("as root");
    let check = |name| assert_eq!(foreign(&project.path(name)), [] as [PathBuf; 0]);
    // The directory is the service's, and root has copied the authority into it.
    copy_authority(project, "c", "old");
    of_service("old");
    project.write("secret", "");
    symlink(project.path("secret"), project.path("old/link"))
        .expect("the directory can be written");
    for line in [["restore", "file"], ["recover", "--force"]] {
        succeeds(coordinator(&line, "old"));
        check("old");
    }
    assert_eq!(foreign(&project.path("secret")).len(), 1, "no link is followed");
    // Only the parent is the service's.
    fs::create_dir(project.path("srv")).expect("the directory can be written");
    of_service("srv");
    succeeds(coordinator(&["init"], "srv/deep/new"));
    copy_authority(project, "c", "srv/copied");
    succeeds(coordinator(&["restore", "file"], "srv/copied"));
    assert_ne!(coordinator(&["restore", "file"], "srv/failed").code, Some(0));
    check("srv");
    // A directory that root uses is not given away.
    copy_authority(project, "c", "srv/private");
    project.write("srv/private/notes", "");
    succeeds(coordinator(&["init"], "srv/private"));
    assert_eq!(foreign(&project.path("srv/private")).len(), 4);
}
