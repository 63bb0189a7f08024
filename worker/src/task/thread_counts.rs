//! The variables that set how many threads numerical libraries use. They default to a step's
//! `cpus`, because each library would otherwise start a thread for every CPU of the host.

use std::ffi::{OsStr, OsString};

use dagmar_common::graph::Task;
use dagmar_supervisor::packed::PackedStrings;

/// Most libraries fall back on this one, so a value that a user sets is the default of all others.
const OPENMP: &str = "OMP_NUM_THREADS";

const VARIABLES: [&str; 9] = [
    OPENMP,
    "BLIS_NUM_THREADS",
    "MKL_NUM_THREADS",
    "NUMBA_NUM_THREADS",
    "NUMEXPR_NUM_THREADS",
    "OPENBLAS_NUM_THREADS",
    "POLARS_MAX_THREADS",
    "RAYON_NUM_THREADS",
    "VECLIB_MAXIMUM_THREADS",
];

/// The default, and then the variables that a user has set, separated by commas. A run that a step
/// starts needs it to distinguish our values from the user's.
pub const DEFAULTS: &str = "DAGMAR_THREADS";

/// The variables that are set by a worker's environment, or also by a step's `env`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ThreadCounts {
    chosen: Vec<&'static str>,
    openmp: Option<u32>,
}

impl ThreadCounts {
    /// Takes note of a variable that a user has set.
    pub fn observe(&mut self, name: &OsStr, value: &OsStr) {
        let Some(known) = VARIABLES.into_iter().find(|known| name == *known) else {
            return;
        };
        self.chosen.push(known);
        if known == OPENMP {
            self.openmp = value
                .to_str()
                .and_then(|text| text.parse().ok())
                .filter(|count| *count > 0);
        }
    }

    /// Adds the variables of a step with one CPU, which all steps inherit.
    pub fn add_base(&self, entries: &mut PackedStrings) {
        self.add(1, entries);
    }

    /// Adds the variables of a task, unless they are those of [`Self::add_base`].
    pub fn add_for_task(&self, task: &Task, entries: &mut PackedStrings) {
        let cpus = task.resources.cpu_millis.div_ceil(1_000);
        let env = &task.environment.env;
        if cpus > 1
            || env
                .iter()
                .any(|(name, _)| VARIABLES.contains(&name.as_str()))
        {
            let mut counts = self.clone();
            for (name, value) in env.iter() {
                counts.observe(name.as_ref(), value.as_ref());
            }
            counts.add(cpus.max(1), entries);
        }
    }

    fn add(&self, cpus: u32, entries: &mut PackedStrings) {
        let count = self.openmp.unwrap_or(cpus).to_string();
        for name in VARIABLES {
            if !self.chosen.contains(&name) {
                entries.push_entry(name, count.as_bytes());
            }
        }
        let defaults: Vec<&str> = [&*count].into_iter().chain(self.chosen.clone()).collect();
        entries.push_entry(DEFAULTS, defaults.join(",").as_bytes());
    }
}

pub fn is_variable(name: &[u8]) -> bool {
    VARIABLES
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
    has_our_value
        && VARIABLES.iter().any(|variable| name == *variable)
        && words.all(|word| name != word)
}
