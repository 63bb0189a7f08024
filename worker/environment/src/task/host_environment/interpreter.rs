//! The interpreters of a host: which one a step uses, and what it says about itself.
//!
//! This finds the Python version and packages that are recorded with an attempt. Running the
//! interpreter to ask is slow, so the answer is cached on disk, keyed by everything that selects an
//! interpreter.

use std::ffi::OsStr;
use std::fs::{self, DirBuilder};
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use dagmar_daemon::subprocess;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::hash_memo::FileStamp;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::Task;
use dagmar_types::host_environment::PythonInstallation;
use dagmar_types::ids::Digest;
use dagmar_types::project_environment::ProjectEnvironment;
use serde::{Deserialize, Serialize};
use tracing::debug;

use super::project_environments::SearchedPlaces;
use super::{StepLocation, Watched, stamp_of};
use crate::host::{run_as, untrusted_files};
use crate::python::packages;
use crate::python::virtual_environment::VIRTUAL_ENV;
use crate::task::warm_start::version_files;

/// Prints the version, the executable, and the site directories, including those that `pip` has yet
/// to create. It imports nothing that the working directory could shadow.
const PROBE_SCRIPT: &str = "import site, sys
user = [site.getusersitepackages()] if site.ENABLE_USER_SITE else []
first = user if sys.prefix == getattr(sys, 'base_prefix', sys.prefix) else []
found = [path for path in sys.path if path.endswith('-packages')]
dirs = first + found + site.getsitepackages() + user
print('\\n'.join([sys.version.split()[0], sys.executable] + sorted(set(dirs), key=dirs.index)))";

/// Changes the directory only after the process has become the task user.
const ENTER_SCRIPT: &str = r#"cd "$0" 2>/dev/null; exec "$@""#;

/// The interpreters that a shell step finds, in the order of preference.
const DEFAULT_PROGRAMS: [&str; 2] = ["python3", "python"];
const PATH: &str = "PATH";
const PYTHON_PATH: &str = "PYTHONPATH";
/// Variables that change the answer of an interpreter, or that make a shim start another one.
const SELECTORS: [&str; 7] = [
    "HOME",
    "PYTHONHOME",
    "PYTHONNOUSERSITE",
    "PYTHONUSERBASE",
    "PYENV_VERSION",
    "ASDF_PYTHON_VERSION",
    "MISE_PYTHON_VERSION",
];
/// The default versions of asdf and mise, relative to the home directory.
const DEFAULT_VERSION_FILES: [&str; 2] = [".tool-versions", ".config/mise/config.toml"];

/// Limits each list of directories, because they are checked whenever a step starts.
const DIRS_MAX: usize = 64;
const PROBE_BYTES_MAX: u64 = 1 << 20;
/// The outcomes of steps wait this long at most for an interpreter that hangs.
const PROBE_TIMEOUT: Duration = Duration::from_secs(10);

/// Everything in a task that decides which interpreter and which packages it finds.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Interpreter {
    /// A path, or a name to look up in `PATH`. None: one of [`DEFAULT_PROGRAMS`].
    program: Option<String>,
    variables: Vec<(String, String)>,
    working_dir: Option<String>,
    /// Only compared and hashed: a task with `pass_env` inherits fewer variables, so it must not
    /// share a description with a task without it.
    has_pass_env: bool,
}

/// The answer of an interpreter.
#[derive(Serialize, Deserialize)]
struct Probe {
    version: String,
    /// The real interpreter behind any shim or wrapper, and its stamp at the time of the probe. A
    /// cached probe is valid only while the stamp is the same.
    executable: (PathBuf, Option<FileStamp>),
    site_dirs: Vec<PathBuf>,
}

impl Interpreter {
    pub(super) fn of(task: &Task, program: Option<&str>) -> Interpreter {
        let variables = task
            .environment
            .env
            .iter()
            .filter(|(name, _)| selects_python(name));
        Interpreter {
            program: program.map(str::to_owned),
            variables: variables.cloned().collect(),
            working_dir: task.environment.working_dir.clone(),
            has_pass_env: task.environment.pass_env.is_some(),
        }
    }

    fn directory(&self, location: StepLocation<'_>) -> PathBuf {
        let working_dir = self.working_dir.as_deref().unwrap_or_default();
        location.project.join(working_dir)
    }

    /// The environments in the project that a step with this interpreter may use.
    pub(super) fn project_environments(
        &self,
        location: StepLocation<'_>,
        watched: &mut Watched,
    ) -> SortedMap<String, ProjectEnvironment> {
        // A copy is made from a snapshot, which leaves environments out.
        if location.is_copy {
            return SortedMap::new();
        }
        run_as::impersonate(|| {
            let working_dir = self.directory(location);
            let places = SearchedPlaces {
                project: location.project,
                program: self.locate(&working_dir, location, &mut Watched::default()),
                working_dir,
                inherited: location.inherited,
            };
            places.describe(watched)
        })
    }

    /// None if there is no such interpreter, or if it does not answer.
    pub(super) fn describe(
        &self,
        location: StepLocation<'_>,
        watched: &mut Watched,
    ) -> Option<PythonInstallation> {
        let directory = self.directory(location);
        let program = run_as::impersonate(|| self.locate(&directory, location, watched))?;

        // Run only Python interpreters, and never one from a submitter's project.
        let name = program.file_name()?.as_bytes();
        let is_python = name.starts_with(b"python") || name.starts_with(b"pypy");
        if !is_python || (location.is_copy && program.starts_with(location.project)) {
            return None;
        }

        let probe = self.load_or_probe(&program, &directory, location)?;

        // Skip the project itself: it is recorded as code, and its directory changes with every
        // output.
        let is_foreign = |dir: &PathBuf| dir.is_absolute() && dir != location.project;
        let added = self.search_path(PYTHON_PATH, location).filter(is_foreign);
        let dirs: Vec<PathBuf> = added
            .chain(probe.site_dirs.into_iter().take(DIRS_MAX))
            .collect();
        let packages = run_as::impersonate(|| {
            for dir in dirs.iter() {
                watched.add(dir);
            }
            packages::installed(&dirs)
        });
        Some(PythonInstallation {
            version: probe.version,
            packages,
            is_managed: false,
        })
    }

    /// Finds the program as a shell would, and adds the paths that decide the result to `watched`.
    fn locate(
        &self,
        directory: &Path,
        location: StepLocation<'_>,
        watched: &mut Watched,
    ) -> Option<PathBuf> {
        let names = self
            .program
            .as_deref()
            .map_or(DEFAULT_PROGRAMS.to_vec(), |name| vec![name]);
        let candidates = names.into_iter().flat_map(|name| {
            if name.contains('/') {
                return vec![directory.join(name)];
            }
            self.search_path(PATH, location)
                .map(|dir| directory.join(dir).join(name))
                .collect()
        });

        // Missing candidates are watched too if the pipeline declares where to look, because an
        // earlier step may create a virtual environment there. An inherited PATH has too many
        // directories to check for every step.
        let is_declared = self.variables.iter().any(|(name, _)| name == PATH)
            || self.program.as_ref().is_some_and(|name| name.contains('/'));
        for candidate in candidates {
            let is_executable = fs::metadata(&candidate).is_ok_and(|metadata| {
                metadata.is_file() && metadata.permissions().mode() & 0o111 != 0
            });
            if is_executable || is_declared {
                watched.add(&candidate);
            }
            if is_executable {
                return Some(candidate);
            }
        }
        None
    }

    fn load_or_probe(
        &self,
        program: &Path,
        directory: &Path,
        location: StepLocation<'_>,
    ) -> Option<Probe> {
        let file = run_as::impersonate(|| self.cache_file(program, directory, location));
        if let Some(probe) = Probe::load(&file) {
            return Some(probe);
        }
        let probe = self.probe(program, directory, location)?;
        if let Err(error) = run_as::impersonate(|| probe.save(&file)) {
            debug!("cannot write {}: {error}", file.display());
        }
        Some(probe)
    }

    /// The file for the answer of a program. Its name covers all that the answer depends on.
    fn cache_file(&self, program: &Path, directory: &Path, location: StepLocation<'_>) -> PathBuf {
        let bin = program.parent().unwrap_or(program);
        let mut files = vec![program.to_owned(), bin.with_file_name("pyvenv.cfg")];
        let mut key_parts = vec![program.as_os_str().as_bytes().to_vec(), PROBE_SCRIPT.into()];
        let value = |name| self.variable(name, location).unwrap_or_default();
        key_parts.extend(SELECTORS.map(|name| value(name).as_bytes().to_vec()));
        // A shim of pyenv, asdf or mise stays the same while version files redirect it.
        if bin.ends_with("shims") {
            // Version files are searched upwards, but not beyond a copy of the project. The empty
            // path sets no bound.
            let top = if location.is_copy {
                location.project
            } else {
                Path::new("")
            };
            key_parts.extend([
                version_files(directory, top),
                value(PATH).as_bytes().to_vec(),
            ]);
            files.push(bin.with_file_name("version"));
            files.extend(DEFAULT_VERSION_FILES.map(|name| Path::new(value("HOME")).join(name)));
        }

        let stamps: Vec<_> = files.iter().map(|file| stamp_of(file)).collect();
        key_parts.push(serde_json::to_vec(&stamps).unwrap_or_default());
        location.probe_cache.join(format!(
            "{:.32}",
            Digest::of(&key_parts.join(&b'\0')).to_string()
        ))
    }

    /// Runs the interpreter as the task user: it executes whatever steps have installed.
    fn probe(&self, program: &Path, directory: &Path, location: StepLocation<'_>) -> Option<Probe> {
        let mut command = run_as::helper_command("/bin/sh");
        if run_as::current().is_none() {
            command.env_clear().envs(location.inherited.iter().cloned());
        }
        command
            .envs(self.variables.iter().cloned())
            .env_remove(PYTHON_PATH)
            .current_dir("/");
        command
            .args(["-c", ENTER_SCRIPT])
            .args([directory, program])
            .args(["-c", PROBE_SCRIPT]);
        let answer = subprocess::run(&mut command, b"", PROBE_TIMEOUT)
            .inspect_err(|error| debug!("{} {error}", program.display()))
            .ok()?;
        let mut lines = str::from_utf8(&answer).ok()?.lines();

        // A `sitecustomize` may have printed something.
        let version = lines.find(|line| is_version(line))?.to_owned();
        let executable = PathBuf::from(lines.next()?);
        let stamp = run_as::impersonate(|| stamp_of(&executable));
        let site_dirs = lines
            .map(PathBuf::from)
            .filter(|dir| dir.is_absolute())
            .collect();
        Some(Probe {
            version,
            executable: (executable, stamp),
            site_dirs,
        })
    }

    fn variable<'a>(&'a self, name: &str, location: StepLocation<'a>) -> Option<&'a OsStr> {
        if let Some((_, value)) = self.variables.iter().find(|(other, _)| other == name) {
            return Some(OsStr::new(value));
        }
        let (_, value) = location.inherited.iter().find(|(other, _)| other == name)?;
        Some(value)
    }

    fn search_path<'a>(
        &'a self,
        name: &str,
        location: StepLocation<'a>,
    ) -> impl Iterator<Item = PathBuf> + use<'a> {
        self.variable(name, location)
            .into_iter()
            .flat_map(std::env::split_paths)
            .take(DIRS_MAX)
    }
}

impl Probe {
    fn load(file: &Path) -> Option<Probe> {
        let text = untrusted_files::read(file, PROBE_BYTES_MAX).ok()?;
        let probe: Probe = serde_json::from_slice(&text).ok()?;
        let (executable, stamp) = &probe.executable;
        (run_as::impersonate(|| stamp_of(executable)) == *stamp).then_some(probe)
    }

    fn save(&self, file: &Path) -> std::io::Result<()> {
        DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(file.parent().unwrap_or(file))?;
        AtomicFile::write(file, &serde_json::to_vec(self)?, Durability::None).map(drop)
    }
}

/// Whether the values of `pass_env` decide which Python a task finds. These values may affect only
/// the step's own process, so the worker cannot probe that interpreter.
pub(super) fn is_selected_by_pass_env(task: &Task) -> bool {
    let Some(passed) = &task.environment.pass_env else {
        return false;
    };
    passed
        .values()
        .any(|(name, _)| selects_python(name) || name == VIRTUAL_ENV)
}

fn selects_python(variable: &str) -> bool {
    variable == PATH || variable == PYTHON_PATH || SELECTORS.contains(&variable)
}

/// Whether a line is like `3.12.4` or `3.14.0rc1`.
fn is_version(line: &str) -> bool {
    line.len() <= 32
        && line.starts_with(|first: char| first.is_ascii_digit())
        && line
            .bytes()
            .all(|byte| byte.is_ascii_alphanumeric() || b".+".contains(&byte))
}
