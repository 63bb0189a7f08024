//! Chooses the pipeline and the code of a retry: those of the working tree, or the recorded ones.
//!
//! The caller's own run is compiled again from the working tree, so that a fix takes effect. A run
//! of a deployed pipeline, of another user or from another project keeps its recorded code. The
//! service then decides which steps run again.

use std::path::Path;

use bytes::Bytes;
use dagmar_api::{RetryRequest, RetrySource, new_request_id};
use dagmar_compiler::Diagnostics;
use dagmar_compiler::places::Place;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::{RunRecord, RunStatus, Submission};
use dagmar_types::context::RunDeployment;
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::graph::decode_result;
use dagmar_types::ids::RunId;

use crate::source::{self, Overrides, PipelineFile};
use crate::{Foreign, Origin, OwnRecord, RunOptions, SubmissionBuilder, git, pipeline_files};

#[derive(Clone, Debug)]
pub struct RetryOptions {
    pub selection: RetrySelection,
    /// See [`RetryRequest::keep_successful`].
    pub keep_successful: bool,
    /// Whether the working tree is ignored.
    pub use_original: bool,
    /// Whether a run of a deployed pipeline continues with the current version.
    pub use_latest: bool,
    /// The pipeline to continue with; by default the run's own file.
    pub file: Option<PipelineFile>,
    pub overrides: Overrides,
}

impl RetryOptions {
    fn has_overrides(&self) -> bool {
        self.file.is_some() || self.overrides != Overrides::default()
    }
}

#[derive(Debug)]
pub enum RetryRequestError {
    /// The current pipeline or its parameters have errors.
    Invalid(Diagnostics),
    Other(Error),
}

impl From<Error> for RetryRequestError {
    fn from(error: Error) -> Self {
        RetryRequestError::Other(error)
    }
}

impl SubmissionBuilder<'_> {
    /// The request that retries the run with this record and this encoded graph.
    pub fn retry_request(
        &self,
        record: &RunRecord,
        graph: Bytes,
        options: &RetryOptions,
    ) -> Result<RetryRequest, RetryRequestError> {
        let request = new_request_id()?;
        let recorded = Submission::from_record(record.clone(), graph, request);
        Ok(RetryRequest {
            request,
            run: record.run_id.clone(),
            selection: options.selection.clone(),
            mark: None,
            source: self.retry_source(record, recorded, options)?,
            keep_successful: options.keep_successful,
            submitter: None,
        })
    }

    fn retry_source(
        &self,
        record: &RunRecord,
        recorded: Submission,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        if options.use_latest {
            if options.has_overrides() {
                let message = "--latest uses the parameters of the deployment";
                return Err(Error::new(Code::Usage, message)
                    .with_help("dagmar deploy FILE -p NAME=VALUE    changes them")
                    .into());
            }
            return Ok(RetrySource::Latest(None));
        }

        // `--step` on a live run retries within the current generation, whose pipeline cannot
        // change.
        let names_steps = options.selection.named().is_some();
        if record.status == RunStatus::Running && names_steps && !options.has_overrides() {
            return Ok(RetrySource::Recorded);
        }
        if options.use_original {
            return Ok(RetrySource::Original);
        }
        if let Some(deployment) = &record.context.deployment {
            return self.source_of_deployed_run(&record.run_id, deployment, options);
        }

        let origin = self.origin(record)?;
        match &origin {
            Origin::Own(own) => self.source_of_own_run(record, *own, recorded, options),
            Origin::Foreign(reason) => {
                self.source_of_foreign_run(record, &origin, reason, &recorded, options)
            }
        }
    }

    fn source_of_deployed_run(
        &self,
        run: &RunId,
        deployment: &RunDeployment,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        if options.has_overrides() {
            let message = format!("a retry of {run} keeps its deployed code and its parameters");
            return Err(Error::new(Code::Usage, message)
                .with_help(format!(
                    "dagmar run --from {run} -p NAME=VALUE    starts a new run"
                ))
                .with_help(format!(
                    "dagmar retry {run} --latest    uses the current deployment"
                ))
                .into());
        }

        let RunDeployment {
            pipeline, version, ..
        } = deployment;
        self.notices.info(format!(
            "{run} keeps version {version} of {pipeline}; --latest takes the current one"
        ));
        Ok(RetrySource::Original)
    }

    fn source_of_foreign_run(
        &self,
        record: &RunRecord,
        origin: &Origin<'_>,
        reason: &Foreign,
        recorded: &Submission,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        let run = &record.run_id;
        let root = self.project.root();

        let default_file = match reason {
            // The caller's working tree must never replace the code of another user's run.
            Foreign::OtherUser(_) => {
                let help = format!("dagmar run FILE --use-cached {run}    starts your own run");
                return self.fall_back_to_original(&format!("{run} {reason}"), &help, options);
            }
            Foreign::Shared if record.context.project == git::project_name(root) => {
                PipelineFile::of_run(self.project, record, origin)
            }
            _ => None,
        };
        if let Some(file) = options.file.clone().or(default_file) {
            return self.recompile(record, origin, recorded, file, options);
        }

        let help = name_a_file_help(run);
        let source = self.fall_back_to_original(&format!("{run} {reason}"), &help, options)?;
        self.notices.info(format!("  {help}"));
        Ok(source)
    }

    fn source_of_own_run(
        &self,
        record: &RunRecord,
        own: OwnRecord<'_>,
        recorded: Submission,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        let run = &record.run_id;
        let root = self.project.root();
        let help = name_a_file_help(run);

        if options.file.is_none() && !is_in_project(root, own) {
            let reason = format!("{run} is from another project");
            return self.fall_back_to_original(&reason, &help, options);
        }
        let default_file = PipelineFile::of_own_run(self.project, own);
        let Some(file) = options.file.clone().or(default_file) else {
            if options.has_overrides() {
                let message = format!("{run} has no pipeline file to recompile");
                return Err(Error::new(Code::Usage, message).with_help(help).into());
            }
            return self.recorded_pipeline_with_current_code(record, recorded);
        };

        if let Some(changed) = pipeline_files::changed_file(root, own) {
            self.notices.info(changed);
        }
        self.recompile(record, &Origin::Own(own), &recorded, file, options)
    }

    /// Chooses the recorded pipeline and code, and tells the user the `reason`. Fails if the user
    /// has asked for changes, which the recorded pipeline would ignore.
    fn fall_back_to_original(
        &self,
        reason: &str,
        help: &str,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        let message = format!("{reason}, so it is retried with its recorded pipeline and code");
        if options.has_overrides() {
            return Err(Error::new(Code::Usage, message).with_help(help).into());
        }
        self.notices.info(message);
        Ok(RetrySource::Original)
    }

    fn recorded_pipeline_with_current_code(
        &self,
        record: &RunRecord,
        mut recorded: Submission,
    ) -> Result<RetrySource, RetryRequestError> {
        let run = &record.run_id;
        let context = &record.context;
        if context.pipeline_digest.is_some() {
            let file = &context.pipeline_file;
            self.notices.info(format!(
                "{file} no longer exists; {run} continues with the submitted version"
            ));
        } else if matches!(decode_result(&recorded.graph), Ok(Some(_))) {
            // A graph with a result was built by a Python program or a notebook, whose definition
            // of the pipeline may have changed since.
            self.notices.info(format!(
                "{run} has no pipeline file, so it is retried with its recorded pipeline and \
                 notebook cells; to use the current ones, retry a run from `dg.runs(PIPELINE)` in \
                 Python"
            ));
        }

        if context.code_snapshot.is_some() {
            self.add_snapshot(&mut recorded)?;
        } else {
            self.add_in_place_snapshot(&mut recorded)?;
        }
        Ok(RetrySource::Current(Box::new(recorded)))
    }

    /// Compiles a pipeline with the options, configuration and explicit parameters of a run.
    fn recompile(
        &self,
        record: &RunRecord,
        origin: &Origin<'_>,
        recorded: &Submission,
        file: PipelineFile,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        let context = &record.context;
        let builder = self.clone().with_options(RunOptions {
            run_id: Some(record.run_id.clone()),
            tag: record.tag.clone(),
            jobs: if self.service.shares_working_tree() {
                context.jobs
            } else {
                None
            },
            is_isolated: context.code_snapshot.is_some(),
            is_interactive: false,
        })?;
        let mut source = self.pipeline_like(record, origin, file, options.overrides.clone())?;
        source.is_traced = context.is_traced;

        // A value that came from a default is not inherited, so the current default applies.
        let declared = recorded.decode_graph()?.parameters;
        source::inherit_parameters(&mut source, record, |name, value| {
            let parameter = declared.iter().find(|parameter| parameter.name == name);
            parameter.and_then(|parameter| parameter.default.as_ref()) != Some(value)
        });
        let loaded = builder
            .load_like(&mut source, &record.run_id)
            .map_err(RetryRequestError::Other);
        let pipeline = loaded
            .and_then(|()| builder.compile(&source).map_err(RetryRequestError::Invalid))
            .inspect_err(|_| {
                let run = shell_quote(record.run_id.as_str());
                self.notices.info(format!(
                    "dagmar retry {run} --original    ignores the working tree"
                ));
            })?;
        // A run may be retried in another place than it began, without the steps that needed that.
        builder
            .place_check(&source, &pipeline)
            .for_place(Place::Any)
            .map_err(RetryRequestError::Invalid)?;
        let current = builder.with_code(pipeline)?;
        Ok(RetrySource::Current(Box::new(current)))
    }
}

fn name_a_file_help(run: &RunId) -> String {
    format!("dagmar retry {run} FILE    retries with that pipeline")
}

/// Whether a run belongs to the project in `root`.
///
/// Many projects have a `pipeline.yaml`, so the project's name or the pipeline's content has to
/// match. The file name is enough only for a run without a snapshot, which has no recorded code to
/// fall back on.
fn is_in_project(root: &Path, run: OwnRecord<'_>) -> bool {
    let context = run.context();
    context.project == git::project_name(root)
        || pipeline_files::is_project_of(root, run)
        || (context.snapshot().is_none() && root.join(&context.pipeline_file).is_file())
}
