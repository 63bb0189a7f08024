//! Finds the operating system, the Python version and the packages with which a step runs.
//!
//! Every step is described, so the usual case must cost almost nothing. An interpreter is asked
//! once for its version and its site directories, and its answer is kept on disk. Packages are read
//! from the names in those directories. A description stays valid until one of its [`Watched`]
//! paths changes.

mod interpreter;
pub mod project_environments;

use std::ffi::OsString;
use std::fs;
use std::path::{Path, PathBuf};

use dagmar_storage::hash_memo::FileStamp;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{Function, Task, TaskCommand};
use dagmar_types::host_environment::{HostEnvironment, PythonInstallation, parse_package_entry};
use serde::Deserialize;

use self::interpreter::Interpreter;
use crate::host::{run_as, untrusted_files};
use crate::python::packages;
use crate::python::virtual_environment::VirtualEnvironment;
use crate::task::location::runs_directly;

const OS_RELEASE_FILES: [&str; 2] = ["/etc/os-release", "/usr/lib/os-release"];
/// The name of a system that has none of these files, as their specification has it.
const DEFAULT_OS: &str = "Linux";
const REPORT_BYTES_MAX: u64 = 1 << 20;

/// Where the environment of a step is found. Steps of a run with equal sources share a description.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum EnvironmentSource {
    /// This host, with one of its interpreters.
    Host(Interpreter),
    /// This host, with the environment that Dagmar builds in this directory.
    Managed(PathBuf),
    /// What only the Python SDK can describe, such as a container or the host of a plugin.
    Reported { is_container: bool },
}

/// The context in which a source is described.
#[derive(Clone, Copy)]
pub struct StepLocation<'a> {
    /// The project, or the step's copy of it.
    pub project: &'a Path,
    pub is_copy: bool,
    /// The file in which the SDK writes its report.
    pub report: &'a Path,
    /// The variables that steps inherit from their worker.
    pub inherited: &'a [(OsString, OsString)],
    /// The directory with the answers of interpreters.
    pub probe_cache: &'a Path,
}

/// The paths on which a description depends, as they were when it was made.
#[derive(Debug, Default)]
pub struct Watched(Vec<(PathBuf, Option<FileStamp>)>);

/// What `_environment.py` of the SDK writes.
#[derive(Deserialize)]
struct Report {
    os_release: String,
    architecture: String,
    version: String,
    /// The names in the site directories, in the order in which imports search them.
    entries: Vec<String>,
}

impl EnvironmentSource {
    /// `program` is the first word of the step's own command line.
    pub fn of(task: &Task, program: &str, managed: Option<&VirtualEnvironment>) -> Self {
        if let Some(managed) = managed {
            return EnvironmentSource::Managed(managed.dir().to_owned());
        }
        if !runs_directly(task) {
            return EnvironmentSource::Reported {
                is_container: task.environment.executor.is_none(),
            };
        }
        if interpreter::is_selected_by_pass_env(task) {
            return EnvironmentSource::Reported {
                is_container: false,
            };
        }

        let runs_sdk = matches!(
            task.function,
            Function::Process(TaskCommand::Python(_) | TaskCommand::Notebook(_))
        );
        EnvironmentSource::Host(Interpreter::of(task, runs_sdk.then_some(program)))
    }

    /// Describes the environment, and adds the paths on which the result depends to `watched`. None
    /// if nothing is known. This may run an interpreter, so it can take long.
    pub fn describe(
        &self,
        location: StepLocation<'_>,
        watched: &mut Watched,
    ) -> Option<HostEnvironment> {
        let mut project_environments = SortedMap::new();
        let python = match self {
            EnvironmentSource::Host(interpreter) => {
                // These come first: the step is starting, and may create or change one of them.
                project_environments = interpreter.project_environments(location, watched);
                interpreter.describe(location, watched)
            }
            EnvironmentSource::Managed(dir) => run_as::impersonate(|| {
                for site_dir in packages::site_dirs(dir).iter() {
                    watched.add(site_dir);
                }
                VirtualEnvironment::installation(dir)
            }),
            EnvironmentSource::Reported { is_container } => {
                // A container without a report is at least known to run on this host's kernel.
                let bare_container = || is_container.then(|| on_this_host(DEFAULT_OS.into(), None));
                return read_report(location.report).or_else(bare_container);
            }
        };

        let os_release = OS_RELEASE_FILES
            .iter()
            .find_map(|file| fs::read_to_string(file).ok());
        Some(HostEnvironment {
            project_environments,
            ..on_this_host(os_name(&os_release.unwrap_or_default()), python)
        })
    }
}

impl Watched {
    /// Call this before reading the path, as the task user.
    fn add(&mut self, path: &Path) {
        self.0.push((path.to_owned(), stamp_of(path)));
    }

    pub fn is_unchanged(&self) -> bool {
        run_as::impersonate(|| self.0.iter().all(|(path, stamp)| stamp_of(path) == *stamp))
    }
}

fn stamp_of(path: &Path) -> Option<FileStamp> {
    Some(FileStamp::of(&fs::metadata(path).ok()?))
}

fn on_this_host(os: String, python: Option<PythonInstallation>) -> HostEnvironment {
    let architecture = rustix::system::uname()
        .machine()
        .to_string_lossy()
        .into_owned();
    HostEnvironment {
        os,
        architecture,
        python,
        project_environments: SortedMap::new(),
    }
}

fn read_report(file: &Path) -> Option<HostEnvironment> {
    let text = untrusted_files::read(file, REPORT_BYTES_MAX).ok()?;
    let report: Report = serde_json::from_slice(&text).ok()?;

    // Reversed, so that the entry that an import finds first overwrites the others in the map.
    let entries = report.entries.iter().rev();
    let packages = entries.filter_map(|entry| parse_package_entry(entry));
    let python = PythonInstallation {
        version: report.version,
        packages: packages.collect(),
        is_managed: false,
    };
    Some(HostEnvironment {
        os: os_name(&report.os_release),
        architecture: report.architecture,
        python: Some(python),
        project_environments: SortedMap::new(),
    })
}

fn os_name(os_release: &str) -> String {
    let name = os_release
        .lines()
        .find_map(|line| line.strip_prefix("PRETTY_NAME="));
    name.map_or(DEFAULT_OS, |name| name.trim_matches(['"', '\'']))
        .to_owned()
}

#[cfg(test)]
mod tests;
