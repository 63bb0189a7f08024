//! Chooses the pipeline and the code of a retry: those of the working tree, or the recorded ones.

use std::path::Path;

use bytes::Bytes;
use dagmar_api::{RetryRequest, RetrySource, new_request_id};
use dagmar_common::context::{RunContext, RunDeployment};
use dagmar_common::error::{Code, Error, shell_quote};
use dagmar_common::graph::decode_result;
use dagmar_common::record::retry::RetrySelection;
use dagmar_common::record::{RunRecord, RunStatus, Submission};
use dagmar_compiler::Diagnostics;
use dagmar_daemon::host_name;

use crate::source::{self, Overrides, PipelineFile};
use crate::{RunOptions, SubmissionBuilder, git, pipeline_files};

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
        mut recorded: Submission,
        options: &RetryOptions,
    ) -> Result<RetrySource, RetryRequestError> {
        let (run, context) = (&record.run_id, &record.context);
        let has_overrides = options.file.is_some() || options.overrides != Overrides::default();
        if options.use_latest && has_overrides {
            return Err(Error::new(Code::Usage, "--latest uses the parameters of the deployment")
                .with_help("dagmar deploy FILE -p NAME=VALUE    changes them")
                .into());
        }
        if options.use_latest {
            return Ok(RetrySource::Latest(None));
        }
        let names_steps = options.selection.named().is_some();
        if record.status == RunStatus::Running && names_steps && !has_overrides {
            return Ok(RetrySource::Recorded);
        }
        if options.use_original {
            return Ok(RetrySource::Original);
        }
        let use_recorded = |reason: String, help: String| {
            let message = format!("{reason}, so it is retried with its recorded pipeline and code");
            if has_overrides {
                return Err(Error::new(Code::Usage, message).with_help(help).into());
            }
            self.notices.info(message);
            Ok(RetrySource::Original)
        };
        if let Some(RunDeployment { pipeline, version, .. }) = &context.deployment {
            if has_overrides {
                let message =
                    format!("a retry of {run} keeps its deployed code and its parameters");
                return Err(Error::new(Code::Usage, message)
                    .with_help(format!("dagmar run --from {run} -p NAME=VALUE    starts a new run"))
                    .with_help(format!(
                        "dagmar retry {run} --latest    uses the current deployment"
                    ))
                    .into());
            }
            self.notices.info(format!(
                "{run} keeps version {version} of {pipeline}; --latest takes the current one"
            ));
            return Ok(RetrySource::Original);
        }
        if let Some(owner) = self.other_user(context)? {
            let help = format!("dagmar run FILE --use-cached {run}    starts your own run");
            return use_recorded(format!("{run} belongs to {owner}"), help);
        }

        let root = self.project.root();
        let help = format!("dagmar retry {run} FILE    retries with that pipeline");
        let file = match (&options.file, PipelineFile::of_run(root, context)) {
            (Some(file), _) => file.clone().or_recorded(context),
            (None, _) if !is_in_project(root, context) => {
                return use_recorded(format!("{run} is from another project"), help);
            }
            (None, Some(file)) => file,
            (None, None) if has_overrides => {
                let message = format!("{run} has no pipeline file to recompile");
                return Err(Error::new(Code::Usage, message).with_help(help).into());
            }
            (None, None) => {
                if context.pipeline_digest.is_some() {
                    let file = &context.pipeline_file;
                    self.notices.info(format!(
                        "{file} no longer exists; {run} continues with the submitted version"
                    ));
                } else if matches!(decode_result(&recorded.graph), Ok(Some(_))) {
                    // A program built the pipeline, and may have changed it since.
                    self.notices.info(format!(
                        "{run} has no pipeline file, so it is retried with its recorded pipeline \
                         and notebook cells; to use the current ones, retry a run from \
                         `dg.runs(PIPELINE)` in Python"
                    ));
                }
                if context.code_snapshot.is_some() {
                    self.add_snapshot(&mut recorded)?;
                } else {
                    self.add_in_place_snapshot(&mut recorded)?;
                }
                return Ok(RetrySource::Current(Box::new(recorded)));
            }
        };
        if let Some(changed) = pipeline_files::changed_file(root, context) {
            self.notices.info(changed);
        }
        let current = self.recompile(record, &recorded, file, options.overrides.clone())?;
        Ok(RetrySource::Current(Box::new(current)))
    }

    /// The name of the user who started the run, unless it is the caller.
    pub(crate) fn other_user(&self, context: &RunContext) -> Result<Option<String>, Error> {
        // In a directory, the recorded owner can come from `sudo`, a certificate or a pod even
        // though the run is the caller's. Also, a run without a snapshot has no other code.
        if self.service.shares_working_tree()
            && (!has_recorded_code(context) || context.client_host == host_name())
        {
            return Ok(None);
        }
        let Some(owner) = context.owner() else { return Ok(None) };
        Ok((owner.name != self.service.caller()?.name).then(|| owner.name.clone()))
    }

    /// Compiles a pipeline with the options, configuration and explicit parameters of a run.
    fn recompile(
        &self,
        record: &RunRecord,
        recorded: &Submission,
        file: PipelineFile,
        overrides: Overrides,
    ) -> Result<Submission, RetryRequestError> {
        let context = &record.context;
        let builder = self.clone().with_options(RunOptions {
            run_id: Some(record.run_id.clone()),
            tag: record.tag.clone(),
            jobs: context.jobs.filter(|_| self.service.shares_working_tree()),
            is_isolated: context.code_snapshot.is_some(),
            is_interactive: false,
        })?;
        let mut source = source::pipeline(self.project, file, overrides.or_recorded(context));
        source.is_traced = context.is_traced;
        // A value that came from a default follows the pipeline's current default.
        let declared = recorded.decode_graph()?.parameters;
        let default = |name: &str| declared.iter().find(|it| it.name == name)?.default.as_ref();
        source::inherit_parameters(&mut source, record, |name, value| default(name) != Some(value));
        let loaded = builder.load(&mut source).map_err(RetryRequestError::Other);
        let pipeline =
            loaded.and_then(|()| builder.compile(&source).map_err(RetryRequestError::Invalid));
        let pipeline = pipeline.inspect_err(|_| {
            let run = shell_quote(record.run_id.as_str());
            self.notices.info(format!("dagmar retry {run} --original    ignores the working tree"));
        })?;
        let mut current = builder.with_code(pipeline)?;
        // All generations log to one MLflow run.
        if let (Some(tracker), Some(earlier)) = (&mut current.context.tracker, &context.tracker)
            && tracker.target == earlier.target
        {
            tracker.mlflow_run_id.clone_from(&earlier.mlflow_run_id);
            if tracker.mlflow_run_id.is_some() {
                builder.add_tracking(&mut current)?;
            }
        }
        Ok(current)
    }
}

fn has_recorded_code(context: &RunContext) -> bool {
    context.snapshot().is_some()
}

/// Many projects have a `pipeline.yaml`, so the file name alone proves nothing.
fn is_in_project(root: &Path, context: &RunContext) -> bool {
    context.project == git::project_name(root)
        || pipeline_files::is_project_of(root, context)
        || !has_recorded_code(context) && root.join(&context.pipeline_file).is_file()
}
