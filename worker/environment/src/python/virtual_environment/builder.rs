//! The builder: creates a virtual environment and installs its packages, with uv or with pip.
//!
//! It runs as the first program of a step, with the step's user, log and time limit, and then
//! executes the step's command. To reproduce a run, the packages are pinned to the versions that it
//! recorded.

use std::ffi::{OsStr, OsString};
use std::fs::{self, File};
use std::io;
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt, PermissionsExt};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode, Stdio};

use dagmar_storage::files::{self, AtomicFile, Durability};
use dagmar_storage::unsynced;
use dagmar_supervisor::launcher;
use dagmar_supervisor::variables::apply_deferred;
use rustix::fs::{FlockOperation, flock};
use rustix::io::Errno;

use super::installer_cache::UnsyncedBuild;
use super::lockfile::{LockFormat, MissingPackage};
use super::script::{SDK_PACKAGE, Script};
use super::{HASHES_FILE, VERSION_FILE, VIRTUAL_ENV, VirtualEnvironment, integrity};
use crate::host::remove_dir::remove_all;
use crate::host::run_as;
use crate::host::trial_records::with_path;
use crate::python::bytecode;
use crate::python::installer::{ANY_VERSION, Installer};
use crate::python::packages::site_dirs;

/// The exit code of a step whose environment could not be built.
const BUILD_FAILED_EXIT_CODE: u8 = 125;

/// The module that resolves editable packages in the project of each step. The SDK knows its name.
const PROJECT_LINK_FILE: &str = "_dagmar_project.py";
const PROJECT_LINK_SOURCE: &str = include_str!("project_link.py");

/// Fails unless the interpreter satisfies the specifier in its argument. uv checks that itself.
const CHECK_VERSION: &str = "import platform, sys
from pip._vendor.packaging.specifiers import SpecifierSet
version = platform.python_version()
if not SpecifierSet(sys.argv[1]).contains(version, prereleases=True):
    sys.exit(f'the script needs Python {sys.argv[1]}, not {version}; install it, or install uv')";

#[derive(Debug, thiserror::Error)]
enum BuildError {
    #[error("invalid environment specification: {0}")]
    InvalidSpecification(serde_json::Error),
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error(
        "installing from {} needs uv, which is not in PATH; install it on this host, or write a \
         requirements file with `uv export` and use that as `lockfile`, or set `python: false` \
         to use the packages of this host",
        .lockfile.file_name().unwrap_or_default().display()
    )]
    NeedsUv { lockfile: PathBuf },
    #[error("cannot confirm that uv.lock matches pyproject.toml; run `uv lock` to update it")]
    StaleUvLock,
    #[error(
        "uv.lock takes `{}` from {}, which this host lacks; move it into the project, or take \
         it from Git or an index",
        .0.name,
        .0.path
    )]
    MissingPathDependency(MissingPackage),
    #[error("cannot start {program}: {error}; check that it is installed")]
    CannotStart { program: String, error: io::Error },
    #[error("failed to {action}; see the output above")]
    CommandFailed { action: &'static str },
}

struct Builder<'a> {
    environment: &'a VirtualEnvironment,
    installer: Installer<'a>,
}

impl VirtualEnvironment {
    /// Builds the environment, unless another step did so meanwhile.
    fn build(&self) -> Result<(), BuildError> {
        let _lock = self.lock()?;
        if self.is_complete() {
            return Ok(());
        }
        let mut installer = Installer::new(&self.dir);
        if let Some(file) = self.file_that_needs_uv()
            && !installer.has_uv
        {
            return Err(BuildError::NeedsUv {
                lockfile: file.clone(),
            });
        }

        eprintln!("building the Python environment {}", self.dir.display());
        let unsynced = self.begin_build()?;
        installer.uv_cache = unsynced.replacement_cache.clone();
        let builder = Builder {
            environment: self,
            installer,
        };
        let built = builder.build();
        let synced = unsynced.sync();
        let version = built?;
        synced?;

        Ok(self.mark_complete(&version)?)
    }

    fn begin_build(&self) -> io::Result<UnsyncedBuild> {
        // A power failure must not leave the mark of an earlier build on the files of this one.
        let mark = self.dir.join(VERSION_FILE);
        if fs::remove_file(&mark).is_ok() {
            files::sync_parent(&mark)?;
        }
        UnsyncedBuild::begin(&self.dir)
    }

    fn mark_complete(&self, version: &[u8]) -> io::Result<()> {
        unsynced::mark_boot(&bytecode::boot_marker(&self.dir))?;
        // Written last and atomically, because other steps check for it without the lock.
        AtomicFile::write(&self.dir.join(VERSION_FILE), version, Durability::Full)?;
        Ok(())
    }

    fn file_that_needs_uv(&self) -> Option<&PathBuf> {
        match &self.script {
            Some(script) if script.needs_uv() => Some(&script.path),
            _ if self.format.is_some() => self.file.as_ref(),
            _ => None,
        }
    }

    fn lock(&self) -> io::Result<File> {
        // Another user who could open the lock could hold it.
        let parent = self.dir.parent().unwrap_or(&self.dir);
        fs::DirBuilder::new()
            .recursive(true)
            .mode(0o700)
            .create(parent)?;
        let path = self.dir.with_extension("lock");

        // Opening a named pipe would block every step that needs this environment.
        if fs::metadata(&path).is_ok_and(|metadata| !metadata.is_file()) {
            fs::remove_file(&path)?;
        }
        let lock = File::options()
            .create(true)
            .append(true)
            .mode(0o600)
            .open(path)?;
        flock(&lock, FlockOperation::LockExclusive)?;
        Ok(lock)
    }
}

impl Builder<'_> {
    /// Writes the files of the environment, and returns the version of its Python.
    fn build(&self) -> Result<Vec<u8>, BuildError> {
        if self.installer.has_uv
            && let Some(cache) = &self.installer.uv_cache
        {
            eprintln!(
                "dagmar: a reboot has interrupted an earlier build, so uv's cache may be damaged; \
                 using {} instead",
                cache.display()
            );
        }
        self.create()?;
        self.install()?;
        self.copy_local_packages()?;
        self.link_project()?;
        Ok(self.finish()?)
    }

    /// Creates an empty environment, with the Python that is closest to the pinned one.
    fn create(&self) -> Result<(), BuildError> {
        let VirtualEnvironment { pin, version, .. } = self.environment;
        if let Some(pinned) = pin.as_ref().map(|pin| pin.version.as_str()) {
            for close in self.installer.closest_versions(pinned) {
                if self.create_with(&close).is_ok() {
                    return Ok(());
                }
            }
            eprintln!("dagmar: Python {pinned} is unavailable; using another version");
        }
        match &self.environment.script {
            Some(script) if version.is_empty() => self.create_for(script),
            _ => self.create_with(version),
        }
    }

    fn create_for(&self, script: &Script) -> Result<(), BuildError> {
        if self.installer.has_uv || script.requires_python.is_empty() {
            return self.create_with(&script.requires_python);
        }
        self.create_with(ANY_VERSION)?;
        let mut python = run_as::command(self.environment.interpreter());
        python.args(["-I", "-c", CHECK_VERSION, &script.requires_python]);
        run("find a suitable Python", &mut python)
    }

    fn create_with(&self, version: &str) -> Result<(), BuildError> {
        let dir = &self.environment.dir;
        // Left by an interrupted build, or by a failed try with another version.
        if dir.exists() {
            remove_all(dir)?;
        }
        let mut create = self.installer.venv(version);
        // uv reads `requires-python` and `.python-version` there.
        create.current_dir(self.uv_project().unwrap_or(Path::new(".")));
        run("create the virtual environment", &mut create)
    }

    /// The directory of the `uv.lock`, if the packages come from one.
    fn uv_project(&self) -> Option<&Path> {
        let VirtualEnvironment { file, format, .. } = self.environment;
        if *format != Some(LockFormat::Uv) {
            return None;
        }
        file.as_ref()?.parent()
    }

    fn install(&self) -> Result<(), BuildError> {
        let environment = self.environment;
        if let Some(project) = self.uv_project() {
            return self.sync(project);
        }
        let packages = match &environment.script {
            Some(script) if script.needs_uv() => return self.sync_script(script),
            Some(script) => &script.dependencies,
            None => &environment.packages,
        };
        if environment.file.is_none() && packages.is_empty() {
            return Ok(());
        }

        let mut pip = self.pip_install();
        // A list that serves as a lockfile already names every package to install.
        let is_locked_list = environment.is_locked && environment.format.is_none();
        if is_locked_list {
            pip.arg("--no-deps");
        }
        pip.args(packages);
        if let Some(file) = &environment.file {
            pip.arg("-r").arg(file);
        }

        // Pass the pinned versions as constraints, so that the requirements still decide where each
        // package comes from: an index, a URL or a path.
        if let Some(pin) = &environment.pin
            && !environment.is_exact
        {
            let constraints = environment.dir.join("dagmar-constraints.txt");
            let lines = pin
                .packages
                .iter()
                .map(|(name, version)| format!("{name}=={version}\n"));
            fs::write(&constraints, lines.collect::<String>())?;
            return run(
                "install the recorded package versions",
                pip.arg("-c").arg(constraints),
            );
        }
        run("install the packages", &mut pip)
    }

    fn sync(&self, project: &Path) -> Result<(), BuildError> {
        let missing = &self.environment.missing;
        let lacks_sdk = missing.iter().any(|package| package.name == SDK_PACKAGE);
        let mut sync = self.uv_command(project, &["sync", "--all-packages"]);
        if lacks_sdk {
            // Steps get the SDK from their worker. uv cannot check the lockfile without its sources.
            sync.args(["--frozen", "--no-install-package", SDK_PACKAGE]);
        } else {
            sync.arg("--locked");
        }
        let Err(failure) = run("install the packages", &mut sync) else {
            return Ok(());
        };

        if let Some(package) = missing.iter().find(|package| package.name != SDK_PACKAGE) {
            return Err(BuildError::MissingPathDependency(package.clone()));
        }
        if lacks_sdk {
            return Err(failure);
        }
        // Find out whether a stale lockfile is the cause, which has a more helpful error.
        let check = self.uv_command(project, &["lock", "--check"]).output();
        if check.is_ok_and(|output| output.status.success()) {
            Err(failure)
        } else {
            Err(BuildError::StaleUvLock)
        }
    }

    fn sync_script(&self, script: &Script) -> Result<(), BuildError> {
        let environment = self.environment;
        let mut sync = self.uv_command(&environment.base, &["sync", "--active", "--no-editable"]);
        sync.env(VIRTUAL_ENV, &environment.dir);
        sync.args(["--no-install-package", SDK_PACKAGE]);
        sync.arg("--script").arg(&script.path);
        if script.is_locked {
            sync.arg("--locked");
        }
        run("install the packages", &mut sync)
    }

    fn uv_command(&self, project: &Path, arguments: &[&str]) -> Command {
        let mut uv = self.installer.uv(arguments);
        uv.arg("--python")
            .arg(self.environment.interpreter())
            .current_dir(project);
        uv.env("UV_PROJECT_ENVIRONMENT", &self.environment.dir)
            .env_remove("UV_FROZEN");
        uv
    }

    /// Installs local packages a second time, as fresh copies. The first installation may have only
    /// linked a package (`-e`), or have taken a build of older sources from uv's cache.
    fn copy_local_packages(&self) -> Result<(), BuildError> {
        let VirtualEnvironment { dir, copied, .. } = self.environment;
        for (number, package) in copied.iter().enumerate() {
            // Give setuptools an empty build directory. It would otherwise reuse stale files from
            // the package's own `build`.
            let settings = dir.join("setuptools.cfg");
            let text = format!("[build]\nbuild_base = {}/build/{number}\n", dir.display());
            fs::write(&settings, text)?;
            let mut pip = self.pip_install();
            pip.args(["--no-deps", "--force-reinstall"])
                .env("DIST_EXTRA_CONFIG", settings);
            run("install the packages", pip.arg(package))?;
        }
        Ok(())
    }

    /// Installs and runs [`PROJECT_LINK_FILE`], if the project has editable packages.
    fn link_project(&self) -> Result<(), BuildError> {
        let environment = self.environment;
        if !environment.links_project {
            return Ok(());
        }
        for site in site_dirs(&environment.dir) {
            let module = site.join(PROJECT_LINK_FILE);
            fs::write(&module, PROJECT_LINK_SOURCE)?;
            let mut python = run_as::command(environment.interpreter());
            run(
                "link the project",
                python
                    .arg("-I")
                    .arg(module)
                    .current_dir(&environment.project),
            )?;
        }
        Ok(())
    }

    fn pip_install(&self) -> Command {
        let mut pip = self.installer.pip("install");
        pip.current_dir(&self.environment.base);
        pip
    }

    /// Adds Dagmar's own files, and returns the version of Python.
    fn finish(&self) -> io::Result<Vec<u8>> {
        let dir = &self.environment.dir;
        // uv installs no pip, and steps would find the one of another Python.
        for pip in ["bin/pip", "bin/pip3"].map(|name| dir.join(name)) {
            if self.installer.has_uv && !pip.exists() {
                fs::write(&pip, "#!/bin/sh\nexec uv pip \"$@\"\n")?;
                fs::set_permissions(&pip, fs::Permissions::from_mode(0o755))?;
            }
        }

        let mut python = run_as::command(self.environment.interpreter());
        let version = python
            .args(["-IS", "-c", "import sys; print(sys.version.split()[0])"])
            .output()?;
        if !version.status.success() {
            return Err(io::Error::other(
                String::from_utf8_lossy(&version.stderr).into_owned(),
            ));
        }

        fs::write(
            dir.join(HASHES_FILE),
            serde_json::to_vec(&integrity::hashes(dir))?,
        )?;
        Ok(version.stdout)
    }
}

/// Runs a command whose output goes into the log of the step.
fn run(action: &'static str, command: &mut Command) -> Result<(), BuildError> {
    let program = command.get_program().to_string_lossy().into_owned();
    // The build logs to stderr, so that stdout holds only the step's own output.
    let result = command.stdin(Stdio::null()).stdout(io::stderr()).status();
    match result {
        Ok(status) if status.success() => Ok(()),
        Ok(_) => Err(BuildError::CommandFailed { action }),
        Err(error) => Err(BuildError::CannotStart { program, error }),
    }
}

/// The command of the step, or another of our launchers. Deferred variables are meant for the step
/// alone, so only the last launcher applies them.
fn next_command(program: &OsStr) -> Command {
    let mut command = run_as::command(program);
    let is_launcher = program == "/proc/self/exe";
    if !is_launcher {
        apply_deferred(&mut command);
    }
    command
}

/// Builds the environment that the first argument describes, and becomes the step.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let description = arguments.next().unwrap_or_default();
    let environment = serde_json::from_str::<VirtualEnvironment>(&description.to_string_lossy());
    let built = environment
        .map_err(BuildError::InvalidSpecification)
        .and_then(|environment| match environment.build() {
            Err(BuildError::Io(error)) => Err(with_path(&environment.dir)(error).into()),
            built => built,
        });
    if let Err(BuildError::CannotStart { .. } | BuildError::NeedsUv { .. }) = built {
        launcher::report_not_started(Errno::NOENT.raw_os_error());
    }
    let reason = match (built, arguments.next()) {
        (Err(error), _) => error.to_string(),
        (Ok(()), None) => "no command to run".to_owned(),
        (Ok(()), Some(program)) => next_command(&program).args(arguments).exec().to_string(),
    };
    eprintln!("dagmar: cannot set up the Python environment for this step: {reason}");
    ExitCode::from(BUILD_FAILED_EXIT_CODE)
}
