//! Which trials a resident process can serve.
//!
//! A resident process does the setup of a function, such as its imports or loading a model in a
//! constructor, only once.

use dagmar_supervisor::protocol::ResidentKind;
use dagmar_types::graph::Task;
use dagmar_types::lease::StartTrial;

use super::location::runs_directly;
use super::warm_start::may_fork;

/// None if the trial needs a process of its own.
pub fn resident_kind(start: &StartTrial) -> Option<ResidentKind> {
    let task = &*start.task;
    task.reusable_function()?;
    if !runs_directly(task) || task.guarantees.exclusive {
        None
    } else if task.concurrency().is_some() {
        Some(ResidentKind::Concurrent)
    } else if task.resident_function().is_some() {
        Some(ResidentKind::Stateful)
    } else if may_fork(start) && start.added_work.is_none() {
        Some(ResidentKind::ShortCalls)
    } else {
        None
    }
}

/// The thousandths of a CPU that fall to one trial, if its process runs as many as it can.
pub fn cpu_share(task: &Task) -> u32 {
    task.resources.cpu_millis / task.concurrency().unwrap_or(1).max(1)
}
