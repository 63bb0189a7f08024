//! Virtual environments for steps: one for each list of packages, built once.
//!
//! The first step that needs an environment builds it: its process starts as this program, executed
//! again as `builder`, and becomes the step when all packages are there. So the log of the step has
//! the output of the build, and a cancel or a time limit ends it like the step itself. Other steps
//! that need the same environment wait for a lock beside it.

mod builder;
mod installer_cache;
mod integrity;
mod local;
mod lockfile;
mod requirements;
mod script;

use std::ffi::OsString;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

pub use builder::main;
use dagmar_storage::package_files::{self, LIST_BYTES_MAX};
use dagmar_storage::unsynced;
use dagmar_supervisor::sync::lock;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::graph::{PythonEnvironment, PythonPin, Task};
use dagmar_types::host_environment::PythonInstallation;
use dagmar_types::ids::Digest;
use serde::{Deserialize, Serialize};

use self::integrity::PackageHashes;
use self::local::{LocalPackage, PackageLink};
use self::lockfile::{LockFormat, MissingPackage};
use self::requirements::Requirements;
use self::script::Script;
use crate::host::{run_as, untrusted_files};
use crate::python::{bytecode, packages};

/// The first argument that makes a program the builder of an environment.
pub const ARGUMENT: &str = "__virtual-environment";

/// The variable that names an active virtual environment.
pub const VIRTUAL_ENV: &str = "VIRTUAL_ENV";

/// The file with the version of Python. An environment gets it once it is complete and synced.
const VERSION_FILE: &str = "dagmar-python.txt";
const VERSION_BYTES_MAX: u64 = 64;

/// The file with the hash of each package, as it was installed.
const HASHES_FILE: &str = "dagmar-hashes.json";

/// Environments that this process has verified.
static VERIFIED: Mutex<SortedSet<PathBuf>> = Mutex::new(SortedSet::new());

/// The environment that a task describes, if any; or the reason why it cannot have it.
pub type ResolvedEnvironment = Result<Option<VirtualEnvironment>, ResolveError>;

/// A file that decides the packages of an environment cannot be read.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ResolveError {
    #[error("cannot read the requirements in {name}: {error}")]
    Requirements { name: String, error: Arc<io::Error> },
    #[error("cannot read the local package {}: {error}", .path.display())]
    LocalPackage {
        path: PathBuf,
        error: Arc<io::Error>,
    },
}

/// The environment of a task, as its executor describes it to the builder.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct VirtualEnvironment {
    dir: PathBuf,
    version: String,
    packages: Vec<String>,
    /// The file of the requirements or the lockfile.
    file: Option<PathBuf>,
    /// The format of `file`; None for a list such as `requirements.txt`.
    format: Option<LockFormat>,
    /// Takes the place of `file` if the requirements are in the header of a script.
    script: Option<Script>,
    /// Whether the task names its file as `lockfile`, and not as `requirements`.
    is_locked: bool,
    /// Whether the file leaves no version open, and the installer would refuse constraints.
    is_exact: bool,
    /// The versions of an earlier run that is being reproduced.
    pin: Option<Pin>,
    /// The directory to which paths of packages are relative.
    base: PathBuf,
    project: PathBuf,
    /// The directories of packages of which the environment gets copies.
    copied: Vec<PathBuf>,
    missing: Vec<MissingPackage>,
    /// Whether it has editable packages that each step finds in its own project.
    pub links_project: bool,
    /// Whether the environment was complete when it was inspected.
    #[serde(skip)]
    pub is_built: bool,
}

/// A [`PythonPin`] on the builder's command line.
#[derive(Clone, Debug, Serialize, Deserialize)]
struct Pin {
    version: String,
    packages: SortedMap<String, String>,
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
        let Some(requested) = &task.environment.python else {
            return Ok(None);
        };
        run_as::impersonate(|| Self::inspect(task, requested, directory, is_copy, cache_dir))
            .map(Some)
    }

    fn inspect(
        task: &Task,
        requested: &PythonEnvironment,
        directory: &Path,
        is_copy: bool,
        cache_dir: &Path,
    ) -> Result<Self, ResolveError> {
        let PythonEnvironment {
            version,
            packages,
            requirements,
            lockfile,
            pin,
        } = requested;
        let is_locked = !lockfile.is_empty();
        let name = if is_locked { lockfile } else { requirements };
        let base = directory.join(&task.environment.base_dir);
        let path = package_files::named_by(task).map(|path| directory.join(path));

        let settings = format!("{version}\n{is_locked}\n{}\n", packages.join("\n"));
        let Requirements {
            content,
            file,
            format,
            script,
            local,
            missing,
        } = Requirements::read(path, packages, directory, &base, is_copy).map_err(|error| {
            ResolveError::Requirements {
                name: name.clone(),
                error: Arc::new(error),
            }
        })?;
        let has_hashes = settings.contains("--hash") || content.contains("--hash");
        let identity = [settings, content, fingerprints(&local)?].concat();

        let links_project = local
            .iter()
            .any(|package| matches!(package.link, Some(PackageLink::Relative(_))));
        let copied = local
            .into_iter()
            .filter(|package| package.link.is_none() && package.path.is_dir());
        let mut environment = Self {
            dir: cache_dir.join(directory_name(&identity)),
            version: version.clone(),
            packages: packages.clone(),
            file,
            format,
            script,
            is_locked,
            is_exact: format.is_some() || has_hashes,
            pin: None,
            base,
            project: directory.to_owned(),
            copied: copied.map(|package| package.path).collect(),
            missing,
            links_project,
            is_built: false,
        };

        if let Some(pin) = pin {
            environment.apply_pin(pin, &identity, cache_dir);
        }
        environment.is_built = environment.is_complete();
        Ok(environment)
    }

    /// Selects the versions of a run that is being reproduced. The ordinary environment is used if
    /// it still has them. Otherwise there is a separate one, whose identity includes the pin.
    fn apply_pin(&mut self, pin: &PythonPin, identity: &str, cache_dir: &Path) {
        if self.satisfies(pin) {
            return;
        }
        let pinned_packages = pin.requirements().join("\n");
        let pinned_identity = format!("{identity}\0{}\0{pinned_packages}", pin.version);
        self.dir = cache_dir.join(directory_name(&pinned_identity));
        self.pin = Some(Pin {
            version: pin.version.clone(),
            packages: pin.packages.clone(),
        });
    }

    fn satisfies(&self, pin: &PythonPin) -> bool {
        if !self.is_complete() {
            return false;
        }
        let installed = Self::installation(&self.dir).and_then(|installation| installation.pin());
        installed.as_ref() == Some(pin)
    }

    /// The versions in the environment in `dir`; None unless it was built completely.
    pub fn installation(dir: &Path) -> Option<PythonInstallation> {
        let version = untrusted_files::read(&dir.join(VERSION_FILE), VERSION_BYTES_MAX).ok()?;
        Some(PythonInstallation {
            version: String::from_utf8_lossy(&version).trim().to_owned(),
            packages: packages::installed(&packages::site_dirs(dir)),
            is_managed: true,
        })
    }

    pub fn dir(&self) -> &Path {
        &self.dir
    }

    /// The variables that make this the active environment of a task.
    pub fn variables(
        &self,
        task: &Task,
        inherited: &[(OsString, OsString)],
    ) -> [(String, Vec<u8>); 2] {
        let declared = task.environment.env.iter().find(|(name, _)| name == "PATH");
        let inherited = inherited.iter().find(|(name, _)| name == "PATH");
        let rest = declared
            .map(|(_, path)| path.as_bytes())
            .or(inherited.map(|(_, path)| path.as_bytes()));
        let dir = self.dir.as_os_str().as_bytes();
        let path = [
            dir,
            b"/bin:",
            rest.unwrap_or(b"/usr/local/bin:/usr/bin:/bin"),
        ]
        .concat();
        [
            (VIRTUAL_ENV.to_owned(), dir.to_vec()),
            ("PATH".to_owned(), path),
        ]
    }

    pub fn interpreter(&self) -> PathBuf {
        self.dir.join("bin/python")
    }

    /// Whether the environment is complete, and neither its interpreter nor a package has been
    /// removed or changed since.
    fn is_complete(&self) -> bool {
        self.dir.join(VERSION_FILE).is_file() && self.interpreter().exists() && self.has_packages()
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

        let Ok(recorded) = serde_json::from_slice::<PackageHashes>(&recorded) else {
            return false;
        };
        let actual = integrity::hashes(&self.dir);
        let has_all = recorded
            .iter()
            .all(|(name, hash)| actual.get(name) == Some(hash));
        if !has_all {
            return false;
        }

        // Damaged bytecode that cannot be removed only fails the steps that import it.
        if let Err(error) = self.discard_unsynced_bytecode() {
            tracing::warn!("cannot remove bytecode in {}: {error}", self.dir.display());
        }
        lock(&VERIFIED).insert(self.dir.clone());
        true
    }

    /// After a reboot, removes the bytecode that steps have added since the build.
    fn discard_unsynced_bytecode(&self) -> io::Result<()> {
        unsynced::once_per_boot(&bytecode::boot_marker(&self.dir), || {
            let built_at = self.dir.join(VERSION_FILE).metadata()?.modified()?;
            bytecode::discard_since(&self.dir, built_at)
        })
    }

    /// The first words of the builder's command line; those of the task follow.
    pub fn argv_prefix(&self) -> [String; 3] {
        let program = "/proc/self/exe".to_owned();
        [
            program,
            ARGUMENT.to_owned(),
            serde_json::to_string(self).unwrap_or_default(),
        ]
    }
}

/// The directory of all environments, which the workers of a user share.
pub fn cache_dir(inherited: &[(OsString, OsString)], fallback: &Path) -> PathBuf {
    let variable = |requested: &str| {
        let (_, path) = inherited
            .iter()
            .find(|(name, path)| name == requested && !path.is_empty())?;
        Some(PathBuf::from(path))
    };
    let cache = variable("XDG_CACHE_HOME").or(variable("HOME").map(|home| home.join(".cache")));
    cache
        .unwrap_or_else(|| fallback.to_owned())
        .join("dagmar")
        .join("python")
}

/// The name of an environment's directory. `identity` is everything that decides its packages.
fn directory_name(identity: &str) -> String {
    Digest::of(identity.as_bytes()).to_string()[..32].to_owned()
}

fn fingerprints(packages: &[LocalPackage]) -> Result<String, ResolveError> {
    let fingerprint = |package: &LocalPackage| {
        package
            .fingerprint()
            .map_err(|error| ResolveError::LocalPackage {
                path: package.path.clone(),
                error: Arc::new(error),
            })
    };
    packages.iter().map(fingerprint).collect()
}

fn read_text(file: &Path) -> io::Result<String> {
    untrusted_files::read(file, LIST_BYTES_MAX)
        .and_then(|bytes| String::from_utf8(bytes).map_err(io::Error::other))
        .map_err(|error| io::Error::new(error.kind(), format!("{}: {error}", file.display())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_directory_named_like_the_python_version_is_not_a_package() {
        let directory = tempfile::TempDir::new().unwrap();
        let project = directory.path();
        std::fs::create_dir(project.join("3.12")).unwrap();
        let requested = PythonEnvironment {
            version: "3.12".to_owned(),
            ..PythonEnvironment::default()
        };

        let inspected =
            VirtualEnvironment::inspect(&Task::default(), &requested, project, false, project);
        assert!(inspected.unwrap().copied.is_empty());
    }
}
