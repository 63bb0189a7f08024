//! The scheduler: classes of equal requirements, and one round of grants in every entry.

mod anti_affinity;
pub(crate) mod class;
mod grant;
pub(crate) mod locality;
mod recall;
mod residents;

use std::collections::{BTreeMap, BTreeSet};

pub(crate) use class::{SchedulingClass, WaitingRun};
use dagmar_common::graph::Task;
use dagmar_common::ids::{Digest, WorkerNo};
use dagmar_common::time::LogTime;

/// All classes, and where the last entry stopped scheduling.
#[derive(Clone, Debug, Default)]
pub(crate) struct Scheduler {
    /// Classes are never removed: each keeps its number and its mean.
    pub classes: Vec<SchedulingClass>,
    /// Workers that may have gained capacity since they were last examined.
    pub candidates: BTreeSet<WorkerNo>,
    /// The last entry reached its limit of (class, worker) pairs or grants.
    pub is_unfinished: bool,
    /// Mutexes that are held, by the hash of their names, each with the log time at which it is
    /// free again: the maximum while a trial is leased, else the end of a lost process.
    pub mutexes: BTreeMap<u64, LogTime>,
    /// The time at which a trial stops waiting for a better worker than the idle one it avoids.
    pub recheck_at: Option<LogTime>,
}

impl Scheduler {
    /// Returns the class of a task, and creates it if it is new.
    pub fn intern(&mut self, task: &Task, now: LogTime) -> u32 {
        let mutex = task.mutex.as_deref().map_or(0, mutex_hash);
        let placement = task.requirements();
        self.intern_class(SchedulingClass {
            mutex,
            placement,
            ..SchedulingClass::new(task.resources, task.guarantees, now)
        })
    }

    /// The class with the same requirements whose trials run in isolation.
    pub fn intern_isolated(&mut self, class: u32, now: LogTime) -> u32 {
        let SchedulingClass { resources, guarantees, mutex, placement, .. } =
            &self.classes[class as usize];
        let (mutex, placement) = (*mutex, placement.clone());
        let base = SchedulingClass::new(*resources, *guarantees, now);
        self.intern_class(SchedulingClass { is_isolated: true, mutex, placement, ..base })
    }

    /// The class with the same requirements, but more memory.
    pub fn intern_with_memory(&mut self, class: u32, memory: u64, now: LogTime) -> u32 {
        let SchedulingClass { resources, guarantees, mutex, placement, .. } =
            &self.classes[class as usize];
        let (mutex, placement) = (*mutex, placement.with_memory(memory));
        let base = SchedulingClass::new(*resources, *guarantees, now);
        self.intern_class(SchedulingClass { mutex, placement, ..base })
    }

    fn intern_class(&mut self, new_class: SchedulingClass) -> u32 {
        let is_same_class = |class: &SchedulingClass| {
            let key = |class: &SchedulingClass| {
                (class.resources, class.guarantees, class.is_isolated, class.mutex)
            };
            key(class) == key(&new_class) && class.placement == new_class.placement
        };
        let existing = self.classes.iter().position(is_same_class);
        let index = existing.unwrap_or_else(|| {
            self.classes.push(new_class);
            self.classes.len() - 1
        });
        index as u32
    }

    /// True if no trial holds the mutex of the class, and none may still run under it.
    pub fn is_mutex_free(&self, class: u32, now: LogTime) -> bool {
        let mutex = self.classes[class as usize].mutex;
        self.mutexes.get(&mutex).is_none_or(|until| *until <= now)
    }

    /// Holds the mutex of a class until this log time.
    pub fn hold_mutex(&mut self, class: u32, until: LogTime) {
        let mutex = self.classes[class as usize].mutex;
        if mutex != 0 {
            self.mutexes.insert(mutex, until);
        }
    }

    pub fn release_mutex(&mut self, class: u32) {
        let mutex = self.classes[class as usize].mutex;
        if self.mutexes.remove(&mutex).is_some() {
            // Workers that became free meanwhile were not compared with these classes.
            let waiting = self.classes.iter_mut().filter(|class| class.mutex == mutex);
            waiting.for_each(|class| class.needs_full_scan = true);
        }
    }

    /// Copies the classes without what is derived from the runs.
    pub fn freeze(&self) -> Self {
        let base = |class: &SchedulingClass| {
            let mut base =
                SchedulingClass::new(class.resources, class.guarantees, class.blocked_since);
            (base.is_isolated, base.mean_duration, base.needs_full_scan) =
                (class.is_isolated, class.mean_duration, class.needs_full_scan);
            (base.cursor, base.reserved, base.mutex) = (class.cursor, class.reserved, class.mutex);
            base.placement = class.placement.clone();
            base
        };
        Scheduler {
            classes: self.classes.iter().map(base).collect(),
            candidates: self.candidates.clone(),
            is_unfinished: self.is_unfinished,
            mutexes: self.mutexes.clone(),
            recheck_at: self.recheck_at,
        }
    }

    /// Requests another round of scheduling no later than `at`.
    pub fn recheck(&mut self, at: LogTime) {
        self.recheck_at = Some(self.recheck_at.map_or(at, |previous| previous.min(at)));
    }

    pub fn cpu_millis(&self, class: u32) -> u32 {
        self.classes[class as usize].cpu_millis()
    }
}

/// Hashes the name of a mutex. A collision would only make two mutexes exclude each other.
fn mutex_hash(name: &str) -> u64 {
    let [a, b, c, d, e, f, g, h, ..] = Digest::of(name.as_bytes()).0;
    u64::from_le_bytes([a, b, c, d, e, f, g, h]).max(1)
}
