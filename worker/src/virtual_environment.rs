//! Virtual environments for steps: one for each list of packages, built once.
//!
//! The first step that needs an environment builds it: its process starts as a *builder*, this
//! program executed again, and becomes the step when all packages are there. So the log of the step
//! has the output of the build, and a cancel or a time limit ends it like the step itself. Other
//! steps that need the same environment wait for a lock beside it.

mod installed;
mod local;

use std::collections::{BTreeMap, BTreeSet};
use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};
use std::sync::Mutex;

use dagmar_common::graph::{PythonEnvironment, Task};
use dagmar_common::ids::Digest;
use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_supervisor::sync::lock;
use rustix::fs::{FlockOperation, flock};
use serde::{Deserialize, Serialize};

use self::installed::{fingerprint_by_content, site_packages_dirs};
use self::local::LocalPackage;
use crate::remove_dir::remove_all;
use crate::{run_as, untrusted_files};

/// The first argument that makes a program the builder of an environment.
pub const ARGUMENT: &str = "__virtual-environment";

/// The variable that names an active virtual environment.
pub const VIRTUAL_ENV: &str = "VIRTUAL_ENV";

/// The exit code of a step whose environment could not be built.
const BUILD_FAILED_EXIT_CODE: u8 = 125;

/// Larger than a lockfile with the hashes of a thousand packages.
const LIST_BYTES_MAX: u64 = 16 << 20;

/// The number of files that a list of requirements may include, directly or not.
const INCLUDES_MAX: usize = 1_000;

/// The file that lists the installed packages. Only a complete environment has it.
const PACKAGES_FILE: &str = "dagmar-packages.txt";

/// The file with the hash of each package, as it was installed.
const HASHES_FILE: &str = "dagmar-hashes.json";

/// Environments that this process has verified.
static VERIFIED: Mutex<BTreeSet<PathBuf>> = Mutex::new(BTreeSet::new());

/// The environment that a task describes, if any; or the reason why it cannot have it.
pub type ResolvedEnvironment = Result<Option<VirtualEnvironment>, String>;

/// The environment of a task, as its executor describes it to the builder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VirtualEnvironment {
    dir: PathBuf,
    version: String,
    packages: Vec<String>,
    /// The file of the requirements or the lockfile.
    file: Option<PathBuf>,
    is_locked: bool,
    /// The directory to which paths of packages are relative.
    project: PathBuf,
    /// The directories of packages of which the environment gets copies.
    copied: Vec<PathBuf>,
    /// Whether the environment was complete when it was inspected.
    #[serde(skip)]
    pub is_built: bool,
}

impl VirtualEnvironment {
    /// The environment of a task of the project in `directory`, under `cache_dir`.
    /// None if the task declares none. `is_copy` means that the directory is removed with the
    /// trial.
    pub fn for_task(
        task: &Task,
        directory: &Path,
        is_copy: bool,
        cache_dir: &Path,
    ) -> ResolvedEnvironment {
        let Some(requested) = &task.environment.python else { return Ok(None) };
        run_as::impersonate(|| Self::inspect(requested, directory, is_copy, cache_dir)).map(Some)
    }

    fn inspect(
        requested: &PythonEnvironment,
        directory: &Path,
        is_copy: bool,
        cache_dir: &Path,
    ) -> Result<Self, String> {
        let PythonEnvironment { version, packages, requirements, lockfile } = requested;
        let is_locked = !lockfile.is_empty();
        let name = if is_locked { lockfile } else { requirements };
        let file = (!name.is_empty()).then(|| directory.join(name));
        let mut text = format!("{version}\n{is_locked}\n{}\n", packages.join("\n"));
        if let Some(file) = &file {
            add_text(file, &mut text, 0, &mut 0)
                .map_err(|error| format!("cannot read the requirements in {name}: {error}"))?;
        }
        let local = text
            .lines()
            .filter_map(|line| LocalPackage::from_requirement(line, directory, is_copy));
        let local: Vec<LocalPackage> = local.collect();
        for package in &local {
            text += &package.fingerprint().map_err(|error| {
                format!("cannot read the local package {}: {error}", package.path.display())
            })?;
        }
        let copied = local.into_iter().filter(|it| !it.is_linked && it.path.is_dir());
        let copied = copied.map(|package| package.path).collect();
        let hash = Digest::of(text.as_bytes()).to_string();
        let (version, packages) = (version.clone(), packages.clone());
        let (dir, project) = (cache_dir.join(&hash[..32]), directory.to_owned());
        let is_built = false;
        let environment =
            Self { dir, version, packages, file, is_locked, project, copied, is_built };
        Ok(Self { is_built: environment.is_complete(), ..environment })
    }

    /// The variables that make this the active environment of a task.
    pub fn variables(
        &self,
        task: &Task,
        inherited: &[(OsString, OsString)],
    ) -> [(String, Vec<u8>); 2] {
        let declared = task.environment.env.iter().find(|(name, _)| name == "PATH");
        let inherited = inherited.iter().find(|(name, _)| name == "PATH");
        let rest = declared.map(|(_, path)| path.as_bytes());
        let rest = rest.or(inherited.map(|(_, path)| path.as_bytes()));
        let dir = self.dir.as_os_str().as_bytes();
        let path = [dir, b"/bin:", rest.unwrap_or(b"/usr/local/bin:/usr/bin:/bin")].concat();
        [(VIRTUAL_ENV.to_owned(), dir.to_vec()), ("PATH".to_owned(), path)]
    }

    pub fn interpreter(&self) -> PathBuf {
        self.dir.join("bin/python")
    }

    /// Whether the environment is complete, and neither its interpreter nor a package has been
    /// removed or changed since.
    fn is_complete(&self) -> bool {
        self.dir.join(PACKAGES_FILE).is_file() && self.interpreter().exists() && self.has_packages()
    }

    /// Verifies that the installed packages are unchanged; a step may have added others. A
    /// successful check is cached for the lifetime of the process.
    fn has_packages(&self) -> bool {
        if lock(&VERIFIED).contains(&self.dir) {
            return true;
        }
        let Ok(recorded) = untrusted_files::read(&self.dir.join(HASHES_FILE), LIST_BYTES_MAX)
        else {
            return false;
        };
        let recorded: Packages = serde_json::from_slice(&recorded).unwrap_or_default();
        let actual = hashes(&self.dir);
        let has_all = recorded.iter().all(|(name, hash)| actual.get(name) == Some(hash));
        if has_all {
            lock(&VERIFIED).insert(self.dir.clone());
        }
        has_all
    }

    /// The hash of all installed packages; None before the environment is built.
    pub fn identity(&self) -> Option<String> {
        let packages = untrusted_files::read(&self.dir.join(PACKAGES_FILE), LIST_BYTES_MAX).ok()?;
        Some(format!("sha256:{}", Digest::of(&packages)))
    }

    /// The first words of the builder's command line; those of the task follow.
    pub fn argv_prefix(&self) -> [String; 3] {
        let program = "/proc/self/exe".to_owned();
        [program, ARGUMENT.to_owned(), serde_json::to_string(self).unwrap_or_default()]
    }

    /// Builds the environment, unless another step did so meanwhile.
    fn build(&self) -> Result<(), String> {
        let to_message = |error: io::Error| format!("{}: {error}", self.dir.display());
        // Another user who could open the lock could hold it.
        let parent = self.dir.parent().unwrap_or(&self.dir);
        fs::DirBuilder::new().recursive(true).mode(0o700).create(parent).map_err(to_message)?;
        let lock = self.dir.with_extension("lock");
        // Opening a named pipe would block every step that needs this environment.
        if fs::metadata(&lock).is_ok_and(|metadata| !metadata.is_file()) {
            fs::remove_file(&lock).map_err(to_message)?;
        }
        let lock = File::options().create(true).append(true).mode(0o600).open(lock);
        let lock = lock.map_err(to_message)?;
        flock(&lock, FlockOperation::LockExclusive).map_err(|error| to_message(error.into()))?;
        if self.is_complete() {
            return Ok(());
        }
        eprintln!("building the Python environment {}", self.dir.display());
        if self.dir.exists() {
            remove_all(&self.dir).map_err(to_message)?;
        }
        let has_uv = run_as::command("uv").arg("--version").output().is_ok();
        let python = self.interpreter();
        let mut make = match (has_uv, self.version.as_str()) {
            (true, "") => command("uv", &["venv", "--quiet"]),
            (true, version) => command("uv", &["venv", "--quiet", "--python", version]),
            (false, "") => command("python3", &["-m", "venv"]),
            (false, version) => command(&format!("python{version}"), &["-m", "venv"]),
        };
        run("create the virtual environment", make.arg(&self.dir).env_remove(VIRTUAL_ENV))?;
        if self.file.is_some() || !self.packages.is_empty() {
            let mut pip = self.installer(has_uv);
            pip.args(self.is_locked.then_some("--no-deps")).args(&self.packages);
            pip.args(self.file.iter().flat_map(|file| [OsStr::new("-r"), file.as_os_str()]));
            run("install the packages", &mut pip)?;
        }
        // Replaces the links of `-e`, and what was built from older sources: uv has a cache, and
        // setuptools trusts the directory `build` of a package unless it is given another one.
        for (number, package) in self.copied.iter().enumerate() {
            let settings = self.dir.join("setuptools.cfg");
            let text = format!("[build]\nbuild_base = {}/build/{number}\n", self.dir.display());
            fs::write(&settings, text).map_err(to_message)?;
            let mut pip = self.installer(has_uv);
            pip.args(["--no-deps", "--force-reinstall"]).env("DIST_EXTRA_CONFIG", settings);
            run("install the packages", pip.arg(package))?;
        }
        // uv installs no pip, and steps would find the one of another Python.
        for pip in ["bin/pip", "bin/pip3"].map(|name| self.dir.join(name)) {
            if has_uv && !pip.exists() {
                fs::write(&pip, "#!/bin/sh\nexec uv pip \"$@\"\n").map_err(to_message)?;
                fs::set_permissions(&pip, fs::Permissions::from_mode(0o755)).map_err(to_message)?;
            }
        }
        self.record_packages(&python).map_err(to_message)
    }

    fn installer(&self, has_uv: bool) -> Command {
        let python = self.interpreter();
        let mut pip = run_as::command(if has_uv { Path::new("uv") } else { &python });
        if has_uv {
            pip.args(["pip", "install", "--python"]).arg(&python)
        } else {
            pip.args(["-m", "pip", "install", "--disable-pip-version-check"])
        };
        pip.current_dir(&self.project);
        pip
    }

    /// Lists the installed packages with their versions, which the requirements may leave open.
    fn record_packages(&self, python: &Path) -> io::Result<()> {
        let list = "import platform; from importlib.metadata import distributions\n\
                    print('python', platform.python_version())\n\
                    print(*sorted({f'{d.name}=={d.version}' for d in distributions()}), sep='\\n')";
        let listed = run_as::command(python).args(["-I", "-c", list]).output()?;
        if !listed.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&listed.stderr).into_owned()));
        }
        fs::write(self.dir.join(HASHES_FILE), serde_json::to_vec(&hashes(&self.dir))?)?;
        AtomicFile::write(&self.dir.join(PACKAGES_FILE), &listed.stdout, Durability::None).map(drop)
    }
}

/// The hash of each package in an environment, by name.
type Packages = BTreeMap<String, String>;

fn hashes(environment: &Path) -> Packages {
    let packages = fingerprint_by_content(&site_packages_dirs(environment)).into_iter();
    packages.map(|(name, hash)| (name, hash.to_string())).collect()
}

/// The directory of all environments, which the workers of a user share.
pub fn cache_dir(inherited: &[(OsString, OsString)], fallback: &Path) -> PathBuf {
    let variable = |requested: &str| {
        let (_, path) =
            inherited.iter().find(|(name, path)| name == requested && !path.is_empty())?;
        Some(PathBuf::from(path))
    };
    let cache = variable("XDG_CACHE_HOME").or(variable("HOME").map(|home| home.join(".cache")));
    cache.unwrap_or_else(|| fallback.to_owned()).join("dagmar").join("python")
}

/// The list of packages with this identity, if such an environment is still on this machine.
pub fn installed_packages(identity: &str) -> Option<String> {
    let inherited: Vec<_> = std::env::vars_os().collect();
    let entries = fs::read_dir(cache_dir(&inherited, Path::new(""))).ok()?;
    let lists = entries.flatten().map(|entry| entry.path().join(PACKAGES_FILE));
    let lists = lists.filter_map(|list| untrusted_files::read(&list, LIST_BYTES_MAX).ok());
    let mut lists = lists.filter(|list| format!("sha256:{}", Digest::of(list)) == identity);
    String::from_utf8(lists.next()?).ok()
}

/// Adds the text of a file of requirements, and of those that it includes.
fn add_text(file: &Path, text: &mut String, depth: usize, files: &mut usize) -> io::Result<()> {
    *files += 1;
    if *files > INCLUDES_MAX || text.len() as u64 > LIST_BYTES_MAX {
        return Err(io::Error::other("too many included files; check for a circular include"));
    }
    let content = untrusted_files::read(file, LIST_BYTES_MAX)
        .and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))?;
    for line in content.lines() {
        let mut words = line.split([' ', '=']).filter(|word| !word.is_empty());
        let includes = ["-r", "-c", "--requirement", "--constraint"];
        if words.next().is_some_and(|word| includes.contains(&word))
            && let Some(other) = words.next()
            && depth < 8
        {
            add_text(&file.with_file_name(other), text, depth + 1, files)?;
        }
    }
    text.extend(content.lines().flat_map(|line| [line, "\n"]));
    Ok(())
}

/// A command whose output goes into the log of the step.
fn command(program: &str, arguments: &[&str]) -> Command {
    let mut command = run_as::command(program);
    command.args(arguments);
    command
}

fn run(action: &str, command: &mut Command) -> Result<(), String> {
    let program = command.get_program().to_string_lossy().into_owned();
    // The build logs to stderr, so that stdout holds only the step's own output.
    let result = command.stdin(Stdio::null()).stdout(io::stderr()).status();
    match result {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(format!("failed to {action}; see the output above")),
        Err(error) => Err(format!("cannot start {program}: {error}; check that it is installed")),
    }
}

/// Builds the environment that the first argument describes, and becomes the step.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let description = arguments.next().unwrap_or_default();
    let built = serde_json::from_str::<VirtualEnvironment>(&description.to_string_lossy())
        .map_err(|error| format!("invalid environment specification: {error}"))
        .and_then(|environment| environment.build());
    let reason = match (built, arguments.next()) {
        (Err(reason), _) => reason,
        (Ok(()), None) => "no command to run".to_owned(),
        (Ok(()), Some(program)) => run_as::command(program).args(arguments).exec().to_string(),
    };
    eprintln!("dagmar: cannot set up the Python environment for this step: {reason}");
    ExitCode::from(BUILD_FAILED_EXIT_CODE)
}
