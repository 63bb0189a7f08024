//! The ancestors of this process. They reveal an enclosing step even if it cleared the environment
//! of its children.

use dagmar_supervisor::procfs;

/// The variable that names a running step, as `RUN/STEP:ATTEMPT`.
pub const TRIAL_VARIABLE: &str = "DAGMAR_TRIAL";

/// The ids of the parent of this process, its parent, and so on.
pub fn pids() -> impl Iterator<Item = u32> {
    let parent = |pid: &u32| {
        procfs::stat(*pid)
            .map(|stat| stat.parent)
            .filter(|pid| *pid > 0)
    };
    std::iter::successors(parent(&std::process::id()), parent)
}

/// The value that a variable had when a process started.
pub fn initial_variable(pid: u32, name: &str) -> Option<String> {
    let environ = std::fs::read(format!("/proc/{pid}/environ")).ok()?;
    let mut variables = environ.split(|byte| *byte == 0);
    let value =
        variables.find_map(|entry| entry.strip_prefix(name.as_bytes())?.strip_prefix(b"="))?;
    Some(String::from_utf8_lossy(value).into_owned())
}
