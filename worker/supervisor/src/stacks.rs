//! Shows where a running task is: the tree of its processes, and the stacks of those that run the
//! Python SDK.
//!
//! Such a process has a thread that waits for [`ASK_SIGNAL`], and then writes the stacks to an open
//! file whose name says which thread that is (`sdk/python/src/dagmar/runtime/stacks.py`). Only that
//! thread is ever signalled, so no system call of the step is interrupted.
//!
//! The thread cannot answer while a native call holds Python's global lock. It then gets
//! [`FORCE_SIGNAL`], for which `faulthandler` writes the stacks without that lock. That can crash a
//! process in which Python code is running, so the lock must be seen to stay with one thread.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;
use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, OwnedFd};
use std::os::unix::fs::{FileExt, OpenOptionsExt};
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, channel};
use std::time::{Duration, Instant};

use rustix::fs::FallocateFlags;

use crate::event_loop::Supervisor;
use crate::limit_enforcement::unreclaimable_memory;
use crate::limits::{
    COMMAND_LINE_CHARS_MAX, LISTED_PROCESSES_MAX, STACKS_ANSWER_TIMEOUT_US, STACKS_BYTES_MAX,
};
use crate::masks::Masks;
use crate::procfs::{self, ProcessStat, ThreadTimes};
use crate::protocol::{Event, Stream};
use crate::sys;
use crate::task_processes::{Orphan, TaskProcesses};

/// The line in the log of a task that has timed out. Its stacks follow, indented.
pub const TIMEOUT_HEADING: &str = "dagmar: the step has timed out here:";
/// Identifies the frames of the SDK, which tell a user nothing.
pub const SDK_FRAME: &str = "/dagmar/runtime/";

/// Real-time signals near the end of the range, where only Java and Valgrind use some (62 and 64).
const ASK_SIGNAL: i32 = 58;
const FORCE_SIGNAL: i32 = 59;
/// The id of the thread follows, as its own process sees it.
const FILE_PREFIX: &str = "dagmar-stacks-";
/// The last byte of an answer to [`ASK_SIGNAL`].
const END_OF_ANSWER: u8 = 0;

const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// The time that `faulthandler` gets. Nothing marks the end of its text.
const FORCED_ANSWER_WAIT: Duration = Duration::from_millis(100);
/// A thread works if it takes this many times the CPU time of one that waits for the global lock.
const WORKING_FACTOR: u64 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Purpose {
    /// The daemon has asked.
    Request,
    /// The stacks go to the task's log, and then it is stopped.
    Timeout,
}

struct Job {
    fence: u64,
    purpose: Purpose,
    processes: TaskProcesses,
    masks: Option<Masks>,
}

/// Jobs that are done together, so that they wait for silent processes only once.
struct Batch {
    jobs: Vec<Job>,
    orphans: Vec<u32>,
    supervisor_mark: Vec<u8>,
}

/// Reads stacks on a thread, one batch at a time.
pub struct StackReader {
    batches: Sender<Batch>,
    texts: Receiver<Vec<(Job, String)>>,
    is_busy: bool,
    /// By fence. Equal requests are merged, which bounds their number.
    queued: BTreeSet<(u64, Purpose)>,
}

impl StackReader {
    pub fn start(waker: Arc<OwnedFd>) -> io::Result<Self> {
        let (batches, requested) = channel::<Batch>();
        let (found, texts) = channel();
        let serve = move || {
            for batch in requested {
                // Without a reader, the supervisor is exiting.
                let _ = found.send(batch.run());
                let _ = rustix::io::write(&*waker, &1_u64.to_ne_bytes());
            }
        };
        std::thread::Builder::new()
            .name("stacks".into())
            .stack_size(128 << 10)
            .spawn(serve)?;
        Ok(StackReader {
            batches,
            texts,
            is_busy: false,
            queued: BTreeSet::new(),
        })
    }

    pub fn request(&mut self, fence: u64, purpose: Purpose) {
        self.queued.insert((fence, purpose));
    }
}

impl Supervisor {
    /// Delivers the stacks that have been read, and starts to read the next ones.
    pub(crate) fn serve_stacks(&mut self, now: u64) {
        if let Ok(texts) = self.stack_reader.texts.try_recv() {
            self.stack_reader.is_busy = false;
            for (Job { fence, purpose, .. }, text) in texts {
                match purpose {
                    Purpose::Request => self.outgoing.push(&Event::Stacks { fence, text: &text }),
                    Purpose::Timeout => self.log_timeout(fence, &text, now),
                }
            }
        }
        if self.stack_reader.is_busy || self.stack_reader.queued.is_empty() {
            return;
        }

        let queued = std::mem::take(&mut self.stack_reader.queued);
        let jobs = queued
            .into_iter()
            .filter_map(|(fence, purpose)| self.stack_job(fence, purpose));
        let batch = Batch {
            jobs: jobs.collect(),
            orphans: self.orphan_roots(),
            supervisor_mark: self.environments.mark().to_vec(),
        };
        self.stack_reader.is_busy = self.stack_reader.batches.send(batch).is_ok();
    }

    /// None unless the task is running.
    fn stack_job(&mut self, fence: u64, purpose: Purpose) -> Option<Job> {
        let task_index = self.tasks.index_of(fence)?;
        let process_index = self.process_index(task_index).unwrap_or(task_index);
        let task = self.tasks.get(task_index)?;
        let output = match &task.item {
            Some(item) => &item.output,
            None => &task.process.as_ref()?.output,
        };
        Some(Job {
            fence,
            purpose,
            processes: TaskProcesses::of(self.tasks.get(process_index)?)?,
            masks: output.masks().cloned(),
        })
    }

    fn log_timeout(&mut self, fence: u64, stacks: &str, now: u64) {
        let Some(task_index) = self.tasks.index_of(fence) else {
            return;
        };
        // The task may be in the middle of a line, as with a progress bar.
        let text = format!("\n{TIMEOUT_HEADING}\n{}", indented(stacks, 1));
        self.push_item_output(task_index, Stream::Stderr, text.as_bytes(), now);

        let Some(task) = self.tasks.get_mut(task_index) else {
            return;
        };
        if let Some(process) = &mut task.process {
            let send = |event: &Event<'_>| self.outgoing.push(event);
            process.output.push(Stream::Stderr, text.as_bytes(), send);
            process.terminate_timed_out(now);
            self.tasks.update_timer(task_index);
        }
    }
}

/// A process in the tree of a task.
struct Member {
    depth: usize,
    stat: ProcessStat,
}

impl Batch {
    fn run(mut self) -> Vec<(Job, String)> {
        let orphans = Orphan::inspect_all(&self.orphans, &self.supervisor_mark);
        let mut trees = Vec::new();
        let mut dumps = BTreeMap::new();
        for job in &mut self.jobs {
            let roots = match job.processes.find_container() {
                Some(first) => vec![first],
                None => job.processes.roots(&orphans),
            };
            let tree = list_tree(roots);
            for Member { stat, .. } in &tree {
                // Several items can share a process.
                dumps.entry(stat.pid).or_insert_with(|| Dump::ask(stat));
            }
            trees.push(tree);
        }

        await_answers(&dumps.values().flatten().collect::<Vec<_>>());
        let stacks: BTreeMap<u32, String> = dumps
            .into_iter()
            .filter_map(|(pid, dump)| Some((pid, dump?.take_text())))
            .collect();

        let mut texts = Vec::new();
        for (job, tree) in self.jobs.into_iter().zip(trees) {
            let text = describe(&tree, &stacks, job.masks.as_ref());
            texts.push((job, text));
        }
        texts
    }
}

/// The processes with their descendants, each followed by its children.
fn list_tree(roots: Vec<u32>) -> Vec<Member> {
    let mut tree = Vec::new();
    let mut unvisited: Vec<_> = roots.into_iter().rev().map(|pid| (0, pid)).collect();
    while tree.len() < LISTED_PROCESSES_MAX
        && let Some((depth, pid)) = unvisited.pop()
    {
        if let Some(stat) = procfs::stat(pid) {
            tree.push(Member { depth, stat });
            let children = procfs::children(pid).into_iter().rev();
            unvisited.extend(children.map(|child| (depth + 1, child)));
        }
    }
    tree
}

fn await_answers(dumps: &[&Dump]) {
    let wait_half = || {
        let deadline = Instant::now() + Duration::from_micros(STACKS_ANSWER_TIMEOUT_US / 2);
        while Instant::now() < deadline && !dumps.iter().all(|dump| dump.is_complete()) {
            std::thread::sleep(POLL_INTERVAL);
        }
    };
    wait_half();
    let silent = dumps.iter().filter(|dump| !dump.has_begun());
    let silent = Vec::from_iter(silent.map(|dump| (dump, procfs::thread_times(dump.pid))));
    wait_half();

    let mut has_forced = false;
    for (dump, earlier) in silent {
        let is_safe = is_lock_stuck(dump.thread, &earlier, &procfs::thread_times(dump.pid));
        if is_safe && !dump.has_begun() && procfs::catches(dump.pid, FORCE_SIGNAL) {
            sys::signal_thread(dump.pid, dump.thread, FORCE_SIGNAL);
            has_forced = true;
        }
    }
    if has_forced {
        std::thread::sleep(FORCED_ANSWER_WAIT);
    }
}

/// Whether at most one thread has worked between two readings of the CPU times, so that the global
/// lock has not changed hands. A thread that waits for the lock wakes regularly, and `waiter` shows
/// how much CPU time that takes.
fn is_lock_stuck(waiter: u32, earlier: &ThreadTimes, later: &ThreadTimes) -> bool {
    let used = |thread: &u32| Some(later.get(thread)?.saturating_sub(*earlier.get(thread)?));
    let Some(waiting @ 1..) = used(&waiter) else {
        return false;
    };
    let workers = later
        .keys()
        .filter(|thread| used(thread) > Some(WORKING_FACTOR * waiting));
    earlier.keys().eq(later.keys()) && workers.count() <= 1
}

/// The answer of one Python process, which it appends to its file.
struct Dump {
    pid: u32,
    thread: u32,
    file: File,
    /// The length of the file before the request.
    start: u64,
}

impl Dump {
    /// None if the process is suspended, or has no thread that waits for the request.
    fn ask(process: &ProcessStat) -> Option<Dump> {
        if process.state == b'T' {
            return None;
        }
        let pid = process.pid;
        let mut descriptors = fs::read_dir(format!("/proc/{pid}/fd")).ok()?.flatten();
        let dump = descriptors.find_map(|entry| Dump::open(pid, &entry.path()))?;
        sys::signal_thread(pid, dump.thread, ASK_SIGNAL);
        Some(dump)
    }

    /// None for any other descriptor, including the one that a fork has inherited from its parent.
    fn open(pid: u32, descriptor: &Path) -> Option<Dump> {
        let target = fs::read_link(descriptor).ok()?;
        let (_, name) = target.to_str()?.rsplit_once(FILE_PREFIX)?;
        let own_id = name.split(|next: char| !next.is_ascii_digit()).next()?;
        let thread = procfs::find_thread(pid, own_id)?;

        let mut options = File::options();
        options.read(true).write(true);
        let file = options
            .custom_flags(libc::O_NONBLOCK)
            .open(descriptor)
            .ok()?;
        // The process can have pointed the descriptor to another file meanwhile.
        let opened = fs::read_link(format!("/proc/self/fd/{}", file.as_raw_fd())).ok()?;
        let metadata = file.metadata().ok()?;
        (opened == target && metadata.is_file()).then_some(Dump {
            pid,
            thread,
            file,
            start: metadata.len(),
        })
    }

    fn end(&self) -> u64 {
        self.file.metadata().map_or(0, |metadata| metadata.len())
    }

    fn has_begun(&self) -> bool {
        self.end() > self.start
    }

    fn is_complete(&self) -> bool {
        let mut last = [0];
        self.has_begun()
            && self.file.read_exact_at(&mut last, self.end() - 1).is_ok()
            && last == [END_OF_ANSWER]
    }

    /// Reads the answer, and frees its memory.
    fn take_text(self) -> String {
        let is_complete = self.is_complete();
        let end = self.end();
        let mut bytes = vec![0; STACKS_BYTES_MAX.min(end.saturating_sub(self.start) as usize)];
        let length = self.file.read_at(&mut bytes, self.start).unwrap_or(0);
        let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
        // This fails if the file is empty.
        let _ = rustix::fs::fallocate(&self.file, flags, 0, end);

        let answer = String::from_utf8_lossy(&bytes[..length]).replace('\0', "");
        let mut stacks = Vec::from_iter(answer.trim().split("\n\n"));
        // `faulthandler` lists the main thread last, and the one that was signalled as current.
        if !is_complete {
            stacks.retain(|stack| !stack.starts_with("Current thread"));
            stacks.reverse();
        }
        let lines = stacks.into_iter().flat_map(str::lines);
        let own_lines = Vec::from_iter(lines.filter(|line| !line.contains(SDK_FRAME)));
        if own_lines.is_empty() {
            return "Python was too busy to answer; try again".to_owned();
        }
        own_lines.join("\n")
    }
}

fn describe(tree: &[Member], stacks: &BTreeMap<u32, String>, masks: Option<&Masks>) -> String {
    // Secrets are masked before a text is cut or indented, which would hide them from the masks.
    let masked = |text: &str| masks.map_or_else(|| text.to_owned(), |masks| masks.mask_str(text));
    let mut text = String::new();
    for (count, Member { depth, stat }) in (1..).zip(tree) {
        let command = masked(&procfs::command_line(stat.pid)).replace(char::is_control, " ");
        let command: String = command.chars().take(COMMAND_LINE_CHARS_MAX).collect();
        let heading = format!(
            "Process {} ({}, {:.1}s of CPU, {:.1} MB): {}",
            stat.pid,
            describe_state(stat.state),
            stat.own_cpu_us as f64 / 1e6,
            unreclaimable_memory(stat.pid) as f64 / 1e6,
            command.trim_end(),
        );
        text += &indented(&heading, *depth);
        if let Some(stack) = stacks.get(&stat.pid) {
            text += &indented(&masked(stack), depth + 1);
        }
        if text.len() >= STACKS_BYTES_MAX || count == LISTED_PROCESSES_MAX {
            text.truncate(text.floor_char_boundary(STACKS_BYTES_MAX));
            text += "… further processes and threads are left out\n";
            break;
        }
    }
    text
}

fn describe_state(state: u8) -> &'static str {
    match state {
        b'R' => "running",
        b'D' => "waiting for I/O",
        b'T' => "suspended",
        b'Z' | b'X' => "exited",
        _ => "sleeping",
    }
}

/// Also drops empty lines.
fn indented(text: &str, levels: usize) -> String {
    let mut result = String::new();
    for line in text.lines().filter(|line| !line.is_empty()) {
        // Writing to a string cannot fail.
        let _ = writeln!(result, "{}{line}", "  ".repeat(levels));
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_is_forced_only_if_no_second_thread_has_worked() {
        let is_stuck = |used: &[u64]| {
            let earlier = (0..3).map(|thread| (thread, 100)).collect();
            let later = (0..).zip(used.iter().map(|time| 100 + time)).collect();
            is_lock_stuck(0, &earlier, &later)
        };
        assert!(is_stuck(&[2, 500, 3]));
        assert!(is_stuck(&[2, 0, 0]));
        assert!(!is_stuck(&[2, 250, 250]));
        assert!(!is_stuck(&[0, 0, 0]), "the process has had no CPU");
        assert!(!is_stuck(&[2, 500]), "a thread has ended");
    }
}
