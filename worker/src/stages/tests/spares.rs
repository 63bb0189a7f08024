//! Tests of the copies of projects that wait for a trial.

use super::super::jobs::perform;
use super::*;

#[test]
fn a_project_is_copied_ahead_for_the_next_trial() {
    let memory = Memory::default();
    let code = project(&memory);
    let mut world = World::isolated(&memory);
    let start = Start { code: Some(code), ..testing::start(1, "true") };
    let _first = world.prepared(start).unwrap().unwrap();
    let spare = loop {
        match world.stages.workspaces.spares.take(code) {
            Some(spare) => break spare,
            None => std::thread::yield_now(),
        }
    };
    assert_eq!(fs::read(spare.path.join("a/b.csv")).unwrap(), TEXT);
}

/// Ends a trial that has added a file, and returns how many copies then wait for a trial.
fn spares_after(ending: Ending, run_as: Option<RunAs>) -> usize {
    let (memory, directory) = (Memory::default(), TempDir::new().unwrap());
    let start = Start { code: Some(project(&memory)), ..testing::start(1, "true") };
    // No thread is started, so no copy is made ahead.
    let mut stages = Stages::isolated(directory.path(), Box::new(memory), run_as, || ()).unwrap();
    let ((job_queue, _), workspaces) = (stages.idle.take().unwrap(), &stages.workspaces);
    let mut workspace = stages.workspace(workspaces.prepare(&start).unwrap().unwrap(), None);
    workspace.is_free = true;
    let (path, task) = (workspace.path().to_owned(), start.task.clone());
    fs::write(path.join("a/secret"), "").unwrap();
    let (directory, output) = (path.clone(), directory.path().join("output"));
    let ended = Ended { task, directory, output, workspace: Some(workspace), masks: None };
    let (outcome, is_awaited) = (outcome(start.fence, ending), Arc::default());
    drop(perform(workspaces, Job::Publish { outcome, ended, is_awaited, lock: None }));
    perform(workspaces, job_queue.recv().unwrap());
    assert!(!path.exists());
    for spare in workspaces.list() {
        assert_eq!(fs::read(spare.join("a/b.csv")).unwrap(), TEXT);
        assert!(!spare.join("a/secret").exists());
    }
    workspaces.list().len()
}

#[test]
fn only_the_copy_of_a_successful_trial_is_reused() {
    assert_eq!(spares_after(Ending::Succeeded, None), 1);
    assert_eq!(spares_after(Ending::Failed(ExitReason::TimeLimit), None), 0);
}

#[test]
fn a_copy_owned_by_another_user_is_not_reused() {
    // With the current user as the task user, file owners stay the same, so this needs no root.
    let mut run_as = RunAs::find(&rustix::process::geteuid().as_raw().to_string()).unwrap();
    run_as.gid = rustix::process::getegid().as_raw();
    assert_eq!(spares_after(Ending::Succeeded, Some(run_as)), 0);
}

#[test]
fn two_copies_stay_when_no_trial_comes() {
    let memory = Memory::default();
    let code = project(&memory);
    let world = World::isolated(&memory);
    let workspaces = &world.stages.workspaces;
    let copies =
        [1, 2, 3, 4].map(|fence| workspaces.copy_to(code, &workspaces.workspace_of(Fence(fence))));
    let before = Instant::now();
    copies.into_iter().for_each(|copy| workspaces.take_back(copy.unwrap()));
    workspaces.remove_surplus(before);
    assert_eq!(workspaces.list().len(), 4);
    while let Some(due) = workspaces.spares.due() {
        workspaces.remove_surplus(due);
    }
    assert_eq!(workspaces.list().len(), 2);
    workspaces.forget(&[], true).unwrap();
    assert_eq!(workspaces.list().len(), 0);
}
