//! Turns a compiled pipeline and the working tree into a submission.
//!
//! Steps run either in place, in the working tree itself, or in copies of an uploaded code
//! snapshot, as on a cluster or with `--isolated`. A run in place gets a snapshot too, but only as
//! a record of its code. Other modules of this crate add methods to `SubmissionBuilder`.

use dagmar_api::{Notices, RunService, new_request_id};
use dagmar_compiler::{CompiledPipeline, Diagnostics, PipelineSource};
use dagmar_daemon::host_name;
use dagmar_integrations::container_engine::local_image_digests;
use dagmar_run_log::Submission;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{ImageDigests, RunContext};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{self, Graph};
use dagmar_types::ids::{RunId, check_run_id};
use dagmar_types::project_path;

use crate::data_parameters::DataMode;
use crate::python::PythonLoader;
use crate::{
    ProjectDir, code_snapshot, git, in_place_conflicts, in_place_snapshot, pass_env,
    python_packages, run_names,
};

/// Builds submissions for one service. It decides what differs between a directory and a cluster,
/// such as whether steps need a snapshot of the code.
#[derive(Clone)]
pub struct SubmissionBuilder<'a> {
    pub(crate) service: &'a dyn RunService,
    pub(crate) project: &'a ProjectDir,
    pub(crate) notices: Notices,
    pub(crate) options: RunOptions,
    python: Option<&'a PythonLoader>,
}

#[derive(Clone, Debug, Default)]
pub struct RunOptions {
    /// By default `RUNNABLE_RUN_ID`, or else a generated name.
    pub run_id: Option<RunId>,
    pub tag: String,
    /// How many CPUs the steps of a local run may use.
    pub jobs: Option<u32>,
    /// Whether steps run in copies of the project even if they could run in place.
    pub is_isolated: bool,
    /// Whether the only step of a local run is attached to the user's terminal.
    pub is_interactive: bool,
}

impl<'a> SubmissionBuilder<'a> {
    pub fn new(service: &'a dyn RunService, project: &'a ProjectDir, notices: Notices) -> Self {
        SubmissionBuilder {
            service,
            project,
            notices,
            options: RunOptions::default(),
            python: None,
        }
    }

    /// Lets the builder load Python programs.
    #[must_use]
    pub fn with_python(self, loader: &'a PythonLoader) -> Self {
        SubmissionBuilder {
            python: Some(loader),
            ..self
        }
    }

    /// Fails if the service does not support an option.
    pub fn with_options(self, options: RunOptions) -> Result<Self, Error> {
        let is_cluster = !self.service.shares_working_tree();
        if is_cluster && options.is_interactive {
            return Err(Error::new(Code::Usage, "--debug only works for local runs")
                .with_help("rerun with --local instead of --on or DAGMAR_ADDR"));
        }
        if is_cluster && options.jobs.is_some() {
            return Err(Error::new(Code::Usage, "--jobs only works for local runs")
                .with_detail("on a cluster, each worker has its own CPU limit")
                .with_help("max_parallel: N    on a map or parallel step"));
        }
        Ok(SubmissionBuilder { options, ..self })
    }

    /// See [`PythonLoader::load`].
    pub fn load(&self, source: &mut PipelineSource) -> Result<(), Error> {
        match self.python {
            Some(loader) => loader.load(source).map(drop),
            None if source.python.is_none() || source.text.is_some() => Ok(()),
            None => Err(
                Error::new(Code::Usage, "this client cannot load Python pipelines")
                    .with_help("use the `dagmar` command"),
            ),
        }
    }

    pub fn compile(&self, source: &PipelineSource) -> Result<CompiledPipeline, Diagnostics> {
        let document = source.text.as_deref().unwrap_or_default();
        if let Some(worker) = self.service.local_worker() {
            let mut pipeline = source.compile_for(Some(worker.capacity(self.options.jobs)))?;
            pipeline.context.pinned_modules =
                python_packages::project_modules(document, self.project.root());
            return Ok(pipeline);
        }

        let file = source.recorded_file();
        let mut pipeline = match python_packages::declaring_file(self.project.root(), &file) {
            Some(packages) => self.compile_with_packages(source.clone(), &packages)?,
            None => source.compile()?,
        };
        pipeline.context.client_python = python_packages::imported_by(document);
        Ok(pipeline)
    }

    /// Compiles a pipeline so that steps without a `python` key get the packages that `file`
    /// declares, and tells the user if any step does. `file` is relative to the project's root.
    fn compile_with_packages(
        &self,
        mut source: PipelineSource,
        file: &str,
    ) -> Result<CompiledPipeline, Diagnostics> {
        let defaults = &mut source.project.defaults;
        let path_from_steps = project_path::from_directory(&defaults.base_dir, file);
        defaults.packages_file = Some(path_from_steps.clone());
        let pipeline = source.compile()?;

        let graph = graph::decode(&pipeline.graph).unwrap_or_default();
        if python_packages::is_used(&graph, &path_from_steps) {
            if file.starts_with("../") {
                return Err(python_packages::outside_project_error(&path_from_steps));
            }
            self.notices.info(format!(
                "using the Python packages of {file}, as `uv run` would; \
                 `python: false` selects those of the workers"
            ));
        } else if source.is_precompiled() {
            self.notices.warn(format!(
                "a compiled graph uses {file} only if its pipeline names it under `python`"
            ));
        }
        Ok(pipeline)
    }

    /// Whether the pipeline goes to the engine that its configuration selects, such as Argo,
    /// instead of the service. A cluster refuses such a configuration.
    pub fn needs_export(&self, pipeline: &CompiledPipeline) -> bool {
        self.service.shares_working_tree() && pipeline.configuration.export_target().is_some()
    }

    /// Uploads the data and the code.
    pub fn build(&self, pipeline: CompiledPipeline) -> Result<Submission, Error> {
        // A Python program may import modules from outside the project, which a snapshot lacks.
        if pipeline.is_inline && !self.runs_in_place() {
            code_snapshot::check_modules(self.project, &pipeline.graph)?;
        }
        self.with_code(pipeline)
    }

    /// A submission for `RunService::plan_run`. Data is only hashed. The code is uploaded only if
    /// the plan needs it to decide which results can be reused, from the cache or from an earlier
    /// run. `reuses_run` says whether the user has named such a run, with `--use-cached`.
    pub fn build_dry_run(
        &self,
        mut pipeline: CompiledPipeline,
        reuses_run: bool,
    ) -> Result<Submission, Error> {
        let graph = graph::decode(&pipeline.graph)
            .map_err(|error| Error::from_cause(Code::BadGraph, error))?;
        let has_cache = graph.tasks.iter().any(|task| task.cache.is_some());

        // On a cluster, only workers look up the cache.
        let predicts_hits = has_cache && self.service.shares_working_tree();
        let mode = if predicts_hits {
            DataMode::Listings
        } else {
            DataMode::HashOnly
        };

        self.resolve_data(&mut pipeline, mode)?;
        let mut submission = self.without_code(pipeline)?;
        if reuses_run || predicts_hits {
            if self.runs_in_place() {
                self.add_in_place_snapshot(&mut submission)?;
            } else {
                self.add_snapshot(&mut submission)?;
            }
        }
        Ok(submission)
    }

    pub(crate) fn runs_in_place(&self) -> bool {
        self.service.shares_working_tree() && !self.options.is_isolated
    }

    /// A submission with no code snapshot. Nothing is uploaded, so `file` and
    /// `dir` parameters are still paths.
    pub fn without_code(&self, pipeline: CompiledPipeline) -> Result<Submission, Error> {
        let run = match &self.options.run_id {
            Some(run) => Some(run.clone()),
            None => run_id_from_environment()?,
        };
        for notice in pipeline.partition_notice.iter() {
            self.notices.info(notice);
        }

        // A local run with `pass_env` records the names of the shell's variables, which its steps
        // no longer inherit. These names are not revealed to a cluster.
        let is_local_with_pass_env =
            pipeline.passed.is_some() && self.service.shares_working_tree();
        let shell_variables = if is_local_with_pass_env {
            pass_env::shell_variables()
        } else {
            Vec::new()
        };

        Ok(Submission {
            request: new_request_id()?,
            is_id_generated: run.is_none(),
            run: run.unwrap_or_else(run_names::generate),
            tag: self.options.tag.clone(),
            context: RunContext {
                jobs: self.options.jobs,
                shell_variables,
                ..run_context(self.project, &pipeline)
            },
            graph: pipeline.graph,
            parameters: pipeline.parameters,
        })
    }

    /// A submission whose steps run in the working tree, or in a snapshot of it.
    pub(crate) fn with_code(&self, mut pipeline: CompiledPipeline) -> Result<Submission, Error> {
        let has_nested_artifacts = pipeline.has_nested_artifacts;
        // The data comes before the snapshot, which leaves out the paths that `resolve_data`
        // records.
        self.resolve_data(&mut pipeline, DataMode::Upload)?;
        let mut submission = self.without_code(pipeline)?;
        if !self.runs_in_place() {
            self.add_snapshot(&mut submission)?;
            return Ok(submission);
        }

        self.add_in_place_snapshot(&mut submission)?;
        // In place, parallel items and branches share a directory, so their artifacts can collide.
        if has_nested_artifacts {
            edit_graph(&mut submission, |graph| {
                for notice in in_place_conflicts::serialize_conflicting_frames(graph) {
                    self.notices.info(notice);
                }
            })?;
        }
        Ok(submission)
    }

    /// Uploads a snapshot of the working tree, and makes the steps run in it.
    pub(crate) fn add_snapshot(&self, submission: &mut Submission) -> Result<(), Error> {
        let Submission { graph, context, .. } = &mut *submission;
        code_snapshot::record(self.service, self.project, graph, context, &self.notices)?;
        if !self.service.shares_working_tree() {
            // A cluster cannot inspect the images on this machine, so send their digests.
            let images = local_images(&submission.decode_graph()?).into_iter();
            let context = &mut submission.context;
            context.client_images = images
                .map(|(name, digests)| (name, ImageDigests { digests }))
                .collect();
        }
        Ok(())
    }

    /// Records the working tree for steps that run in it.
    pub(crate) fn add_in_place_snapshot(&self, submission: &mut Submission) -> Result<(), Error> {
        let Submission { graph, context, .. } = submission;
        in_place_snapshot::record(self.service, self.project, graph, context, &self.notices)
    }
}

/// The context of a pipeline, with the client and the project that submit it.
fn run_context(project: &ProjectDir, pipeline: &CompiledPipeline) -> RunContext {
    let directory = project.root().canonicalize().unwrap_or_default();
    RunContext {
        project_directory: directory.to_str().unwrap_or_default().to_owned(),
        client: format!("dagmar {}", env!("CARGO_PKG_VERSION")),
        client_host: host_name(),
        project: git::project_name(project.root()),
        ..pipeline.context.clone()
    }
}

/// The digests of the images on this machine that the container names of a graph refer to.
pub fn local_images(graph: &Graph) -> SortedMap<String, Vec<String>> {
    let names: SortedSet<&String> = graph
        .tasks
        .iter()
        .filter_map(|task| task.environment.container.as_ref())
        .collect();
    let images = names
        .into_iter()
        .map(|name| (name.clone(), local_image_digests(name)));
    images.filter(|(_, digests)| !digests.is_empty()).collect()
}

/// Reads `RUNNABLE_RUN_ID`, unless it names the run of the step that started this process.
fn run_id_from_environment() -> Result<Option<RunId>, Error> {
    let is_outer = |name: &String| std::env::var("DAGMAR_RUN").is_ok_and(|outer| outer == *name);
    let name = std::env::var("RUNNABLE_RUN_ID")
        .ok()
        .filter(|name| !name.is_empty() && !is_outer(name));
    name.as_deref().map(check_run_id).transpose()
}

fn edit_graph(submission: &mut Submission, edit: impl FnOnce(&mut Graph)) -> Result<(), Error> {
    let mut graph = submission.decode_graph()?;
    edit(&mut graph);
    submission.graph = graph::encode(&graph).into();
    Ok(())
}
