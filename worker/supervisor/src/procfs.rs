//! Information about processes from /proc: parent, process group, start time, marks.
//!
//! A process is marked with environment variables that name its supervisor and its trial. Children
//! inherit them, so they identify even a process that has left its task's process group.

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use rustix::process::{Pid, Signal, WaitOptions};

use crate::environment::{FENCE_VARIABLE, MARK_VARIABLE, RESIDENT_VARIABLE};
use crate::limits::BEST_EFFORT_OOM_SCORE;
use crate::packed::PackedView;

/// The unit of times in /proc, which is the same on all architectures.
const TICK_US: u64 = 10_000;

/// One process as /proc/PID/stat shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProcessStat {
    pub pid: u32,
    pub parent: u32,
    pub group: u32,
    pub session: u32,
    /// Ticks since boot. Pid and start time identify a process uniquely.
    pub start_ticks: u64,
    /// A letter, as in `ps`.
    pub(crate) state: u8,
    pub(crate) threads: u32,
    /// Its CPU time, with that of the children that it has waited for.
    pub(crate) cpu_us: u64,
    /// The same without its children.
    pub(crate) own_cpu_us: u64,
}

impl ProcessStat {
    pub fn is_zombie(&self) -> bool {
        matches!(self.state, b'Z' | b'X')
    }
}

/// Makes the OOM killer prefer a process and its future children to all that are not marked.
pub fn mark_best_effort(pid: u32) {
    // This fails if the process is gone, or not dumpable.
    let _ = fs::write(
        format!("/proc/{pid}/oom_score_adj"),
        BEST_EFFORT_OOM_SCORE.to_string(),
    );
}

/// Gives a process that has inherited that mark the score of this one.
pub fn unmark_best_effort(pid: u32) {
    if let Ok(score) = fs::read("/proc/self/oom_score_adj") {
        let _ = fs::write(format!("/proc/{pid}/oom_score_adj"), score);
    }
}

/// Reads one process; None if it does not exist.
pub fn stat(pid: u32) -> Option<ProcessStat> {
    let text = fs::read(format!("/proc/{pid}/stat")).ok()?;
    // The process name may contain brackets and blanks; the last bracket ends it.
    let rest = text.rsplit(|byte| *byte == b')').next()?;
    let rest = std::str::from_utf8(rest).ok()?;
    let mut fields = rest.split_ascii_whitespace();
    let state = fields.next()?.bytes().next()?;
    let parent = fields.next()?.parse().ok()?;
    let group = fields.next()?.parse().ok()?;
    let session = fields.next()?.parse().ok()?;
    // Fields 14 to 17 in proc(5): utime, stime, cutime and cstime.
    let mut times = fields.by_ref().skip(7);
    let mut next_us = || Some(times.next()?.parse::<u64>().unwrap_or(0) * TICK_US);
    let own_cpu_us = next_us()? + next_us()?;
    let cpu_us = own_cpu_us + next_us()? + next_us()?;
    // Fields 20 and 22: num_threads and starttime.
    let threads = fields.nth(2)?.parse().ok()?;
    let start_ticks = fields.nth(1)?.parse().ok()?;
    Some(ProcessStat {
        pid,
        parent,
        group,
        session,
        start_ticks,
        state,
        threads,
        cpu_us,
        own_cpu_us,
    })
}

/// Whether a blocked signal is pending for a process.
pub fn is_pending(pid: u32, signal: Signal) -> bool {
    has_signal(pid, "ShdPnd:", signal.as_raw())
}

/// Whether a process has a handler for a signal.
pub fn catches(pid: u32, signal: i32) -> bool {
    has_signal(pid, "SigCgt:", signal)
}

fn has_signal(pid: u32, label: &str, signal: i32) -> bool {
    let status = read(pid, "status");
    let set = field(&status, label).and_then(|digits| u128::from_str_radix(digits, 16).ok());
    set.is_some_and(|bits| bits >> (signal - 1) & 1 == 1)
}

/// The thread that its process knows by `own_id`. In a container, that differs from its id here.
pub fn find_thread(pid: u32, own_id: &str) -> Option<u32> {
    threads(pid).find(|thread| {
        let status = read(pid, &format!("task/{thread}/status"));
        // This has an id for each namespace, the innermost last. Sandboxes may leave it out.
        match field(&status, "NSpid:") {
            Some(ids) => ids.split_whitespace().next_back() == Some(own_id),
            None => thread.to_string() == own_id,
        }
    })
}

/// CPU time in nanoseconds, by thread.
pub type ThreadTimes = BTreeMap<u32, u64>;

pub fn thread_times(pid: u32) -> ThreadTimes {
    let with_time = |thread| {
        let statistics = read(pid, &format!("task/{thread}/schedstat"));
        Some((thread, statistics.split(' ').next()?.parse().ok()?))
    };
    threads(pid).filter_map(with_time).collect()
}

fn threads(pid: u32) -> impl Iterator<Item = u32> {
    numbered_entries(&format!("/proc/{pid}/task"))
}

/// The words of a process's command line, separated by spaces.
pub fn command_line(pid: u32) -> String {
    read(pid, "cmdline").replace('\0', " ")
}

/// Empty if the process is gone. Its name, which is in some files, need not be UTF-8.
pub fn read(pid: u32, file: &str) -> String {
    let bytes = fs::read(format!("/proc/{pid}/{file}")).unwrap_or_default();
    String::from_utf8_lossy(&bytes).into_owned()
}

/// The value in a line such as `VmHWM:  812 kB`.
pub fn field<'a>(text: &'a str, label: &str) -> Option<&'a str> {
    let value = text.lines().find_map(|line| line.strip_prefix(label))?;
    Some(value.trim())
}

/// Lists every visible process.
pub fn all_pids() -> impl Iterator<Item = u32> {
    numbered_entries("/proc")
}

fn numbered_entries(directory: &str) -> impl Iterator<Item = u32> + use<> {
    let entries = fs::read_dir(directory).into_iter().flatten().flatten();
    entries.filter_map(|entry| entry.file_name().to_str()?.parse().ok())
}

/// Mark and fence that a process inherited from its supervisor; None where they are missing or
/// unreadable.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Marks {
    pub supervisor: Option<Vec<u8>>,
    /// For a resident process and its descendants: the fence of its first trial.
    pub fence: Option<u64>,
}

pub fn marks_of(pid: u32) -> Marks {
    let Ok(bytes) = fs::read(format!("/proc/{pid}/environ")) else {
        return Marks::default();
    };
    // A process can overwrite its environment block, so the last entry may lack its NUL.
    let end = bytes
        .iter()
        .rposition(|byte| *byte == 0)
        .map_or(0, |last| last + 1);
    let Some(view) = PackedView::from_bytes(&bytes[..end]) else {
        return Marks::default();
    };

    let fence = view
        .value_of(RESIDENT_VARIABLE)
        .or_else(|| view.value_of(FENCE_VARIABLE))
        .and_then(|text| std::str::from_utf8(text).ok());
    Marks {
        supervisor: view.value_of(MARK_VARIABLE).map(<[u8]>::to_vec),
        fence: fence.and_then(|text| text.parse().ok()),
    }
}

/// Orphans of tasks, which the kernel reparents to the supervisor because it is a subreaper.
///
/// The main thread becomes their parent and starts no process itself, so its list of children holds
/// orphans only. One system call reads it, and usually it is empty.
pub struct Orphans {
    main_pid: u32,
    children_file: Option<File>,
}

impl Orphans {
    pub fn current() -> Self {
        Orphans::new(std::process::id())
    }

    pub fn new(main_pid: u32) -> Self {
        // Without CONFIG_PROC_CHILDREN the file does not exist, and all of /proc is searched.
        let children_file = File::open(format!("/proc/{main_pid}/task/{main_pid}/children")).ok();
        Orphans {
            main_pid,
            children_file,
        }
    }

    /// Whether there are certainly no orphans; those that have ended and are not reaped count too.
    pub fn is_empty(&self) -> bool {
        let list = self.children_file.as_ref();
        list.is_some_and(|list| matches!(list.read_at(&mut [0; 64], 0), Ok(0)))
    }

    /// Reaps orphans that have ended and returns the others.
    ///
    /// Children for which `is_started_here` is true are not orphans, and are left alone. Such a
    /// child turns up if its fork server has died, or if /proc has to be searched, which finds the
    /// children of all threads.
    pub fn roots(&self, is_started_here: impl Fn(u32) -> bool) -> Vec<u32> {
        let roots = match &self.children_file {
            Some(list) => read_pids(list),
            None => scan_for_children(self.main_pid),
        };
        let mut live = Vec::new();
        for pid in roots {
            if is_started_here(pid) {
                continue;
            }
            let has_ended = reap(pid);
            if !has_ended {
                live.push(pid);
            }
        }
        live
    }
}

/// The process `root` and all its descendants, `root` first.
pub fn tree(root: u32) -> Vec<u32> {
    let mut seen = HashSet::from([root]);
    let mut pids = vec![root];
    let mut next = 0;
    while let Some(pid) = pids.get(next).copied() {
        next += 1;
        for child in children(pid) {
            if seen.insert(child) {
                pids.push(child);
            }
        }
    }
    pids
}

/// All descendants of this process, found by searching /proc.
pub fn descendants() -> Vec<u32> {
    let mut by_parent: HashMap<u32, Vec<u32>> = HashMap::new();
    for info in all_pids().filter_map(stat) {
        by_parent.entry(info.parent).or_default().push(info.pid);
    }
    let mut pids = by_parent.remove(&std::process::id()).unwrap_or_default();
    let mut next = 0;
    while let Some(pid) = pids.get(next).copied() {
        next += 1;
        pids.extend(by_parent.remove(&pid).unwrap_or_default());
    }
    pids
}

/// The name of a process that removes a container after the death of its client. It ends by itself
/// once that is done, so [`kill`] spares it.
pub const REAPER_NAME: &str = "dagmar-keeper";

fn is_container_reaper(pid: u32) -> bool {
    let line = fs::read(format!("/proc/{pid}/cmdline")).unwrap_or_default();
    let executable = |pid: &str| fs::read_link(format!("/proc/{pid}/exe"));
    // Any process can take the name, so also check that it runs our executable.
    line.strip_prefix(REAPER_NAME.as_bytes())
        .is_some_and(|rest| rest.starts_with(b"\0"))
        && executable(&pid.to_string())
            .is_ok_and(|theirs| executable("self").is_ok_and(|ours| theirs == ours))
}

/// Sends KILL, except to the reaper of a container.
pub fn kill(pid: u32) {
    if is_container_reaper(pid) {
        return;
    }
    // An error means that the process is gone already.
    if let Some(pid) = to_pid(pid) {
        let _ = rustix::process::kill_process(pid, Signal::KILL);
    }
}

pub fn raw_pid(pid: Pid) -> u32 {
    pid.as_raw_nonzero().get().unsigned_abs()
}

pub fn to_pid(pid: u32) -> Option<Pid> {
    i32::try_from(pid).ok().and_then(Pid::from_raw)
}

/// Reaps a child that has ended; false if there was none.
fn reap(pid: u32) -> bool {
    let ended = rustix::process::waitpid(to_pid(pid), WaitOptions::NOHANG);
    matches!(ended, Ok(Some(_)))
}

pub(crate) fn children(pid: u32) -> Vec<u32> {
    let Ok(threads) = fs::read_dir(format!("/proc/{pid}/task")) else {
        return Vec::new();
    };
    let mut pids = Vec::new();
    for thread in threads.flatten() {
        match File::open(thread.path().join("children")) {
            Ok(list) => pids.extend(read_pids(&list)),
            Err(_) => return scan_for_children(pid),
        }
    }
    pids
}

fn scan_for_children(parent: u32) -> Vec<u32> {
    let info = all_pids().filter_map(stat);
    info.filter(|info| info.parent == parent)
        .map(|info| info.pid)
        .collect()
}

fn read_pids(list: &File) -> Vec<u32> {
    let mut text = Vec::new();
    let mut buffer = [0; 4096];
    while let Ok(length @ 1..) = list.read_at(&mut buffer, text.len() as u64) {
        text.extend_from_slice(&buffer[..length]);
        // The kernel nearly fills the buffer while it has more, so a read this short was the last.
        if length < 1024 {
            break;
        }
    }
    let words = text
        .split(|byte| *byte == b' ')
        .filter_map(|word| std::str::from_utf8(word).ok());
    words.filter_map(|word| word.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::process::{Command, Stdio};
    use std::time::Duration;

    use super::*;

    #[test]
    fn procfs_reports_the_parent_group_and_marks_of_a_child() {
        let mut child = Command::new("sleep")
            .arg("100")
            .env(MARK_VARIABLE, "here")
            .env(FENCE_VARIABLE, "42")
            .stdin(Stdio::null())
            .spawn()
            .unwrap();
        let info = stat(child.id()).unwrap();
        assert_eq!(info.parent, std::process::id());
        assert!(!info.is_zombie());
        assert_eq!(info.threads, 1);

        let start = stat(child.id()).map(|later| later.start_ticks);
        assert_eq!(start, Some(info.start_ticks), "its start does not change");
        assert!(descendants().contains(&child.id()));
        assert!(tree(std::process::id()).contains(&child.id()));

        let marks = Marks {
            supervisor: Some(b"here".to_vec()),
            fence: Some(42),
        };

        // The kernel shows the new environment a moment after the exec.
        let has_marks = (0..1_000).any(|_| {
            std::thread::sleep(Duration::from_millis(1));
            marks_of(child.id()) == marks
        });
        assert!(has_marks, "{:?}", marks_of(child.id()));

        kill(child.id());
        child.wait().unwrap();
        assert_eq!(stat(child.id()), None);
        assert_eq!(marks_of(child.id()), Marks::default());
    }
}
