//! Tells which test project a process belongs to, when its working directory is hidden.
//!
//! Workers, supervisors and tracers are not dumpable, so only a privileged user can read their
//! directory or environment. Everyone can read their resource limits. The test binary therefore
//! stores a hash of the project's name in `RLIMIT_LOCKS`, which children inherit and Linux ignores.

use std::fs;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::path::Path;

use rustix::process::{Resource, getrlimit, setrlimit};

/// The directory of every test project has a name that starts with this.
pub const PROJECT_PREFIX: &str = "dagmar-it-";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProjectMark(u64);

impl ProjectMark {
    /// None if the directory is outside all test projects.
    pub fn of_directory(directory: &Path) -> Option<ProjectMark> {
        let project_name = directory
            .iter()
            .find(|name| name.to_string_lossy().starts_with(PROJECT_PREFIX))?;

        let mut hasher = DefaultHasher::new();
        project_name.hash(&mut hasher);
        Some(ProjectMark(hasher.finish()))
    }

    /// None if the process has no mark, or does not exist.
    pub fn of_process(pid: u32) -> Option<ProjectMark> {
        let limits = fs::read_to_string(format!("/proc/{pid}/limits")).ok()?;
        let columns = limits
            .lines()
            .find_map(|line| line.strip_prefix("Max file locks"))?;
        let soft_limit = columns.split_whitespace().next()?;
        soft_limit.parse().ok().map(ProjectMark)
    }

    pub fn apply_to_this_process(self) {
        let mut limit = getrlimit(Resource::Locks);
        limit.current = Some(self.0);
        setrlimit(Resource::Locks, limit).expect("the tests need `ulimit -Hx` to be unlimited");
    }
}
