//! Runs many tasks at once in one process, for steps with `concurrency`.
//!
//! Several tasks can share a resident process concurrently, each as an `Item`. This file starts
//! items and collects their output, and `stopping` ends them.
//!
//! The daemon gives the items that belong in one process the same `process_set`. The first item of
//! the set waits for CPUs and starts the process, like any task. The others are held back until it
//! has loaded. Only then do they queue for their pool, so that a slow import causes no burst.
//!
//! In the task table, the process has an idle entry, and each item has an entry without a process.
//! The process occupies its CPUs while it has an item.

mod messages;
mod stopping;

use std::collections::{BTreeMap, BTreeSet};
use std::os::fd::OwnedFd;
use std::sync::Arc;

use messages::{Body, Inbox, LoopProbe, Message};
use rustix::process::Signal;

use crate::clock;
use crate::event_loop::Supervisor;
use crate::item::Item;
use crate::limits::{DRAIN_BYTES_MAX, LAZY_FLUSH_US, READ_BYTES};
use crate::masks::Masks;
use crate::output::PipeState;
use crate::protocol::{Event, ExitCause, Started, Stream};
use crate::resident_processes::ResidentJob;
use crate::spawn::{Job, Spawned};
use crate::spawners::PendingJob;
use crate::task::{Process, Task};
use crate::task_table::TaskTable;

/// The process sets whose tasks share a process, by their ids.
#[derive(Default)]
pub(crate) struct SharedSets(BTreeMap<u64, SharedSet>);

#[derive(Default)]
struct SharedSet {
    /// The items that wait for the process to load, by fence.
    held: BTreeMap<u64, PendingJob>,
    /// The fence of the item that was last queued to start the process.
    first_item: Option<u64>,
    process: Option<SharedProcess>,
}

pub(crate) struct SharedProcess {
    /// The index of its own entry in the task table.
    pub(crate) task_index: u32,
    is_loaded: bool,
    /// The fences of the running items.
    items: BTreeSet<u64>,
    inbox: Inbox,
    /// None if it could not be created, in which case the process was killed.
    probe: Option<LoopProbe>,
    /// Masks secrets in the output of the process. The masks of an item would miss a secret that is
    /// split between the logs of two items.
    masks: Option<Masks>,
}

impl SharedSets {
    pub fn hold(&mut self, process_set: u64, fence: u64, job: PendingJob) {
        self.0
            .entry(process_set)
            .or_default()
            .held
            .insert(fence, job);
    }

    pub fn remove(&mut self, process_set: u64) {
        self.0.remove(&process_set);
    }

    pub fn ids(&self) -> impl Iterator<Item = u64> {
        self.0.keys().copied()
    }

    /// Whether an idle entry of the task table is a shared process with running items.
    pub fn has_items(&self, task: &Task) -> bool {
        self.process_of(task)
            .is_some_and(|shared| !shared.items.is_empty())
    }

    /// The indices of the processes with running items.
    pub fn busy_indices(&self) -> Vec<u32> {
        let busy = self.processes().filter(|shared| !shared.items.is_empty());
        busy.map(|shared| shared.task_index).collect()
    }

    fn processes(&self) -> impl Iterator<Item = &SharedProcess> {
        self.0.values().filter_map(|set| set.process.as_ref())
    }

    fn process_of(&self, task: &Task) -> Option<&SharedProcess> {
        self.0.get(&task.process_set?)?.process.as_ref()
    }

    fn set_of(&mut self, task: &Task) -> Option<&mut SharedSet> {
        self.0.get_mut(&task.process_set?)
    }
}

impl SharedSet {
    /// Whether the process has loaded, and is not about to end.
    fn takes_items(&self, tasks: &TaskTable) -> bool {
        let Some(shared) = &self.process else {
            return false;
        };
        let Some(task) = tasks.get(shared.task_index) else {
            return false;
        };
        let cause = task.process.as_ref().map(Process::cause);
        shared.is_loaded && task.is_available() && cause == Some(ExitCause::Natural)
    }

    /// Takes a held item that can go on: any if the process is ready, or one to start it.
    fn next_held(&mut self, tasks: &TaskTable) -> Option<PendingJob> {
        if self.takes_items(tasks) {
            let (_, mut pending) = self.held.pop_first()?;
            // The process has all the resources already.
            pending.job.cpu_millis = 0;
            pending.job.awaits_released = false;
            return Some(pending);
        }

        let is_starting = self
            .first_item
            .is_some_and(|fence| tasks.index_of(fence).is_some());
        if self.process.is_some() || is_starting {
            return None;
        }
        let (fence, pending) = self.held.pop_first()?;
        self.first_item = Some(fence);
        Some(pending)
    }
}

impl Supervisor {
    /// Whether the entry is an item or a shared process.
    pub(crate) fn is_in_shared_set(&self, task_index: u32) -> bool {
        let process_set = self.tasks.get(task_index).and_then(|task| task.process_set);
        process_set.is_some_and(|id| self.shared_sets.0.contains_key(&id))
    }

    /// Removes the job of a held item; false if the task is not held.
    pub(crate) fn withdraw_held(&mut self, task_index: u32) -> bool {
        let Some(task) = self.tasks.get(task_index) else {
            return false;
        };
        self.shared_sets
            .set_of(task)
            .is_some_and(|set| set.held.remove(&task.fence).is_some())
    }

    pub(crate) fn queue_held_items(&mut self) {
        loop {
            let mut sets = self.shared_sets.0.values_mut();
            let Some(pending) = sets.find_map(|set| set.next_held(&self.tasks)) else {
                return;
            };
            self.queue_job(pending);
        }
    }

    /// Starts an item that has reached the front of the queue.
    pub(crate) fn start_item(&mut self, job: Job, resident: ResidentJob, now: u64) {
        let Some(set) = self.shared_sets.0.get(&resident.process_set) else {
            return;
        };
        if set.first_item == Some(resident.fence) {
            return self.spawners.start_process(job);
        }
        let process_index = match &set.process {
            Some(shared) if set.takes_items(&self.tasks) => shared.task_index,
            // The process has ended while the item waited for its pool.
            _ => return self.report_dequeued(job.task_index),
        };

        self.add_item(job.task_index, job.lock.clone(), now);
        if let Some(resident) = self
            .tasks
            .get_mut(process_index)
            .and_then(Task::resident_mut)
        {
            resident.enqueue(&job);
        }
        self.send_to_resident(process_index);
    }

    /// Takes over a process that was started for its first item. The process keeps the index, which
    /// is in its epoll tokens, and the item moves to a new one.
    pub(crate) fn track_shared_process(&mut self, task_index: u32, mut spawned: Spawned, now: u64) {
        let Some(task) = self.tasks.make_idle(task_index) else {
            return;
        };
        let mut first_item = task.split_off();
        let masks = task.masks.take();
        let lock = spawned.lock.take();

        let process = task.start(spawned);
        let resident = process.resident.as_ref();
        let probe = resident.and_then(|resident| LoopProbe::send_to(resident.socket()).ok());
        if probe.is_none() {
            // The host is out of files or memory, and the process would wait for the probe forever.
            process.kill();
        }
        if let Some(set) = self.shared_sets.set_of(task) {
            set.process = Some(SharedProcess {
                task_index,
                is_loaded: false,
                items: BTreeSet::new(),
                inbox: Inbox::default(),
                probe,
                masks,
            });
        }
        self.watch_pipes(task_index);

        let stop_request = first_item.stop_request.take();
        let item_index = self.tasks.insert(first_item);
        self.add_item(item_index, lock, now);
        if let Some(stop_request) = stop_request {
            self.request_item_stop(item_index, stop_request, now);
        }
    }

    /// Records and reports that an item runs in the process of its set.
    fn add_item(&mut self, task_index: u32, lock: Option<Arc<OwnedFd>>, now: u64) {
        let Some(&Task {
            fence, cpu_millis, ..
        }) = self.tasks.get(task_index)
        else {
            return;
        };
        let Some(shared) = self.shared_process(task_index) else {
            return;
        };
        shared.items.insert(fence);
        let is_loading = !shared.is_loaded;
        let process_index = shared.task_index;

        // A process without items has released its CPUs. It need not wait to get them back, because
        // the coordinator has set them aside for this item.
        if let Some(owner) = self.tasks.get_mut(process_index)
            && owner.cpu_millis == 0
        {
            owner.cpu_millis = cpu_millis;
            self.spawners.take_back(cpu_millis);
        }

        let Some(process) = self.process(process_index) else {
            return;
        };
        let mut started = process.started(fence);
        if !is_loading {
            started = Started {
                wall_us: clock::wall_us(),
                boot_us: now,
                ..started
            };
        }
        if let Some(task) = self.tasks.get_mut(task_index) {
            task.start_as_item(started, is_loading, lock);
        }
        self.tasks.update_timer(task_index);
        self.outgoing
            .push_lazily(&Event::Started(started), now + LAZY_FLUSH_US);
    }

    /// Handles the messages that have arrived on the socket of a shared process.
    pub(crate) fn receive_from_shared(&mut self, process_index: u32, now: u64) {
        let messages = self.read_messages(process_index).unwrap_or_default();
        if messages
            .iter()
            .any(|message| !matches!(message.body, Body::Output { .. }))
        {
            // The pipes may hold output of the import, or of an item that is about to be reported.
            for stream in [Stream::Stdout, Stream::Stderr] {
                self.read_shared_pipe(process_index, stream, DRAIN_BYTES_MAX, now);
            }
        }

        for Message { fence, body } in messages {
            match (body, self.item_index(process_index, fence)) {
                (Body::Invalid, _) => {
                    // Later messages cannot be told apart, so no item could ever finish.
                    if let Some(process) = self.process(process_index) {
                        process.signal(Signal::KILL);
                    }
                    return;
                }
                // A process may speak only for its own running items.
                (_, None) => {}
                (Body::Loaded, Some(task_index)) => self.on_loaded(task_index, now),
                (Body::Output { stream, bytes }, Some(task_index)) => {
                    self.push_item_output(task_index, stream, &bytes, now)
                }
                (Body::Finished { code, usage }, Some(task_index)) => {
                    self.on_item_finished(task_index, code, usage, now)
                }
            }
        }
    }

    fn read_messages(&mut self, process_index: u32) -> Option<Vec<Message>> {
        let task = self.tasks.get(process_index)?;
        let shared = self.shared_sets.set_of(task)?.process.as_mut()?;
        Some(shared.inbox.receive(task.resident()?.socket()))
    }

    fn on_loaded(&mut self, task_index: u32, now: u64) {
        if let Some(shared) = self.shared_process(task_index) {
            shared.is_loaded = true;
        }
        if let Some(item) = self.item(task_index) {
            item.time_limit.end_loading(now);
        }
        self.tasks.update_timer(task_index);
    }

    /// Reads what native code and child processes have printed. Nothing says for which item they
    /// work, so it goes to the log of the oldest.
    pub(crate) fn read_shared_pipe(
        &mut self,
        process_index: u32,
        stream: Stream,
        budget: usize,
        now: u64,
    ) -> PipeState {
        let Some(process) = self.process(process_index) else {
            return PipeState::Closed;
        };
        let mut bytes = Vec::new();
        let pipe = &mut process.pipes[stream as usize];
        let state = pipe.read(budget, &mut Vec::new(), |chunk| {
            bytes.extend_from_slice(chunk)
        });

        if let Some(shared) = self.shared_process(process_index)
            && let Some(masks) = &mut shared.masks
        {
            bytes = masks.mask_chunk(stream, &bytes);
            if state == PipeState::Closed {
                bytes.extend(masks.finish(stream));
            }
        }
        if !bytes.is_empty()
            && let Some(&oldest) = self.item_indices(process_index).first()
        {
            self.push_item_output(oldest, stream, &bytes, now);
        }
        state
    }

    pub(crate) fn push_item_output(
        &mut self,
        task_index: u32,
        stream: Stream,
        bytes: &[u8],
        now: u64,
    ) {
        let Some(item) = self
            .tasks
            .get_mut(task_index)
            .and_then(|task| task.item.as_mut())
        else {
            return;
        };
        for chunk in bytes.chunks(READ_BYTES) {
            item.output.push(stream, chunk, |event| {
                self.outgoing.push_lazily(event, now + LAZY_FLUSH_US)
            });
        }
    }

    /// Stops reading from shared processes while the daemon takes no more output, or resumes.
    pub(crate) fn throttle_shared_processes(&mut self) {
        let task_indices =
            Vec::from_iter(self.shared_sets.processes().map(|shared| shared.task_index));
        for task_index in task_indices {
            if let Some(resident) = self.tasks.get_mut(task_index).and_then(Task::resident_mut) {
                resident.is_throttled = self.outgoing.is_full();
                self.watch_socket(task_index);
            }
        }
    }

    /// Finds a shared process by its own index, or by the index of any of its items.
    pub(crate) fn shared_process(&mut self, task_index: u32) -> Option<&mut SharedProcess> {
        self.shared_sets
            .set_of(self.tasks.get(task_index)?)?
            .process
            .as_mut()
    }

    /// The index of the shared process in which an item runs.
    pub(crate) fn process_index(&mut self, task_index: u32) -> Option<u32> {
        Some(self.shared_process(task_index)?.task_index)
    }

    fn item(&mut self, task_index: u32) -> Option<&mut Item> {
        self.tasks.get_mut(task_index)?.item.as_deref_mut()
    }

    /// None unless the item with this fence is running in that process.
    fn item_index(&self, process_index: u32, fence: u64) -> Option<u32> {
        let shared = self
            .shared_sets
            .process_of(self.tasks.get(process_index)?)?;
        self.tasks.index_of(*shared.items.get(&fence)?)
    }

    /// The running items of a process, the oldest first.
    pub(crate) fn item_indices(&self, process_index: u32) -> Vec<u32> {
        let task = self.tasks.get(process_index);
        let Some(shared) = task.and_then(|task| self.shared_sets.process_of(task)) else {
            return Vec::new();
        };
        shared
            .items
            .iter()
            .filter_map(|fence| self.tasks.index_of(*fence))
            .collect()
    }
}
