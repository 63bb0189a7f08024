//! Repeats past runs with the code of the working tree, for `reproduce --with-changes`.
//!
//! That command asks whether today's code gives the results of earlier runs. This module selects
//! those runs, and compiles the current pipeline with the parameters of each. The service then adds
//! the recorded input files.

use dagmar_run_log::run_filter::ListRunsQuery;
use dagmar_run_log::{RunRecord, RunStatus, Submission};
use dagmar_types::error::Error;
use dagmar_types::ids::RunId;

use crate::source::{self, Overrides, PipelineFile};
use crate::{RetryRequestError, RunOptions, SubmissionBuilder, git};

/// How many runs are listed at a time.
const PAGE_RUNS: usize = 100;

impl SubmissionBuilder<'_> {
    /// The current pipeline and code, with the parameters, `--jobs` and `--isolated` of a past run.
    /// `file` is by default the run's own pipeline file.
    pub fn with_inputs_of(
        &self,
        record: &RunRecord,
        file: Option<PipelineFile>,
        overrides: Overrides,
    ) -> Result<Submission, RetryRequestError> {
        let context = &record.context;
        let builder = self.clone().with_options(RunOptions {
            jobs: if self.service.shares_working_tree() {
                context.jobs
            } else {
                None
            },
            is_isolated: context.code_snapshot.is_some(),
            ..RunOptions::default()
        })?;
        let mut source = match file {
            Some(file) => self.pipeline_like(record, &self.origin(record)?, file, overrides)?,
            None => self.pipeline_of_run(record, overrides)?,
        };
        // Unlike a retry, this also inherits the values that came from defaults.
        source::inherit_parameters(&mut source, record, |_, _| true);
        builder.load_like(&mut source, &record.run_id)?;
        let pipeline = builder
            .compile(&source)
            .map_err(RetryRequestError::Invalid)?;
        Ok(builder.with_code(pipeline)?)
    }

    /// The newest successful runs of this project, without reproductions. Without `pipeline`, a run
    /// counts only if it was compiled from `file`, or if its own pipeline file can be used.
    pub fn last_runs(
        &self,
        count: usize,
        pipeline: Option<&str>,
        file: Option<&PipelineFile>,
    ) -> Result<Vec<RunId>, Error> {
        let root = self.project.root();
        let mut runs = Vec::new();
        let project = git::project_name(root);
        let mut query = ListRunsQuery {
            statuses: vec![RunStatus::Succeeded],
            pipeline: pipeline.unwrap_or_default().to_owned(),
            match_file_names: true,
            limit: PAGE_RUNS,
            ..ListRunsQuery::default()
        };
        loop {
            let page = self.service.list(&query)?;
            for summary in page.runs {
                if runs.len() == count {
                    return Ok(runs);
                }
                let record = self.service.run_log(&summary.run_id)?.record;
                let context = &record.context;
                let has_file = file.is_some_and(|file| file.is_named_by(self.project, &record))
                    || PipelineFile::of_run(self.project, &record, &self.origin(&record)?)
                        .is_some();
                // If the user has named a pipeline, the query has already selected its runs.
                let is_selected = pipeline.is_some() || has_file;
                // Only a cluster has runs of other projects.
                let is_of_project =
                    self.service.shares_working_tree() || context.project == project;
                if is_selected && is_of_project && context.reproduction.is_none() {
                    runs.push(summary.run_id);
                }
            }

            if page.next_page_token.is_empty() {
                return Ok(runs);
            }
            query.page_token = page.next_page_token;
        }
    }
}
