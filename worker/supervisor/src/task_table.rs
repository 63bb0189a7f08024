//! All tasks, by index and by fence, with their timers.
//!
//! Requests name a task by its fence. Epoll tokens and timers use its index, which is reused. If a
//! task has ended and its resident process waits for another, it is idle: it keeps its index, but
//! can no longer be found by its fence.

use std::collections::{BTreeSet, HashMap};

use crate::task::{Process, Task};

#[derive(Default)]
pub struct TaskTable {
    entries: Vec<Option<Task>>,
    free_indices: Vec<u32>,
    by_fence: HashMap<u64, u32>,
    /// The `timer` and the index of each task that has a timer, the earliest first.
    timers: BTreeSet<(u64, u32)>,
    exclusive: BTreeSet<u32>,
    /// The indices of idle tasks, the most recently used last.
    idle: Vec<u32>,
}

impl TaskTable {
    pub fn insert(&mut self, task: Task) -> u32 {
        let fence = task.fence;
        let exclusive = task.exclusive;
        let index = match self.free_indices.pop() {
            Some(index) => index,
            None => {
                self.entries.push(None);
                (self.entries.len() - 1) as u32
            }
        };

        self.entries[index as usize] = Some(task);
        self.by_fence.insert(fence, index);
        if exclusive {
            self.exclusive.insert(index);
        }
        index
    }

    pub fn remove(&mut self, index: u32) -> Option<Task> {
        self.set_timer(index, None);
        let task = self.entries.get_mut(index as usize)?.take()?;
        self.exclusive.remove(&index);
        if task.is_idle {
            self.idle.retain(|idle| *idle != index);
        } else {
            self.by_fence.remove(&task.fence);
        }
        self.free_indices.push(index);
        Some(task)
    }

    /// Keeps only the resident process of a task.
    pub fn make_idle(&mut self, index: u32) -> Option<&mut Task> {
        self.set_timer(index, None);
        let task = self.entries.get_mut(index as usize)?.as_mut()?;
        task.is_idle = true;
        self.by_fence.remove(&task.fence);
        self.idle.push(index);
        Some(task)
    }

    /// Starts a task in an idle process of its set, and returns its new index; None if there is no
    /// such process.
    pub fn start_in_idle_process(
        &mut self,
        queued_index: u32,
        process_set: u64,
        now: u64,
    ) -> Option<u32> {
        let fits = |task: &Task| task.process_set == Some(process_set) && task.is_available();
        let position = self
            .idle
            .iter()
            .rposition(|idle| self.get(*idle).is_some_and(fits))?;

        // The queued task is not idle, so its removal leaves `position` valid.
        let mut task = self.remove(queued_index)?;
        // The task moves to the index of the process, because that index is in its epoll tokens.
        let process_index = self.idle.remove(position);
        let idle_task = self.entries[process_index as usize].take()?;
        task.take_over(idle_task, now);
        self.by_fence.insert(task.fence, process_index);
        self.entries[process_index as usize] = Some(task);
        Some(process_index)
    }

    pub fn idle_indices(&self, process_set: u64) -> Vec<u32> {
        let is_in_set = |index: &u32| {
            self.get(*index)
                .is_some_and(|task| task.process_set == Some(process_set))
        };
        self.idle.iter().copied().filter(is_in_set).collect()
    }

    pub fn get(&self, index: u32) -> Option<&Task> {
        self.entries.get(index as usize)?.as_ref()
    }

    pub fn get_mut(&mut self, index: u32) -> Option<&mut Task> {
        self.entries.get_mut(index as usize)?.as_mut()
    }

    pub fn process_mut(&mut self, index: u32) -> Option<&mut Process> {
        self.get_mut(index)?.process.as_mut()
    }

    pub fn index_of(&self, fence: u64) -> Option<u32> {
        self.by_fence.get(&fence).copied()
    }

    /// Idle tasks do not count.
    pub fn is_empty(&self) -> bool {
        self.by_fence.is_empty()
    }

    pub fn iter_mut(&mut self) -> impl Iterator<Item = &mut Task> {
        self.entries.iter_mut().flatten()
    }

    pub fn iter(&self) -> impl Iterator<Item = &Task> {
        self.entries.iter().flatten()
    }

    pub fn has_exclusive(&self) -> bool {
        !self.exclusive.is_empty()
    }

    pub fn exclusive_indices(&self) -> Vec<u32> {
        self.exclusive.iter().copied().collect()
    }

    pub fn idle(&self) -> &[u32] {
        &self.idle
    }

    /// The indices of all tasks that are not idle.
    pub fn indices(&self) -> Vec<u32> {
        self.by_fence.values().copied().collect()
    }

    pub fn set_timer(&mut self, index: u32, at: Option<u64>) {
        let Some(Some(task)) = self.entries.get_mut(index as usize) else {
            return;
        };
        if task.timer == at {
            return;
        }
        if let Some(old) = task.timer {
            self.timers.remove(&(old, index));
        }
        if let Some(at) = at {
            self.timers.insert((at, index));
        }
        task.timer = at;
    }

    /// Sets the timer of a task whose main process has not exited to its next deadline.
    pub fn update_timer(&mut self, index: u32) {
        let due = self.get(index).and_then(Task::due);
        self.set_timer(index, due);
    }

    pub fn next_timer(&self) -> Option<u64> {
        self.timers.first().map(|(at, _)| *at)
    }

    /// Takes one task whose timer has expired.
    pub fn pop_expired(&mut self, now: u64) -> Option<u32> {
        let (at, index) = *self.timers.first()?;
        if at > now {
            return None;
        }
        self.set_timer(index, None);
        Some(index)
    }
}
