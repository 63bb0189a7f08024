//! Python functions as processes: the program that calls them, and the interpreter that runs it.
//!
//! The program and the API for steps are pure Python. The worker carries them along and writes them
//! to its own directory, so that nothing has to be installed.

use std::ffi::OsString;
use std::fs;
use std::io;
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use dagmar_common::graph::{Notebook, PythonFunction, Task};
use dagmar_common::ids::Digest;
use dagmar_supervisor::packed::Packed;

use crate::tenant;
use crate::virtual_environment::{self, Inspected, VIRTUAL_ENV, VirtualEnvironment};

/// Declares the files of `sdk/python/src/dagmar` with their texts.
macro_rules! package {
    ($($name:literal,)*) => {
        [$(($name, include_str!(concat!("../../../sdk/python/src/dagmar/", $name))),)*]
    };
}

const PACKAGE: [(&str, &str); 38] = package![
    "__init__.py",
    "_ahead.py",
    "_ancestors.py",
    "_anew.py",
    "_api.py",
    "_casts.py",
    "_child.py",
    "_compiled.py",
    "_effects.py",
    "_errors.py",
    "_events.py",
    "_familiar.py",
    "_files.py",
    "_function.py",
    "_hints.py",
    "_links.py",
    "_main.py",
    "_metrics.py",
    "_notebook.py",
    "_objects.py",
    "_parameters.py",
    "_parent.py",
    "_pipeline.py",
    "_places.py",
    "_program.py",
    "_records.py",
    "_reduce.py",
    "_rehearsal.py",
    "_runs.py",
    "_search.py",
    "_seeds.py",
    "_steps.py",
    "_task.py",
    "_thrift.py",
    "_warm.py",
    "_yaml.py",
    "names.py",
    "sdk.py",
];

/// The text of modules that have the names of Dagmar's ancestors, which scripts import.
const STAND_IN: &str = include_str!("../../../sdk/python/src/dagmar/_stand_in.py");
const STAND_INS: [&str; 2] = ["magnus.py", "runnable.py"];

/// The Python side of a worker.
pub struct Python {
    /// The directory that holds the package `dagmar`.
    library: PathBuf,
    /// The virtual environment in which the worker was started.
    virtual_env: Option<PathBuf>,
    /// The folder of the environments that are built for steps; all workers of a user share it.
    environments: PathBuf,
    /// The project of the trials that have no copy.
    in_place: PathBuf,
}

impl Python {
    /// Writes the package to the worker's directory, unless it is there.
    pub fn install(root: &Path, inherited: &[(OsString, OsString)]) -> io::Result<Python> {
        let texts = PACKAGE.iter().flat_map(|(name, text)| [*name, *text]);
        let all: Vec<&str> = texts.chain([STAND_IN]).collect();
        // Steps that outlive a worker go on with the package that they began with.
        let version = Digest::of(all.join("\0").as_bytes()).to_string();
        let library = root.join("python").join(&version[..16]);
        if !library.exists() {
            let unfinished = root.join("python").join("unfinished");
            fs::create_dir_all(unfinished.join("dagmar"))?;
            for (name, text) in PACKAGE {
                fs::write(unfinished.join("dagmar").join(name), text)?;
            }
            for name in STAND_INS {
                fs::write(unfinished.join(name), STAND_IN)?;
            }
            fs::rename(&unfinished, &library)?;
        }
        let is_it = |(name, _): &&(OsString, OsString)| name == VIRTUAL_ENV;
        let virtual_env = inherited.iter().find(is_it).map(|(_, path)| PathBuf::from(path));
        let environments = virtual_environment::place(inherited, root);
        let (library, in_place) = (fs::canonicalize(library)?, PathBuf::new());
        Ok(Python { library, virtual_env, environments, in_place })
    }

    /// Names the project that outlives its trials.
    pub fn in_place(self, project: &Path) -> Python {
        Python { in_place: project.to_owned(), ..self }
    }

    /// The directory that holds the package `dagmar`.
    pub fn library(&self) -> &Path {
        &self.library
    }

    /// The virtual environment of a task that runs in place. That of any other comes with its
    /// workspace.
    pub fn environment(&self, task: &Task) -> Inspected {
        VirtualEnvironment::of(task, (&self.in_place, false), &self.environments)
    }

    /// The command line for a function of the project in `directory`, and its interpreter. None if
    /// a word holds a NUL.
    pub fn words(
        &self,
        function: &PythonFunction,
        task: &Task,
        directory: &Path,
        environment: Option<&VirtualEnvironment>,
    ) -> Option<(Packed, String)> {
        let program = if function.reduces { "_reduce.py" } else { "_main.py" };
        let interpreter =
            self.interpreter(function.interpreter.as_deref(), task, directory, environment);
        let words = [&function.path, &function.import_as.join(",")];
        self.pack(&interpreter, program, &words, task)
    }

    /// The same for a notebook.
    pub fn notebook_words(
        &self,
        notebook: &Notebook,
        task: &Task,
        directory: &Path,
        environment: Option<&VirtualEnvironment>,
    ) -> Option<(Packed, String)> {
        let Notebook { path, output_path, output_tag, interpreter, import_as } = notebook;
        let interpreter = self.interpreter(interpreter.as_deref(), task, directory, environment);
        let words = [path, &import_as.join(","), output_path, output_tag];
        self.pack(&interpreter, "_notebook.py", &words, task)
    }

    fn pack(
        &self,
        interpreter: &Path,
        program: &str,
        own: &[&String],
        task: &Task,
    ) -> Option<(Packed, String)> {
        let mut words = Packed::new();
        let program = self.library.join("dagmar").join(program);
        let mut is_whole = words.push(interpreter.as_os_str().as_bytes())
            && words.push(program.as_os_str().as_bytes())
            && own.iter().all(|word| words.push(word.as_bytes()));
        for one in &task.returns {
            is_whole &= words.push(format!("{}={}", one.name, one.kind.word()).as_bytes());
        }
        is_whole.then(|| (words, interpreter.display().to_string()))
    }

    /// The interpreter of a task; the step, the file or the worker has `chosen` it.
    pub(super) fn interpreter(
        &self,
        chosen: Option<&str>,
        task: &Task,
        directory: &Path,
        environment: Option<&VirtualEnvironment>,
    ) -> PathBuf {
        if let Some(chosen) = chosen {
            let path = directory.join(chosen);
            return match in_virtual_env(&path) {
                Some(python) => python,
                None if chosen.contains('/') => path,
                // A name such as `python3.12`, to be found in PATH.
                None => chosen.into(),
            };
        }
        if task.surroundings.container.is_some() {
            return "python3".into();
        }
        if let Some(environment) = environment {
            return environment.interpreter();
        }
        let own = task.surroundings.env.iter().find(|(name, _)| name == VIRTUAL_ENV);
        let active = own.map(|(_, path)| directory.join(path)).or(self.virtual_env.clone());
        active.and_then(|path| in_virtual_env(&path)).unwrap_or_else(|| "python3".into())
    }
}

fn in_virtual_env(path: &Path) -> Option<PathBuf> {
    let names = ["bin/python3", "bin/python"];
    names.iter().map(|name| path.join(name)).find(|python| tenant::act(|| python.exists()))
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[track_caller]
    fn check(python: &Python, chosen: Option<&str>, env: &[(&str, &str)], expected: &Path) {
        let mut task = Task::default();
        let env = env.iter().map(|(name, value)| (name.to_string(), value.to_string()));
        task.surroundings.env = env.collect();
        let project = python.library.join("project");
        assert_eq!(python.interpreter(chosen, &task, &project, None), expected);
    }

    #[test]
    fn the_step_then_the_environment_chooses_the_interpreter() {
        let directory = TempDir::new().unwrap();
        let root = fs::canonicalize(directory.path()).unwrap();
        for place in ["project/.venv", "active"] {
            fs::create_dir_all(root.join(place).join("bin")).unwrap();
            fs::write(root.join(place).join("bin/python3"), "").unwrap();
        }
        let python = |virtual_env: Option<&str>| Python {
            in_place: PathBuf::new(),
            library: root.clone(),
            virtual_env: virtual_env.map(|name| root.join(name)),
            environments: root.join("environments"),
        };
        let local = root.join("project/.venv/bin/python3");
        let active = root.join("active/bin/python3");
        check(&python(None), None, &[], Path::new("python3"));
        check(&python(Some("gone")), None, &[], Path::new("python3"));
        check(&python(Some("active")), None, &[], &active);
        check(&python(Some("active")), None, &[("VIRTUAL_ENV", ".venv")], &local);
        check(&python(Some("active")), Some(".venv"), &[], &local);
        check(&python(Some("active")), Some("python3.12"), &[], Path::new("python3.12"));
        check(&python(None), Some("./bin/py"), &[], &root.join("project/./bin/py"));
        check(&python(None), Some("/opt/python"), &[], Path::new("/opt/python"));
    }

    #[test]
    fn the_package_is_written_once_and_whole() {
        let directory = TempDir::new().unwrap();
        let python = Python::install(directory.path(), &[]).unwrap();
        for (name, text) in PACKAGE {
            assert_eq!(fs::read_to_string(python.library.join("dagmar").join(name)).unwrap(), text);
        }
        let main = python.library.join("dagmar/_main.py");
        fs::write(&main, "changed").unwrap();
        let again = Python::install(directory.path(), &[]).unwrap();
        assert_eq!(
            (again.library, fs::read_to_string(&main).unwrap()),
            (python.library, "changed".into())
        );
    }

    #[test]
    fn every_file_of_the_package_is_carried() {
        let source = Path::new(env!("CARGO_MANIFEST_DIR")).join("../sdk/python/src/dagmar");
        let mut files: Vec<String> = fs::read_dir(source)
            .unwrap()
            .map(|entry| entry.unwrap().file_name().into_string().unwrap())
            .filter(|name| name.ends_with(".py") && name != "_stand_in.py")
            .collect();
        files.sort();
        assert_eq!(files, PACKAGE.map(|(name, _)| name));
    }
}
