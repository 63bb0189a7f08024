//! Tests of the copies of projects that wait for a trial.

use super::super::jobs::perform;
use super::*;

#[test]
fn a_project_is_copied_ahead_for_the_next_trial() {
    let memory = Memory::default();
    let code = project(&memory);
    let mut world = World::apart(&memory);
    let start = Start { code: Some(code), ..testing::start(1, "true") };
    let _first = world.prepared(start).unwrap().unwrap();
    let spare = loop {
        match world.stages.site.spares.take(code) {
            Some(spare) => break spare,
            None => std::thread::yield_now(),
        }
    };
    assert_eq!(fs::read(spare.path.join("a/b.csv")).unwrap(), TEXT);
}

/// Ends a trial that has added a file, and returns how many copies then wait for a trial.
fn spares_after(ending: Ending, tenant: Option<RunAs>) -> usize {
    let (memory, directory) = (Memory::default(), TempDir::new().unwrap());
    let start = Start { code: Some(project(&memory)), ..testing::start(1, "true") };
    // No thread is started, so no copy is made ahead.
    let mut stages = Stages::apart(directory.path(), Box::new(memory), tenant, || ()).unwrap();
    let ((orders, _), site) = (stages.idle.take().unwrap(), &stages.site);
    let mut workspace = stages.workspace(site.prepare(&start).unwrap().unwrap(), None);
    workspace.is_free = true;
    let (path, task) = (workspace.path().to_owned(), start.task.clone());
    fs::write(path.join("a/secret"), "").unwrap();
    let (directory, output) = (path.clone(), directory.path().join("output"));
    let ended = Ended { task, directory, output, workspace: Some(workspace), masks: None };
    let (outcome, is_wanted) = (outcome(start.fence, ending), Arc::default());
    drop(perform(site, Job::Publish { outcome, ended, is_wanted, lock: None }));
    perform(site, orders.recv().unwrap());
    assert!(!path.exists());
    for spare in site.workspaces() {
        assert_eq!(fs::read(spare.join("a/b.csv")).unwrap(), TEXT);
        assert!(!spare.join("a/secret").exists());
    }
    site.workspaces().len()
}

#[test]
fn only_the_copy_of_a_trial_that_has_succeeded_serves_the_next_one() {
    assert_eq!(spares_after(Ending::Succeeded, None), 1);
    assert_eq!(spares_after(Ending::Failed(ExitReason::TimeLimit), None), 0);
}

#[test]
fn a_copy_that_belongs_to_another_user_serves_no_other_trial() {
    // Only root has tenants. With root as the tenant, the owners of the files stay the same.
    if rustix::process::geteuid().is_root() {
        assert_eq!(spares_after(Ending::Succeeded, RunAs::find("0").ok()), 0);
    }
}

#[test]
fn two_copies_stay_when_no_trial_comes() {
    let memory = Memory::default();
    let code = project(&memory);
    let world = World::apart(&memory);
    let site = &world.stages.site;
    let copies = [1, 2, 3, 4].map(|fence| site.copy_to(code, &site.workspace_of(Fence(fence))));
    let before = Instant::now();
    copies.into_iter().for_each(|copy| site.take_back(copy.unwrap()));
    site.remove_surplus(before);
    assert_eq!(site.workspaces().len(), 4);
    while let Some(due) = site.spares.due() {
        site.remove_surplus(due);
    }
    assert_eq!(site.workspaces().len(), 2);
    site.forget(&[], true).unwrap();
    assert_eq!(site.workspaces().len(), 0);
}
