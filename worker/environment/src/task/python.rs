//! Command lines for Python steps, and the choice of their interpreter.
//!
//! The worker embeds the Python SDK and writes it to disk, so that users do not have to install it.

use std::ffi::OsString;
use std::fs::DirBuilder;
use std::os::unix::ffi::OsStrExt;
use std::os::unix::fs::{DirBuilderExt, MetadataExt, lchown};
use std::path::{Path, PathBuf};
use std::sync::LazyLock;
use std::{fs, io};

use dagmar_storage::files::{AtomicFile, Durability};
use dagmar_storage::trace::BYTECODE_DIR;
use dagmar_storage::{regular_file, unsynced};
use dagmar_supervisor::packed::PackedStrings;
use dagmar_types::collections::SortedSet;
use dagmar_types::graph::{Notebook, PythonFunction, ReturnKind, Task};
use dagmar_types::ids::Digest;
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::project_path;

use crate::host::remove_dir::remove_or_warn;
use crate::host::run_as;
use crate::python::bytecode;
use crate::python::virtual_environment::{
    self, ResolvedEnvironment, VIRTUAL_ENV, VirtualEnvironment,
};

/// The modules in `sdk/python/src/dagmar`, as pairs of path and content. `build.rs` lists them.
const PACKAGE: &[(&str, &str)] = &include!(concat!(env!("OUT_DIR"), "/python_modules.rs"));

/// Installed as each of `ALIASES`, so that scripts can import `magnus` and `runnable`.
const ALIAS_SHIM: &str = include_str!("../../../../sdk/python/src/dagmar/compat/alias_shim.py");
const ALIASES: [&str; 2] = ["magnus.py", "runnable.py"];

/// In the library: the modules that adapt every Python in a traced step to the tracer.
pub const STARTUP_DIR: &str = "dagmar/runtime/startup";

/// In the library: the hooks through which every Python in a step learns about its share of a GPU.
pub const GPU_HOOKS_DIR: &str = "dagmar/runtime/gpus/hooks";

/// In the library: the plugin for MLflow's client, for the steps of a run with a tracker.
pub(super) const TRACKING_DIR: &str = "dagmar/runtime/tracking";
/// The files there through which MLflow finds it. Without a version in the name of their directory,
/// the plugin is not recorded among the packages of a step.
const TRACKING_METADATA: [(&str, &str); 2] = [
    (
        "dagmar_mlflow.dist-info/METADATA",
        "Metadata-Version: 2.1\nName: dagmar-mlflow\nVersion: 1\n",
    ),
    (
        "dagmar_mlflow.dist-info/entry_points.txt",
        "[mlflow.default_experiment_provider]\ndagmar = _dagmar_mlflow:Plugin\n",
    ),
];

/// The worker's installation of the Python SDK.
pub struct PythonSdk {
    /// The directory that holds the package `dagmar`.
    library: PathBuf,
    /// The worker's own directory for Python.
    own_dir: PathBuf,
    /// The virtual environment in which the worker was started.
    virtual_env: Option<PathBuf>,
    /// The directory of the environments that are built for steps; all workers of a user share it.
    environments: PathBuf,
    /// The project of the trials that have no copy.
    in_place: PathBuf,
}

/// The directory in which the processes of this user share the package, and with it its bytecode.
/// None if there is no such directory that only this user controls.
pub fn shared_library_dir(inherited: &[(OsString, OsString)]) -> Option<PathBuf> {
    // Under `sudo`, new files belong to the caller, and steps run as somebody else.
    if inherited.iter().any(|(name, _)| name == "SUDO_UID") {
        return None;
    }
    // Without a home directory, the empty fallback gives a relative path, which is refused below.
    let dir = virtual_environment::cache_dir(inherited, Path::new("")).with_file_name("sdk");
    let user = rustix::process::geteuid().as_raw();
    // The directory, or its nearest existing ancestor, is ours and not world-writable.
    let is_own = |dir: &Path| {
        let nearest = dir.ancestors().find_map(|dir| dir.metadata().ok());
        nearest.is_some_and(|metadata| metadata.uid() == user && metadata.mode() & 0o002 == 0)
    };
    if dir.is_relative() || !is_own(&dir) {
        return None;
    }

    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&dir)
        .ok()?;

    // The home directory may be in a repository.
    write_missing(&dir.join(".gitignore"), "*\n").ok()?;
    dir.canonicalize().ok().filter(|dir| is_own(dir))
}

/// Writes those files of the package that `parent` lacks, and returns the library. Several
/// processes may do so at once.
fn install_library(parent: &Path) -> io::Result<PathBuf> {
    // Versioned, because steps can outlive an upgrade of the worker.
    static VERSION: LazyLock<String> = LazyLock::new(|| {
        let files = PACKAGE.iter().chain(&TRACKING_METADATA);
        let texts = files.flat_map(|(name, text)| [*name, *text]);
        let all: Vec<&str> = texts.chain([ALIAS_SHIM]).collect();
        format!("{:.16}", Digest::of(all.join("\0").as_bytes()))
    });
    let library = parent.join(&*VERSION);
    for &(name, text) in PACKAGE {
        write_missing(&library.join("dagmar").join(name), text)?;
    }

    for name in ALIASES {
        write_missing(&library.join(name), ALIAS_SHIM)?;
    }
    for (name, text) in TRACKING_METADATA {
        write_missing(&library.join(TRACKING_DIR).join(name), text)?;
    }
    prepare_bytecode_dirs(&library)?;
    fs::canonicalize(library)
}

/// Lets steps write the bytecode of the library, and discards what a power failure may have damaged.
///
/// Only their interpreters can compile it, and the worker must not run those with its own rights.
/// Each tenant has its own library, so what a step writes there reaches no other user.
fn prepare_bytecode_dirs(library: &Path) -> io::Result<()> {
    let mut dirs = SortedSet::new();
    dirs.insert(library.join(BYTECODE_DIR));
    for (name, _) in PACKAGE {
        let source = library.join("dagmar").join(name);
        dirs.insert(source.with_file_name(BYTECODE_DIR));
    }

    unsynced::once_per_boot(&bytecode::boot_marker(library), || {
        for dir in &dirs {
            // What a step leaves must not keep the worker from starting.
            remove_or_warn(dir);
        }
        Ok(())
    })?;

    for dir in &dirs {
        fs::create_dir_all(dir)?;
        if let Some(user) = run_as::current() {
            lchown(dir, Some(user.uid), Some(user.gid))?;
        }
    }
    Ok(())
}

/// Writes a file unless it exists with the right content. A power failure may have damaged it.
fn write_missing(path: &Path, text: &str) -> io::Result<()> {
    let found =
        regular_file::open(path).and_then(|file| regular_file::read(file, text.len() as u64));
    if found.is_ok_and(|found| found == text.as_bytes()) {
        return Ok(());
    }
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent)?;
    }
    AtomicFile::write(path, text.as_bytes(), Durability::None).map(drop)
}

impl PythonSdk {
    /// Installs the package in `shared`, or else in the worker's directory `root`.
    pub fn install(
        root: &Path,
        shared: Option<&Path>,
        inherited: &[(OsString, OsString)],
    ) -> io::Result<PythonSdk> {
        let own_dir = root.join("python");
        fs::create_dir_all(&own_dir)?;
        let own_dir = fs::canonicalize(own_dir)?;

        let library = match shared.map(install_library) {
            Some(Ok(library)) => library,
            Some(Err(_)) | None => install_library(&own_dir)?,
        };
        let virtual_env = inherited
            .iter()
            .find(|(name, _)| name == VIRTUAL_ENV)
            .map(|(_, path)| PathBuf::from(path));
        let environments = virtual_environment::cache_dir(inherited, root);
        Ok(PythonSdk {
            library,
            own_dir,
            virtual_env,
            environments,
            in_place: PathBuf::new(),
        })
    }

    /// The interpreter of the tasks that select none.
    pub fn default_interpreter(&self) -> PathBuf {
        self.interpreter(None, &Task::default(), &self.in_place, None)
    }

    /// The library as a container engine finds it. The engine can read the worker's directory, but
    /// may have no access to the user's.
    pub fn library_to_mount(&self) -> io::Result<PathBuf> {
        install_library(&self.own_dir)
    }

    /// Sets the project directory of the trials that run in place.
    pub fn in_place(self, project: &Path) -> PythonSdk {
        PythonSdk {
            in_place: project.to_owned(),
            ..self
        }
    }

    /// The directory that holds the package `dagmar`.
    pub fn library(&self) -> &Path {
        &self.library
    }

    /// The virtual environment of a task that runs in place. Other tasks get theirs from their
    /// workspace.
    pub fn environment(&self, task: &Task) -> ResolvedEnvironment {
        let is_copy = false;
        VirtualEnvironment::for_task(task, &self.in_place, is_copy, &self.environments)
    }

    /// The command line for a function of the project in `directory`, and its interpreter. None if
    /// a word holds a NUL.
    pub fn function_argv(
        &self,
        function: &PythonFunction,
        task: &Task,
        directory: &Path,
        environment: Option<&VirtualEnvironment>,
    ) -> Option<(PackedStrings, String)> {
        let mode = if function.is_reducer {
            "reducer"
        } else {
            "function"
        };

        let interpreter = self.interpreter(
            function.interpreter.as_deref(),
            task,
            directory,
            environment,
        );
        let aliases = function.import_as.join(",");
        let mut argv = vec![&*function.path, &aliases, function.conversion.as_str()];
        argv.extend(function.python_values.iter().map(String::as_str));
        self.pack(&interpreter, mode, &argv, task)
    }

    /// The same for a notebook.
    pub fn notebook_argv(
        &self,
        notebook: &Notebook,
        task: &Task,
        directory: &Path,
        environment: Option<&VirtualEnvironment>,
    ) -> Option<(PackedStrings, String)> {
        let Notebook {
            path,
            output_path,
            output_tag,
            interpreter,
            import_as,
            conversion,
        } = notebook;
        let interpreter = self.interpreter(interpreter.as_deref(), task, directory, environment);
        let argv: [&str; 5] = [
            path,
            &import_as.join(","),
            output_path,
            output_tag,
            conversion.as_str(),
        ];
        self.pack(&interpreter, "notebook", &argv, task)
    }

    /// Builds `INTERPRETER main.py MODE ARGUMENTS...`, followed by `name=kind` for each value that
    /// the task returns.
    fn pack(
        &self,
        interpreter: &Path,
        mode: &str,
        arguments: &[&str],
        task: &Task,
    ) -> Option<(PackedStrings, String)> {
        let mut argv = PackedStrings::new();
        let program = self.library.join("dagmar/runtime/main.py");
        let mut is_valid = argv.push(interpreter.as_os_str().as_bytes())
            && argv.push(program.as_os_str().as_bytes())
            && argv.push(mode.as_bytes());
        for word in arguments {
            is_valid &= argv.push(word.as_bytes());
        }
        for declared in &task.returns {
            let kind = match (declared.kind, declared.declared_type) {
                (_, ParameterKind::File) => "file",
                (_, ParameterKind::Dir) => "dir",
                (ReturnKind::Value, ParameterKind::List) => "list",
                (ReturnKind::Value, scalar) if scalar != ParameterKind::Any => "json",
                (kind, _) => kind.as_str(),
            };
            is_valid &= argv.push(format!("{}={kind}", declared.name).as_bytes());
        }
        is_valid.then(|| (argv, interpreter.display().to_string()))
    }

    /// The interpreter of a task; `configured` comes from the step, the file or the worker.
    pub(super) fn interpreter(
        &self,
        configured: Option<&str>,
        task: &Task,
        directory: &Path,
        environment: Option<&VirtualEnvironment>,
    ) -> PathBuf {
        if let Some(configured) = configured {
            let path = directory.join(project_path::from_root(
                &task.environment.base_dir,
                configured,
            ));
            return match virtual_env_interpreter(&path) {
                Some(python) => python,
                None if configured.contains('/') => path,
                // A name such as `python3.12`, to be found in PATH.
                None => configured.into(),
            };
        }

        if task.environment.container.is_some() {
            return "python3".into();
        }
        if let Some(environment) = environment {
            return environment.interpreter();
        }

        let declared = task.environment.variable(VIRTUAL_ENV);
        let active = declared
            .map(|path| directory.join(path))
            .or(self.virtual_env.clone());
        active
            .and_then(|path| virtual_env_interpreter(&path))
            .unwrap_or_else(|| "python3".into())
    }
}

fn virtual_env_interpreter(path: &Path) -> Option<PathBuf> {
    let names = ["bin/python3", "bin/python"];
    names
        .iter()
        .map(|name| path.join(name))
        .find(|python| run_as::impersonate(|| python.exists()))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[track_caller]
    fn check(python: &PythonSdk, configured: Option<&str>, env: &[(&str, &str)], expected: &Path) {
        let mut task = Task::default();
        let env = env
            .iter()
            .map(|(name, value)| (name.to_string(), value.to_string()));
        task.environment.env = env.collect();
        let project = python.library.join("project");
        assert_eq!(
            python.interpreter(configured, &task, &project, None),
            expected
        );
    }

    #[test]
    fn the_step_then_the_environment_chooses_the_interpreter() {
        let directory = TempDir::new().unwrap();
        let root = fs::canonicalize(directory.path()).unwrap();
        for dir in ["project/.venv", "active"] {
            fs::create_dir_all(root.join(dir).join("bin")).unwrap();
            fs::write(root.join(dir).join("bin/python3"), "").unwrap();
        }

        let python = |virtual_env: Option<&str>| PythonSdk {
            in_place: PathBuf::new(),
            library: root.clone(),
            own_dir: root.clone(),
            virtual_env: virtual_env.map(|name| root.join(name)),
            environments: root.join("environments"),
        };

        let local = root.join("project/.venv/bin/python3");
        let active = root.join("active/bin/python3");
        check(&python(None), None, &[], Path::new("python3"));
        check(&python(Some("gone")), None, &[], Path::new("python3"));
        check(&python(Some("active")), None, &[], &active);
        check(
            &python(Some("active")),
            None,
            &[("VIRTUAL_ENV", ".venv")],
            &local,
        );
        check(&python(Some("active")), Some(".venv"), &[], &local);
        check(
            &python(Some("active")),
            Some("python3.12"),
            &[],
            Path::new("python3.12"),
        );
        check(
            &python(None),
            Some("./bin/py"),
            &[],
            &root.join("project/./bin/py"),
        );
        check(
            &python(None),
            Some("/opt/python"),
            &[],
            Path::new("/opt/python"),
        );
    }

    #[test]
    fn workers_share_one_library_and_repair_it() {
        let directory = TempDir::new().unwrap();
        let root = directory.path();
        let home = [("HOME".into(), root.into())];
        let shared = shared_library_dir(&home).unwrap();
        let install = |name| PythonSdk::install(&root.join(name), Some(&shared), &home).unwrap();
        let first = install("a");
        let path = |name: &str| first.library.join("dagmar").join(name);
        let inode = || path("__init__.py").metadata().unwrap().ino();
        let intact = inode();
        fs::remove_dir_all(path("runtime")).unwrap();
        fs::write(path("errors.py"), "").unwrap();
        let second = install("b");
        assert!(second.library == first.library && first.library.starts_with(&shared));

        for &(name, text) in PACKAGE {
            assert_eq!(fs::read_to_string(path(name)).unwrap(), text);
        }
        assert_eq!(inode(), intact);
        assert_ne!(first.own_dir, second.own_dir);
    }

    #[test]
    fn without_a_usable_cache_the_worker_has_its_own_library() {
        let directory = TempDir::new().unwrap();
        let file = directory.path().join("file");
        fs::write(&file, "").unwrap();
        let sudo = [
            ("HOME".into(), directory.path().into()),
            ("SUDO_UID".into(), "1".into()),
        ];
        for inherited in [&[][..], &[("HOME".into(), file.clone().into())], &sudo] {
            assert_eq!(shared_library_dir(inherited), None);
        }
        let python = PythonSdk::install(directory.path(), Some(&file), &[]).unwrap();
        assert_eq!(python.library, python.library_to_mount().unwrap());
    }

    #[test]
    fn every_module_of_the_sdk_is_embedded() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../sdk/python/src/dagmar");
        let mut directories = vec![source.clone()];
        let mut modules = Vec::new();
        while let Some(directory) = directories.pop() {
            for entry in fs::read_dir(directory).unwrap() {
                let path = entry.unwrap().path();
                if path.is_dir() {
                    directories.push(path);
                } else if path.extension().is_some_and(|extension| extension == "py") {
                    modules.push(path.strip_prefix(&source).unwrap().display().to_string());
                }
            }
        }

        modules.retain(|name| name != "compat/alias_shim.py");
        let embedded = PACKAGE.iter().map(|(name, _)| (*name).to_owned());
        assert_eq!(
            SortedSet::from_iter(modules),
            SortedSet::from_iter(embedded)
        );
    }
}
