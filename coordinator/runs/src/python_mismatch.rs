//! Compares the Python that defined a pipeline with the Python that its workers happen to have.
//!
//! A step that declares no environment runs with whatever its worker has installed. The submitter
//! records the versions that it imported, so that the client can warn, for example, that the
//! pipeline was written with pandas 2.2 and ran with 1.5.

use std::convert::Infallible;
use std::fs::File;

use dagmar_api::{RunLog, RunService};
use dagmar_run_log::{NodeRecord, RunLogEntry, RunStatus, unfold};
use dagmar_storage::BlobSource;
use dagmar_types::collections::SortedMap;
use dagmar_types::context::ClientPython;
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Function, Graph, Task, TaskCommand};
use dagmar_types::host_environment::PythonInstallation;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::step_path::format_step_path;

/// How many distinct environments of a run are compared.
const ENVIRONMENTS_MAX: usize = 16;
/// How many differences are listed for each of them; the rest are counted.
const DIFFERENCES_MAX: usize = 20;

/// The lines of a warning about the steps that ran with other versions than the submitter had
/// imported; empty if there are none.
pub fn warning(service: &dyn RunService, run: &RunId) -> Result<Vec<String>, Error> {
    let run_log = service.run_log(run)?;
    let Some(mut comparison) = PythonComparison::of(&run_log) else {
        return Ok(Vec::new());
    };
    for entry in run_log.entries {
        comparison.push(entry?);
    }
    comparison.warning(service)
}

/// Collects the environments of a run, for a caller that reads its run log anyway.
pub struct PythonComparison {
    client: ClientPython,
    graph: Graph,
    has_failed: bool,
    /// The warning names each distinct environment after the first step that ran in it.
    first_steps: SortedMap<Digest, String>,
}

impl PythonComparison {
    /// None if no Python program has submitted the run, or if its graph is unreadable.
    pub fn of(run_log: &RunLog) -> Option<PythonComparison> {
        Some(PythonComparison {
            client: run_log.record.context.client_python.clone()?,
            graph: run_log.decode_graph().ok()?,
            has_failed: run_log.record.status == RunStatus::Failed,
            first_steps: SortedMap::new(),
        })
    }

    pub fn push(&mut self, entry: RunLogEntry) {
        let Ok(()) = unfold::<Infallible>(entry, &mut |entry| {
            if let RunLogEntry::Node(step) = entry {
                self.push_step(&step);
            }
            Ok(())
        });
    }

    fn push_step(&mut self, step: &NodeRecord) {
        if self.first_steps.len() < ENVIRONMENTS_MAX
            && let Some(blob) = step.metadata.environment
            && !self.first_steps.contains_key(&blob)
            && self
                .graph
                .task_at(&step.path)
                .is_some_and(uses_default_python)
        {
            self.first_steps
                .insert(blob, sanitize(&format_step_path(&step.path)));
        }
    }

    /// The lines that [`warning`] describes.
    pub fn warning(self, service: &dyn RunService) -> Result<Vec<String>, Error> {
        // If the pipeline was submitted from Jupyter or pytest, the list includes their imports,
        // which no worker needs. Missing packages are then worth a warning only if the run failed.
        let lists_missing = !self.client.includes_tools || self.has_failed;

        let blobs = UncachedBlobs(service);
        let mut lines = Vec::new();
        for (blob, step) in self.first_steps {
            let Some(worker) = blobs.read_environment(blob)?.and_then(|host| host.python) else {
                continue;
            };
            let found = differences(&self.client, &worker, lists_missing);
            if !found.is_empty() {
                lines.push(format!(
                    "the Python environment of {step} differs from the submitter's"
                ));
                lines.extend(found);
            }
        }

        if !lines.is_empty() {
            lines.push("  fix    add a uv.lock or a PEP 723 header, or set `python`".to_owned());
        }
        Ok(lines)
    }
}

/// Blobs that are read once. A local store for them would sync the disk at the end of every run.
struct UncachedBlobs<'a>(&'a dyn RunService);

impl BlobSource for UncachedBlobs<'_> {
    fn open_blob(&self, blob: Digest) -> Result<File, Error> {
        let mut files = self.0.open_blobs(&[blob], &std::env::temp_dir())?;
        files
            .pop()
            .ok_or_else(|| Error::new(Code::NotFound, format!("the blob {blob} is missing")))
    }
}

fn uses_default_python(task: &Task) -> bool {
    let interpreter = match &task.function {
        Function::Process(TaskCommand::Python(function)) => &function.interpreter,
        Function::Process(TaskCommand::Notebook(notebook)) => &notebook.interpreter,
        _ => return false,
    };
    let environment = &task.environment;
    interpreter.is_none() && environment.python.is_none() && environment.container.is_none()
}

fn differences(
    client: &ClientPython,
    worker: &PythonInstallation,
    lists_missing: bool,
) -> Vec<String> {
    let mut lines = Vec::new();
    if client.version != worker.version {
        lines.push(difference("Python", &client.version, &worker.version));
    }

    let mut missing = Vec::new();
    for (name, imported) in &client.packages {
        match worker.packages.get(name) {
            Some(found) if found != imported => lines.push(difference(name, imported, found)),
            None if lists_missing => missing.push(difference(name, imported, "missing")),
            _ => {}
        }
    }
    lines.extend(missing);

    if lines.len() > DIFFERENCES_MAX {
        let omitted = lines.len() - DIFFERENCES_MAX;
        lines.truncate(DIFFERENCES_MAX);
        lines.push(format!("  and {omitted} more"));
    }
    lines
}

fn difference(name: &str, imported: &str, found: &str) -> String {
    format!(
        "  {}: {} on the worker, {} at submission",
        sanitize(name),
        sanitize(found),
        sanitize(imported)
    )
}
