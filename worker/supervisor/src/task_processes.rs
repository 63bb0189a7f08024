//! Finds the processes of a task that do not descend from its main process: its orphans, and those
//! in its container. The threads that read /proc use this, so that the loop need not.

use std::fs;

use crate::procfs;
use crate::task::Task;

/// What identifies the processes of a running task.
pub struct TaskProcesses {
    /// The main process, which leads the process group.
    pub(crate) leader: u32,
    /// The fence in the environment of its processes. In a resident process it is that of the
    /// first task, and so may differ from that of the current one.
    marked_fence: Option<u64>,
    pub(crate) container: Option<Container>,
}

/// The container in which the command of a task runs. The task's own process is only its client.
#[derive(Clone)]
pub struct Container {
    /// An entry of the environment that no other container has.
    pub(crate) variable: Vec<u8>,
    /// Its first process, once that was found.
    pub(crate) first_pid: Option<u32>,
}

/// An orphaned process, with what links it to a task.
pub struct Orphan {
    pid: u32,
    group: u32,
    /// None unless the process has the mark of this supervisor.
    fence: Option<u64>,
}

impl TaskProcesses {
    /// None unless the main process of the task is alive.
    pub fn of(task: &Task) -> Option<TaskProcesses> {
        let process = task.process.as_ref()?;
        process.leader_exit().is_none().then(|| TaskProcesses {
            leader: process.leader(),
            marked_fence: Some(task.marked_fence()),
            container: task.container.clone(),
        })
    }

    pub fn of_fork_server(pid: u32) -> TaskProcesses {
        TaskProcesses {
            leader: pid,
            marked_fence: None,
            container: None,
        }
    }

    /// The processes from which all others outside a container descend.
    pub fn roots(&self, orphans: &[Orphan]) -> Vec<u32> {
        let mut roots = vec![self.leader];
        for orphan in orphans {
            let has_its_fence = orphan.fence.is_some() && orphan.fence == self.marked_fence;
            if orphan.group == self.leader || has_its_fence {
                roots.push(orphan.pid);
            }
        }
        roots
    }

    /// The first process of the container. None until that has started, and if its engine runs it
    /// where this host cannot see it.
    pub fn find_container(&mut self) -> Option<u32> {
        let container = self.container.as_mut()?;
        if container.first_pid.is_none() {
            container.first_pid = search_container(&container.variable);
        }
        container.first_pid
    }
}

fn search_container(variable: &[u8]) -> Option<u32> {
    let own_mounts = fs::read_link("/proc/self/ns/mnt").ok()?;
    let is_inside = |pid: u32| {
        // The client has the variable too, but the same mounts as this process.
        let mounts = fs::read_link(format!("/proc/{pid}/ns/mnt"));
        if !mounts.is_ok_and(|mounts| mounts != own_mounts) {
            return false;
        }
        let environment = fs::read(format!("/proc/{pid}/environ")).unwrap_or_default();
        let mut entries = environment.split(|byte| *byte == 0);
        entries.any(|entry| entry == variable)
    };
    procfs::all_pids().find(|pid| {
        is_inside(*pid) && procfs::stat(*pid).is_some_and(|stat| !is_inside(stat.parent))
    })
}

impl Orphan {
    /// Leaves out those that are gone. The mark tells this supervisor's orphans from those of a
    /// nested one.
    pub fn inspect_all(pids: &[u32], supervisor_mark: &[u8]) -> Vec<Orphan> {
        let inspect = |pid: u32| {
            let marks = procfs::marks_of(pid);
            let is_ours = marks.supervisor.as_deref() == Some(supervisor_mark);
            Some(Orphan {
                pid,
                group: procfs::stat(pid)?.group,
                fence: if is_ours { marks.fence } else { None },
            })
        };
        pids.iter().copied().filter_map(inspect).collect()
    }
}
