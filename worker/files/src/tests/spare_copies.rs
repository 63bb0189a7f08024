//! Tests of the copies of projects that wait for a trial.

use dagmar_environment::host::run_as::{RunAs, StepRights};

use super::*;

#[test]
fn a_project_is_copied_ahead_for_the_next_trial() {
    let remote = MemoryStore::default();
    let code = project(&remote);
    let mut fixture = Fixture::isolated(&remote);
    let start = StartTrial {
        code_snapshot: Some(code),
        ..trials::start(1, "true")
    };
    let _first = fixture.prepare(start).unwrap().unwrap();
    let spare = loop {
        match fixture.stages.workspaces.spare_copies.take(code) {
            Some(spare) => break spare,
            None => std::thread::yield_now(),
        }
    };
    assert_eq!(fs::read(spare.path.join("a/b.csv")).unwrap(), TEXT);
}

/// Ends a trial that has added a file, and returns how many copies then wait for a trial.
fn spares_after(status: TrialStatus, run_as: Option<RunAs>) -> usize {
    let _entered = Arc::new(StepRights {
        user: run_as.map(Arc::new),
        confinement: None,
    })
    .enter();
    let remote = MemoryStore::default();
    let directory = TempDir::new().unwrap();
    let start = StartTrial {
        code_snapshot: Some(project(&remote)),
        ..trials::start(1, "true")
    };

    // No thread is started, so no copy is made ahead.
    let stages = Stages::isolated(
        directory.path(),
        Box::new(remote),
        StorageSettings::single_user(),
    )
    .unwrap();
    let workspaces = &stages.workspaces;
    let mut workspace = stages.workspace(workspaces.prepare(&start).unwrap().unwrap());
    workspace.is_reusable = true;
    let path = workspace.path().to_owned();
    let task = start.task.clone();
    fs::write(path.join("a/secret"), "").unwrap();
    let output = directory.path().join("output");
    let ended = EndedTrial {
        task,
        directory: path.clone(),
        output,
        workspace: Some(workspace),
        masks: None,
    };
    let outcome = outcome(start.fence, status);
    let is_awaited = Arc::default();
    let runner = stages.job_runner();
    runner.run(Job::Publish {
        outcome,
        ended,
        is_awaited,
        lock: None,
    });
    drop(stages.results.recv().unwrap());
    runner.run(stages.jobs.take());
    assert!(!path.exists());

    for spare in workspaces.list() {
        assert_eq!(fs::read(spare.join("a/b.csv")).unwrap(), TEXT);
        assert!(!spare.join("a/secret").exists());
    }
    workspaces.list().len()
}

#[test]
fn only_the_copy_of_a_successful_trial_is_reused() {
    assert_eq!(spares_after(TrialStatus::Succeeded, None), 1);
    assert_eq!(
        spares_after(TrialStatus::Failed(ExitReason::TimeLimit), None),
        0
    );
}

#[test]
fn the_copy_of_a_task_user_is_reused() {
    // With the current user as the task user, file owners stay the same, so this needs no root.
    let mut run_as = RunAs::find(&rustix::process::geteuid().as_raw().to_string()).unwrap();
    run_as.gid = rustix::process::getegid().as_raw();
    assert_eq!(spares_after(TrialStatus::Succeeded, Some(run_as)), 1);
}

#[test]
fn only_two_spare_copies_stay_while_idle() {
    let remote = MemoryStore::default();
    let code = project(&remote);
    let fixture = Fixture::isolated(&remote);
    let workspaces = &fixture.stages.workspaces;
    let copies =
        [1, 2, 3, 4].map(|fence| workspaces.copy_to(code, &workspaces.workspace_of(Fence(fence))));
    let started_at = Instant::now();
    for copy in copies {
        workspaces.recycle(copy.unwrap());
    }

    workspaces.remove_surplus(started_at);
    assert_eq!(workspaces.list().len(), 4);
    while let Some(due) = workspaces.spare_copies.next_expiry() {
        workspaces.remove_surplus(due);
    }

    assert_eq!(workspaces.list().len(), 2);
    workspaces.purge(&[], true).unwrap();
    assert_eq!(workspaces.list().len(), 0);
}
