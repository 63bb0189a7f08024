//! Loads pipelines from Python programs.
//!
//! Loading runs the program with the user's rights, so only a client does it, and only for a file
//! that the user has named, has run before or deploys with its directory.
//! `sdk/python/src/dagmar/client/load.py` is the other side.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::OnceLock;
use std::{fs, io};

use dagmar_compiler::PipelineSource;
use dagmar_storage::files;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::PythonPipeline;
use dagmar_types::error::{Code, Error, describe_io_error};
use dagmar_types::{project_path, run_result};
use serde_json::{Value as Json, json};
use tempfile::TempDir;

const SCRIPT: &str = "dagmar/client/load.py";

/// The Python that local steps use.
pub struct PythonRuntime {
    pub interpreter: PathBuf,
    /// The directory that holds the package `dagmar`.
    pub library: PathBuf,
}

/// Provides the runtime. It may write to the directory that it is given.
pub type InstallPython = fn(&Path) -> io::Result<PythonRuntime>;

/// Turns Python programs into pipeline documents.
pub struct PythonLoader {
    install: InstallPython,
    /// Holds the request and reply files, and the SDK if the user has no cache directory.
    dir: OnceLock<TempDir>,
    globals: OnceLock<Json>,
}

/// How a program declares a parameter.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct PythonParameter {
    pub annotation: Option<String>,
    pub default: Option<String>,
}

/// The parameters of a `@pipeline` function, by name.
pub type PythonSignature = SortedMap<String, PythonParameter>;

impl PythonLoader {
    pub fn new(install: InstallPython) -> Self {
        PythonLoader {
            install,
            dir: OnceLock::new(),
            globals: OnceLock::new(),
        }
    }

    /// The hashes, by name, of the globals that the tasks of the first loaded pipeline name. They
    /// have no salt, so they must not be stored or sent.
    pub fn globals(&self) -> Option<&Json> {
        self.globals.get()
    }

    pub fn runtime(&self) -> Result<PythonRuntime, Error> {
        let dir = self.dir()?;
        (self.install)(dir).map_err(|error| Error::storage("write to", dir, &error))
    }

    /// If `source` is a Python program that is not loaded yet, runs it. This sets `source.text` to
    /// the pipeline that the program defines, and `source.converted` to the parameter values as the
    /// program has converted them. The program sees the other fields, so they must be set first.
    pub fn load(&self, source: &mut PipelineSource) -> Result<PythonSignature, Error> {
        let (Some(pipeline), None) = (&source.python, &source.text) else {
            return Ok(PythonSignature::new());
        };
        let mut reply = self.run_loader(&source.file, &request(source, pipeline))?;
        if let Some(error) = reply.get("error") {
            return Err(program_error(error));
        }

        source.text = Some(text(&reply["document"]).unwrap_or_default());
        // The reply has no name if the target is a plain function. That becomes a pipeline of one
        // step, for which a retry need not load the program again.
        source.python = text(&reply["name"]).map(|name| PythonPipeline {
            name,
            ..PythonPipeline::default()
        });
        self.globals.get_or_init(|| reply["globals"].take());
        source.is_single_task = reply["is_task"] == true;
        if let Json::Object(converted) = reply["parameters"].take() {
            source.converted = converted;
            source.rejects_undeclared = true;
        }

        let mut signature = PythonSignature::new();
        for (name, declared) in reply["signature"].as_object().into_iter().flatten() {
            let parameter = PythonParameter {
                annotation: text(&declared["annotation"]),
                default: text(&declared["default"]),
            };
            signature.insert(name.clone(), parameter);
        }
        Ok(signature)
    }

    /// Those of these programs whose source uses `dagmar.pipeline`. None of them is run.
    pub(crate) fn programs_with_pipelines(&self, files: &[PathBuf]) -> Result<Vec<PathBuf>, Error> {
        let Some(first) = files.first() else {
            return Ok(Vec::new());
        };
        let request = json!({
            "action": "search",
            "directory": "",
            "file": first.to_string_lossy(),
            "files": files.iter().map(|file| file.to_string_lossy()).collect::<Json>(),
        });
        let found = self.request_names(first, &request)?;
        Ok(found.into_iter().map(PathBuf::from).collect())
    }

    /// Runs a program, and returns the names of the pipelines that it defines.
    pub(crate) fn pipeline_names(&self, source: &PipelineSource) -> Result<Vec<String>, Error> {
        let mut request = request(source, &PythonPipeline::default());
        request["action"] = json!("list");
        self.request_names(&source.file, &request)
    }

    fn request_names(&self, program: &Path, request: &Json) -> Result<Vec<String>, Error> {
        let reply = self.run_loader(program, request)?;
        if let Some(error) = reply.get("error") {
            return Err(program_error(error));
        }
        let names = reply["names"].as_array().into_iter().flatten();
        Ok(names.filter_map(text).collect())
    }

    /// Runs the loader script and returns its reply. The request and the reply are passed as files,
    /// because the user's program may use stdin and stdout.
    fn run_loader(&self, program: &Path, request: &Json) -> Result<Json, Error> {
        let PythonRuntime {
            interpreter,
            library,
        } = self.runtime()?;
        let parent = self.dir()?;
        let temp_dir = tempfile::tempdir_in(parent)
            .map_err(|error| Error::storage("write to", parent, &error))?;
        let dir = temp_dir.path();
        files::replace_unsynced(&dir.join("request.json"), request.to_string().as_bytes())?;
        let program = program.display();
        let python = interpreter.display();
        let mut command = Command::new(&interpreter);

        // What the program prints goes to stderr, to keep it out of the output of `dagmar`.
        command
            .arg(library.join(SCRIPT))
            .arg(dir)
            .stdout(io::stderr());
        let status = command.status().map_err(|error| {
            let cause = describe_io_error(&error);
            Error::new(
                Code::BadPipeline,
                format!("cannot start {python} to load {program}: {cause}"),
            )
            .with_help("install Python, or activate the project's virtual environment")
        })?;
        let reply = fs::read(dir.join("reply.json")).ok();
        reply
            .and_then(|bytes| serde_json::from_slice(&bytes).ok())
            .ok_or_else(|| {
                Error::new(
                    Code::BadPipeline,
                    format!("Python ended while it was loading {program}"),
                )
                .with_detail(format!("{python} ended with {status}"))
            })
    }

    fn dir(&self) -> Result<&Path, Error> {
        if let Some(dir) = self.dir.get() {
            return Ok(dir.path());
        }
        let dir = files::private_temp_dir()?;
        Ok(self.dir.get_or_init(|| dir).path())
    }
}

fn request(source: &PipelineSource, pipeline: &PythonPipeline) -> Json {
    let given = source.given_values().into_iter().map(|(name, given)| {
        (
            name,
            json!({ "json": given.inferred.raw_json(), "text": given.text, "origin": given.origin }),
        )
    });
    let pickled = source
        .inherited
        .iter()
        .filter(|(_, value)| run_result::is_pickle(value));
    let project = &source.project;
    let file = project_path::from_directory(&project.defaults.base_dir, &source.recorded_file());
    json!({
        "inherited": source.inherited.iter().map(|(name, _)| &**name).collect::<Json>(),
        "pickled": pickled.map(|(name, _)| &**name).collect::<Json>(),
        "directory": project.path_to_base().to_string_lossy(),
        "file": file,
        "name": pipeline.name,
        "variables": source.recorded_variables,
        "module": pipeline.module,
        "search_path": pipeline.search_path,
        "parameters": given.collect::<Json>(),
    })
}

fn program_error(error: &Json) -> Error {
    let lines = |key: &str| {
        error[key]
            .as_array()
            .into_iter()
            .flatten()
            .filter_map(text)
            .collect()
    };
    Error {
        code: Code::BadPipeline,
        message: text(&error["message"]).unwrap_or_default(),
        location: text(&error["location"]).unwrap_or_default(),
        details: lines("details"),
        help: lines("help"),
        source: Default::default(),
    }
}

fn text(json: &Json) -> Option<String> {
    json.as_str().map(str::to_owned)
}
