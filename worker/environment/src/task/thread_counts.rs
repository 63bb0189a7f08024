//! The variables that set how many threads numerical libraries use. They default to a step's
//! `cpus`, because each library would otherwise start a thread for every CPU of the host.

use std::ffi::{OsStr, OsString};

use dagmar_supervisor::variables::Variables;
use dagmar_types::inherited_variables::{OPENMP, THREAD_COUNTS};
use dagmar_types::lease::StartTrial;

use super::environment::gets_variables;

/// Holds our default count and the names of the variables that a user has set, such as
/// `4,MKL_NUM_THREADS`. A run that a step starts needs it to tell our values from the user's.
pub const DEFAULTS: &str = "DAGMAR_THREADS";

/// The thread counts that a user has chosen, in the worker's environment or for one step.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThreadCounts {
    /// The names of these variables, which get no default.
    chosen: Vec<&'static str>,
    /// The user's `OMP_NUM_THREADS`, if it is a positive number.
    openmp: Option<u32>,
}

impl ThreadCounts {
    /// Takes note of a variable that a user has set.
    pub fn observe(&mut self, name: &OsStr, value: &OsStr) {
        let Some(known) = THREAD_COUNTS.into_iter().find(|known| name == *known) else {
            return;
        };
        self.forget(known);
        self.chosen.push(known);
        if known == OPENMP {
            self.openmp = value
                .to_str()
                .and_then(|text| text.parse().ok())
                .filter(|count| *count > 0);
        }
    }

    /// Adds the variables of a step with one CPU, which all steps inherit.
    pub fn add_base(&self, entries: &mut Variables) {
        self.add_defaults(1, entries);
    }

    /// Adds the variables of a trial, unless they are those of [`Self::add_base`].
    pub fn add_for_trial(&self, start: &StartTrial, entries: &mut Variables) {
        let task = &start.task;
        let mut counts = self.clone();
        // `pass_env` removes the inherited value of each variable that it lists, even our default.
        let mut loses_base_value = false;
        if let Some(passed) = &task.environment.pass_env {
            for name in passed.names() {
                loses_base_value |= THREAD_COUNTS.contains(&name);
                counts.forget(name);
            }
            for (name, value) in passed.values() {
                counts.observe(name.as_ref(), value.as_ref());
            }
        }
        if gets_variables(task) {
            for name in THREAD_COUNTS {
                if let Some(value) = start.scope.get(name) {
                    counts.observe(name.as_ref(), value.unquoted().as_ref());
                }
            }
        }
        for (name, value) in &task.environment.env {
            counts.observe(name.as_ref(), value.as_ref());
        }

        let cpus = task.resources.cpu_millis.div_ceil(1_000);
        if cpus > 1 || loses_base_value || counts != *self {
            counts.add_defaults(cpus.max(1), entries);
        }
    }

    fn forget(&mut self, name: &str) {
        self.chosen.retain(|chosen| *chosen != name);
        if name == OPENMP {
            self.openmp = None;
        }
    }

    fn add_defaults(&self, cpus: u32, entries: &mut Variables) {
        // Libraries fall back to `OMP_NUM_THREADS`. If the user has set it, our defaults for their
        // own variables must not override it.
        let count = self.openmp.unwrap_or(cpus).to_string();
        for name in THREAD_COUNTS {
            if !self.chosen.contains(&name) {
                entries.set(name, count.as_bytes());
            }
        }
        let defaults: Vec<&str> = [&*count].into_iter().chain(self.chosen.clone()).collect();
        entries.set(DEFAULTS, defaults.join(",").as_bytes());
    }
}

/// A text that changes with any number that a program may take for the CPUs of this host: those
/// that are online, those on which it may run, and those that its cgroup may keep busy. None of them
/// depends on what else is running.
pub fn describe_host_cpus() -> String {
    let online = std::fs::read_to_string("/sys/devices/system/cpu/online").unwrap_or_default();
    let allowed = rustix::thread::sched_getaffinity(None).map_or(0, |cpus| cpus.count());
    let usable = std::thread::available_parallelism().map_or(0, usize::from);
    format!("{} {allowed} {usable}", online.trim())
}

pub fn is_variable(name: &[u8]) -> bool {
    THREAD_COUNTS
        .iter()
        .chain([&DEFAULTS])
        .any(|known| known.as_bytes() == name)
}

/// The variables of this process, without the defaults that it has as a step of another run.
pub fn own_environment() -> impl Iterator<Item = (OsString, OsString)> {
    let defaults = std::env::var(DEFAULTS).unwrap_or_default();
    std::env::vars_os().filter(move |(name, value)| !is_default(name, value, &defaults))
}

fn is_default(name: &OsStr, value: &OsStr, defaults: &str) -> bool {
    if name == DEFAULTS {
        return true;
    }
    let mut words = defaults.split(',');
    let has_our_value = words.next().is_some_and(|count| value == count);
    let is_chosen = words.any(|chosen| name == chosen);
    has_our_value && THREAD_COUNTS.iter().any(|variable| name == *variable) && !is_chosen
}
