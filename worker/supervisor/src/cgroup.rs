//! The cgroup of one task, with which the kernel enforces its limits.
//!
//! The daemon prepares the parents and gives them to the task user. Each task gets a child of its
//! own, which is removed with it.

use std::ffi::OsStr;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::fd::OwnedFd;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use rustix::process::Pid;

use crate::packed::PackedView;
use crate::procfs;
use crate::protocol::{CgroupVersion, ExitCause, Limits};
use crate::sys::CgroupEntry;

/// Where the cgroups of tasks are created.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CgroupParents {
    pub version: CgroupVersion,
    /// Its children have the `pids` controller. They are much cheaper than those of `memory`, so
    /// tasks without a memory limit get only these.
    pub pids: PathBuf,
    /// Its children have the `memory` controller, and in version 2 also `pids`.
    pub memory: PathBuf,
}

impl CgroupParents {
    /// `directories` has the parent for `pids`, and then the one for `memory`.
    pub(crate) fn new(version: CgroupVersion, directories: PackedView<'_>) -> Option<Self> {
        let mut paths = directories
            .iter()
            .map(|path| OsStr::from_bytes(path.to_bytes()).into());
        Some(CgroupParents {
            version,
            pids: paths.next()?,
            memory: paths.next()?,
        })
    }

    /// Removes the empty cgroups of supervisors that were killed.
    pub fn remove_abandoned(&self) {
        for child in children(&self.pids).chain(children(&self.memory)) {
            let name = child.file_name().and_then(OsStr::to_str);
            let supervisor = name.and_then(|name| name.split_once('-')?.0.parse().ok());
            if supervisor.is_some_and(|pid| procfs::stat(pid).is_none_or(|stat| stat.is_zombie())) {
                remove(&child);
            }
        }
    }
}

pub struct Cgroup {
    version: CgroupVersion,
    /// The directory with the `pids` controller. In version 2 it is the only one.
    pids: PathBuf,
    /// The directory with the memory limit, if there is one.
    memory: Option<PathBuf>,
}

impl Cgroup {
    pub(crate) fn create(parents: &CgroupParents, fence: u64, limits: Limits) -> io::Result<Self> {
        // `remove_abandoned` parses the pid from this name to see whether the owner is alive.
        let name = format!("{}-{fence}", std::process::id());
        let memory = limits.memory.map(|_| parents.memory.join(&name));
        let pids = match (&memory, parents.version) {
            (Some(memory), CgroupVersion::V2) => memory.clone(),
            _ => parents.pids.join(&name),
        };
        // Built before the directories exist, so that `Drop` removes them if a step below fails.
        let cgroup = Cgroup {
            version: parents.version,
            pids,
            memory,
        };
        for directory in cgroup.directories() {
            fs::create_dir(directory)?;
        }
        if let Some(processes) = limits.processes {
            write(&cgroup.pids.join("pids.max"), processes)?;
        }

        if let Some((directory, bytes)) = cgroup.memory.as_ref().zip(limits.memory) {
            // Also turn off swap, with which a task would thrash at its limit. Those writes may
            // fail: their files are missing if the kernel does not account for swap.
            match cgroup.version {
                CgroupVersion::V1 => {
                    write(&directory.join("memory.limit_in_bytes"), bytes)?;
                    let _ = write(&directory.join("memory.memsw.limit_in_bytes"), bytes)
                        .or_else(|_| write(&directory.join("memory.swappiness"), 0));
                }
                CgroupVersion::V2 => {
                    write(&directory.join("memory.max"), bytes)?;
                    let _ = write(&directory.join("memory.swap.max"), 0);
                }
            }
        }
        Ok(cgroup)
    }

    fn directories(&self) -> impl Iterator<Item = &PathBuf> {
        [&self.pids]
            .into_iter()
            .chain(self.memory.iter().filter(|memory| **memory != self.pids))
    }

    /// What a new process needs to be in this cgroup before it runs its program.
    pub(crate) fn entry(&self) -> io::Result<CgroupEntry> {
        let (directory, members) = match self.version {
            // `tasks` moves a single thread, which avoids the global lock of `cgroup.procs`.
            // That is enough, because a new process has only one thread.
            CgroupVersion::V1 => (None, "tasks"),
            CgroupVersion::V2 => (Some(File::open(&self.pids)?.into()), "cgroup.procs"),
        };
        let mut member_files = Vec::new();
        for path in self.directories() {
            let file = File::options().write(true).open(path.join(members))?;
            member_files.push(OwnedFd::from(file));
        }
        Ok(CgroupEntry {
            directory,
            member_files,
        })
    }

    /// Moves a process here that already exists.
    pub(crate) fn add(&self, pid: Pid) -> io::Result<()> {
        let pid = pid.as_raw_nonzero();
        for directory in self.directories() {
            write(&directory.join("cgroup.procs"), pid)?;
        }
        Ok(())
    }

    pub(crate) fn members(&self) -> Vec<u32> {
        let text = fs::read_to_string(self.pids.join("cgroup.procs")).unwrap_or_default();
        text.lines().filter_map(|line| line.parse().ok()).collect()
    }

    /// The limit that the task has run into. The kernel then kills only one process, or refuses
    /// one fork, and the rest of the task may hang or carry on.
    pub(crate) fn breach(&self) -> Option<ExitCause> {
        let events = match self.version {
            CgroupVersion::V1 => "memory.oom_control",
            CgroupVersion::V2 => "memory.events",
        };
        if let Some(memory) = &self.memory
            && counter(&memory.join(events), "oom_kill") > 0
        {
            // The counter includes kills for the limit of an ancestor, or of the whole machine.
            return Some(if self.has_reached_memory_limit(memory) {
                ExitCause::MemoryLimit
            } else {
                ExitCause::WorkerOutOfMemory
            });
        }
        (counter(&self.pids.join("pids.events"), "max") > 0).then_some(ExitCause::ProcessLimit)
    }

    fn has_reached_memory_limit(&self, directory: &Path) -> bool {
        let read = |file| {
            let text = fs::read_to_string(directory.join(file)).unwrap_or_default();
            text.trim().parse::<u64>().unwrap_or(0)
        };
        match self.version {
            // A charge of several pages fails slightly below the limit.
            CgroupVersion::V1 => {
                let limit = read("memory.limit_in_bytes");
                read("memory.max_usage_in_bytes") >= limit - limit / 64
            }
            CgroupVersion::V2 => counter(&directory.join("memory.events"), "oom") > 0,
        }
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        for directory in self.directories() {
            remove(directory);
        }
    }
}

/// Writes a file of a cgroup, which must exist.
pub fn write(file: &Path, value: impl ToString) -> io::Result<()> {
    File::options()
        .write(true)
        .open(file)?
        .write_all(value.to_string().as_bytes())
}

/// A counter in a file with lines of `NAME NUMBER`; 0 if it is missing.
pub fn counter(file: &Path, name: &str) -> u64 {
    let text = fs::read_to_string(file).unwrap_or_default();
    let count = text
        .lines()
        .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    count
        .and_then(|count| count.trim().parse().ok())
        .unwrap_or(0)
}

pub fn children(cgroup: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    let entries = fs::read_dir(cgroup).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .map(|entry| entry.path())
}

/// A cgroup and all below it, with parents before their children.
pub fn tree(root: &Path) -> Vec<PathBuf> {
    let mut tree = vec![root.to_owned()];
    let mut next = 0;
    while let Some(parent) = tree.get(next) {
        tree.extend(children(parent));
        next += 1;
    }
    tree
}

/// Removes a cgroup and the cgroups below it, except any that still has a process.
fn remove(cgroup: &Path) {
    if fs::remove_dir(cgroup).is_ok() {
        return;
    }
    // The task may have created nested cgroups. They have to be removed with `rmdir`, children
    // first: `remove_dir_all` would fail on the control files.
    for cgroup in tree(cgroup).iter().rev() {
        let _ = fs::remove_dir(cgroup);
    }
}
