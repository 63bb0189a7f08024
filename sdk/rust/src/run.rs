//! Compiles and runs pipelines.
//!
//! The SDK contains the compiler, but no engine. For a local run, it pipes the pipeline to `dagmar
//! run - --output json` and parses the run log from stdout.

use std::env;
use std::io::Write;
use std::path::Path;
use std::process::{Command, Stdio};

use dagmar_api::client::contexts;
use dagmar_compiler::{PipelineSource, graph_file};
use dagmar_storage::files;
use dagmar_submission::ProjectDir;
use dagmar_submission::source::{self, Overrides, PipelineFile};
use serde::de::DeserializeOwned;
use serde_json::Value as Json;

use crate::{Cluster, Error, Pipeline, cluster};

/// The file name of a pipeline from a program, in messages and in the run log.
const STDIN: &str = "-";

/// A finished run.
#[derive(Clone, Debug, PartialEq)]
pub struct Run {
    /// The run log, as `dagmar show RUN -o json` prints it.
    pub log: Json,
}

impl Pipeline {
    /// Runs the pipeline on the cluster that `DAGMAR_ADDR` names, or else in the working directory,
    /// and blocks until it ends. Progress goes to stderr.
    pub fn run(&self) -> Result<Run, Error> {
        match contexts::from_environment() {
            Some(target) => self.run_on(&Cluster::connect(&target)?),
            None => self.run_locally(),
        }
    }

    /// Validates the pipeline and writes the compiled graph to a file. `dagmar run FILE` can run it
    /// on any machine where the steps' programs are installed.
    pub fn compile(&self, file: &Path) -> Result<(), Error> {
        let project = ProjectDir::current()?;
        // The values of parameters and passed variables are supplied when the graph is run.
        let pipeline = PipelineSource {
            is_graph_only: true,
            read_variable: None,
            project: Default::default(),
            ..self.source(&project)
        }
        .compile()?;
        cluster::stderr_notices().info(pipeline.warnings.render(false));
        Ok(files::replace(
            &project.working_dir().join(file),
            &graph_file::seal(&pipeline.graph),
        )?)
    }

    /// The pipeline with the parameters and the configuration that `dagmar run` would find.
    pub(crate) fn source(&self, project: &ProjectDir) -> PipelineSource {
        source::pipeline(
            project,
            PipelineFile::inline(STDIN, self.to_json()),
            Overrides::default(),
        )
    }

    /// Starts the `dagmar` binary, which has the engine for local runs.
    fn run_locally(&self) -> Result<Run, Error> {
        // Compile here first: the binary would report the same errors, but only as text.
        self.source(&ProjectDir::current()?).compile()?;
        let mut command =
            Command::new(env::var_os("DAGMAR_BIN").unwrap_or_else(|| "dagmar".into()));
        command
            .args(["run", STDIN, "--output", "json"])
            .stdin(Stdio::piped())
            .stdout(Stdio::piped());
        let mut child = command.spawn().map_err(Error::Program)?;
        if let Some(mut stdin) = child.stdin.take() {
            // If the process exits without reading, its output has the reason.
            let _ = stdin.write_all(self.to_json().as_bytes());
        }

        let output = child.wait_with_output().map_err(Error::Program)?;
        let response: Json = serde_json::from_slice(&output.stdout).unwrap_or_default();
        // Both a failed run and a refusal exit with an error, but only a run log has a `run_id`.
        if response["run_id"].is_null() {
            return Err(Error::Refused(error_text(&response)));
        }
        Run { log: response }.into_result(output.status.success())
    }
}

impl Run {
    pub(crate) fn into_result(self, has_succeeded: bool) -> Result<Run, Error> {
        if has_succeeded {
            Ok(self)
        } else {
            Err(Error::Failed(Box::new(self)))
        }
    }

    /// The run ID.
    pub fn id(&self) -> &str {
        self.log["run_id"].as_str().unwrap_or_default()
    }

    /// The final value of a parameter.
    pub fn parameter<T: DeserializeOwned>(&self, name: &str) -> Result<T, Error> {
        let value = self.log["parameters"][name].clone();
        serde_json::from_value(value).map_err(|error| Error::Parameter(format!("{name}: {error}")))
    }
}

/// Formats an error response: the message, then one detail per line.
fn error_text(response: &Json) -> String {
    let message = response["message"]
        .as_str()
        .unwrap_or("`dagmar` exited without a response");
    let mut lines = vec![message];
    for detail in response["details"].as_array().into_iter().flatten() {
        let text = detail["message"].as_str().or(detail.as_str());
        lines.push(text.unwrap_or_default());
    }
    lines.join("\n  ")
}
