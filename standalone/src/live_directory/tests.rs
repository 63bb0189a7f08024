//! Tests of concurrent claims, and of cleanup after crashed owners.

use std::io::{BufRead, BufReader, Read};
use std::process::{Command, Stdio};

use tempfile::TempDir;

use super::*;

/// Runs in a child process of the tests below: claims, reports, and waits to be killed.
#[test]
fn a_process_that_claims() {
    let Some(root) = std::env::var_os("DAGMAR_TEST_CLAIM_IN") else {
        return;
    };
    let claimed = LiveRun::claim(&Project::at(root).unwrap(), &RunId::new("r")).unwrap();
    if let Some(live) = &claimed {
        write_log(live);
    }
    println!("\nclaimed {}", claimed.is_some());
    let _ = std::io::stdin().read(&mut [0]);
}

/// Writes a log, so that the claim is worth keeping.
fn write_log(live: &LiveRun) {
    fs::create_dir(live.dir().join(LOG)).unwrap();
    fs::write(live.dir().join(LOG).join("log.redb"), "something").unwrap();
}

fn spawn_claimant(project: &Project) -> (std::process::Child, bool) {
    let mut child = Command::new(std::env::current_exe().unwrap())
        .args([
            "--exact",
            "live_directory::tests::a_process_that_claims",
            "--nocapture",
        ])
        .env("DAGMAR_TEST_CLAIM_IN", project.root())
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let stdout = BufReader::new(child.stdout.take().unwrap());
    let line = stdout
        .lines()
        .map_while(Result::ok)
        .find(|line| line.starts_with("claimed"));
    (child, line.as_deref() == Some("claimed true"))
}

#[test]
fn a_name_is_claimed_by_one_process_and_freed_by_its_death() {
    let temp = TempDir::new().unwrap();
    let project = Project::at(temp.path()).unwrap();
    let run = RunId::new("r");
    let (mut owner, has_claimed) = spawn_claimant(&project);
    assert!(has_claimed);

    let Some(RunPresence::Owned(recorded)) = presence_of(&project, &run).unwrap() else {
        panic!("not owned")
    };
    assert_eq!(recorded.pid, owner.id());
    assert_eq!(recorded.version, env!("CARGO_PKG_VERSION"));

    let (mut other, has_claimed) = spawn_claimant(&project);
    assert!(!has_claimed);
    other.kill().unwrap();
    other.wait().unwrap();
    assert!(LiveRun::adopt(&project, &run).unwrap().is_none());

    owner.kill().unwrap();
    owner.wait().unwrap();
    assert_eq!(
        presence_of(&project, &run),
        Ok(Some(RunPresence::Interrupted))
    );
    assert_eq!(
        list(&project),
        Ok(vec![(run.clone(), Ok(RunPresence::Interrupted))])
    );
    assert!(
        LiveRun::claim(&project, &run).unwrap().is_none(),
        "an interrupted run keeps its name"
    );

    let live = LiveRun::adopt(&project, &run).unwrap().unwrap();
    assert!(matches!(
        presence_of(&project, &run),
        Ok(Some(RunPresence::Owned(_)))
    ));

    live.remove().unwrap();
    assert_eq!(presence_of(&project, &run), Ok(None));
    assert_eq!(list(&project), Ok(Vec::new()));
}

#[test]
fn a_claim_without_an_owner_file_is_free() {
    let temp = TempDir::new().unwrap();
    let project = Project::at(temp.path()).unwrap();
    let run = RunId::new("r");
    project.prepare().unwrap();
    fs::create_dir(project.live().join("r")).unwrap();
    assert_eq!(presence_of(&project, &run), Ok(None));
    let live = LiveRun::claim(&project, &run).unwrap();
    assert!(live.is_some());
}

#[test]
fn a_run_that_never_started_is_removed() {
    let temp = TempDir::new().unwrap();
    let project = Project::at(temp.path()).unwrap();
    let run = RunId::new("r");
    drop(LiveRun::claim(&project, &run).unwrap());
    assert_eq!(presence_of(&project, &run), Ok(None));
    assert_eq!(list(&project), Ok(Vec::new()));

    remove_stale(&project).unwrap();
    assert!(!project.live().join("r").exists());

    let live = LiveRun::claim(&project, &run).unwrap().unwrap();
    remove_stale(&project).unwrap();
    write_log(&live);
    drop(live);
    remove_stale(&project).unwrap();
    assert_eq!(
        presence_of(&project, &run),
        Ok(Some(RunPresence::Interrupted))
    );
}

#[test]
fn an_archive_keeps_its_name_and_the_directory_stays_out_of_git() {
    let temp = TempDir::new().unwrap();
    let project = Project::at(temp.path()).unwrap();
    let run = RunId::new("r");
    project.prepare().unwrap();
    assert_eq!(
        fs::read_to_string(project.state_dir().join(".gitignore")).unwrap(),
        "*\n"
    );
    fs::create_dir(project.history().runs_dir().join("r")).unwrap();
    assert_eq!(presence_of(&project, &run), Ok(Some(RunPresence::Ended)));
    assert!(LiveRun::claim(&project, &run).unwrap().is_none());
}

#[test]
fn interrupted_removals_are_finished() {
    let temp = TempDir::new().unwrap();
    let project = Project::at(temp.path()).unwrap();
    project.prepare().unwrap();
    let [stale, held] = [".ended-left", ".ended-held"].map(|name| project.live().join(name));
    for dir in [&stale, &held] {
        fs::create_dir(dir).unwrap();
        fs::write(dir.join("lock"), "").unwrap();
    }

    let lock = File::open(held.join("lock")).unwrap();
    lock.lock().unwrap();
    remove_stale(&project).unwrap();
    assert_eq!([&stale, &held].map(|dir| dir.exists()), [false, true]);

    drop(lock);
    // A process that another test forks at this moment holds the lock until it execs.
    let is_removed = (0..1_000).any(|_| {
        std::thread::sleep(std::time::Duration::from_millis(1));
        remove_stale(&project).unwrap();
        !held.exists()
    });
    assert!(is_removed);
}
