//! `dagmar retry --downstream`: rebuilds what depends on the partition of the retried run.
//!
//! The rebuild is a backfill. It is created as soon as the retry has started, and waits for it in
//! the coordinator, so it continues if this command is interrupted.

use dagmar_api::client::Client;
use dagmar_api::{StartedRun, check_results_exist};
use dagmar_proto::v1;
use dagmar_run_log::{RunRecord, RunStatus};
use dagmar_types::error::{Code, Error};

use super::RetryArguments;
use crate::commands::backfill;
use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::{self, backfills};
use crate::session::{Session, print_json, print_line, print_lines};

const NO_DEPENDANTS: &str = "no partition depends on this run";

/// A backfill that has been planned by a dry run, but not yet created.
pub struct DownstreamRebuild<'a> {
    session: &'a Session,
    service: &'a Client,
    record: &'a RunRecord,
    request: v1::CreateBackfillRequest,
    preview: v1::CreateBackfillResponse,
}

impl<'a> DownstreamRebuild<'a> {
    pub fn plan(
        session: &'a Session,
        record: &'a RunRecord,
        arguments: &RetryArguments,
    ) -> Result<Self, Error> {
        let service = session.pipelines("--downstream")?;
        let context = &record.context;
        let (Some(deployment), Some(partition)) = (&context.deployment, &context.partition) else {
            let run = &record.run_id;
            let message = format!("{run} is not for a partition of a deployed pipeline");
            return Err(Error::new(Code::Usage, message)
                .with_help(format!("dagmar retry {run}    without --downstream"))
                .with_help("dagmar backfill --stale    then rebuilds whatever is stale"));
        };

        let request = v1::CreateBackfillRequest {
            pipeline: deployment.pipeline.clone(),
            partitions: partition.key.clone(),
            dimension_keys: partition.dimension_key.iter().cloned().collect(),
            downstream_only: true,
            rebuild_inputs: arguments.rebuild_inputs,
            ..Default::default()
        };
        let preview = service.create_backfill(v1::CreateBackfillRequest {
            dry_run: true,
            ..request.clone()
        })?;
        if !arguments.dry_run {
            check_results_exist(&preview)?;
        }
        // Only warn, because the retry may count as a build even if the original run did not.
        if let Some(reason) = context.reason_not_counted() {
            session.warn(format!(
                "{} did not count ({reason}); unless its retry does, it repairs nothing",
                record.run_id
            ));
        }
        session.warn_all(&preview.warnings);
        Ok(DownstreamRebuild {
            session,
            service,
            record,
            request,
            preview,
        })
    }

    pub fn report_dry_run(&self, retry: &v1::RunPlan, output: OutputFormat) -> CommandResult {
        if output == OutputFormat::Json {
            let mut json = render::plan::json(retry);
            json["downstream"] = backfills::plan_json(&self.preview);
            print_json(&json)?;
            return Ok(Exit::Success);
        }

        print_lines(render::plan::lines(retry))?;
        if self.preview.partitions.is_empty() {
            print_line(NO_DEPENDANTS)?;
        } else {
            print_line("would then rebuild:")?;
            print_lines(backfills::full_plan(&self.preview, &self.session.out))?;
        }
        if let Err(refusal) = check_results_exist(&self.preview) {
            backfill::print_refusal(&refusal)?;
        }
        Ok(Exit::Success)
    }

    /// Starts the rebuild behind a retry, lets `follow` show that retry, and waits for the rebuild.
    pub fn run_after(
        &self,
        retry: Result<StartedRun, Error>,
        follow: impl FnOnce(StartedRun) -> CommandResult,
    ) -> CommandResult {
        let session = self.session;
        let retry = retry.map_err(|error| self.suggest_new_run(error))?;
        let exit = self.rebuild_after(retry, follow)?;
        if exit == Exit::Success {
            // The readers of an alias are not among the dependants, so look at all pipelines.
            let request = v1::CreateBackfillRequest {
                filter: v1::BackfillFilter::Stale.into(),
                ..Default::default()
            };
            // The repair has succeeded, even if too much is stale for one plan.
            if let Err(error) = backfill::warn_if_still_stale(session, self.service, request) {
                session.warn(format!("cannot tell what is still stale: {error}"));
            }
        }
        Ok(exit)
    }

    fn rebuild_after(
        &self,
        retry: StartedRun,
        follow: impl FnOnce(StartedRun) -> CommandResult,
    ) -> CommandResult {
        let session = self.session;
        let Some(started) = self.start()? else {
            return follow(retry);
        };

        let exit = follow(retry)?;
        if !matches!(exit, Exit::Success | Exit::Failed) {
            session.hint(&format!(
                "follow the rebuild: dagmar backfill wait {}",
                started.id
            ));
            return Ok(exit);
        }
        let ended = backfill::wait(session, self.service, started)?;
        session.notices().info(backfills::status_line(&ended));
        if exit == Exit::Failed {
            return Ok(exit);
        }

        // Such a retry has left its partition as it was, so the backfill had no new input.
        let run = &self.record.run_id;
        let context = session.service.run_log(run)?.record.context;
        if let Some(reason) = context.reason_not_counted() {
            session.warn(format!(
                "nothing was rebuilt from {run}, which does not count: {reason}"
            ));
            session.hint(&self.new_run_help());
            return Ok(Exit::Failed);
        }
        Ok(backfill::report_end(session, &ended))
    }

    /// Creates the backfill and shows its plan. None if there is nothing to rebuild.
    fn start(&self) -> Result<Option<v1::Backfill>, Error> {
        let plan = self
            .service
            .create_backfill(self.request.clone())
            .map_err(|error| {
                error
                    .with_detail("the retry has started, but the rebuild has not")
                    .with_help("dagmar backfill --stale    rebuilds what depends on it")
            })?;

        let notices = self.session.notices();
        match &plan.backfill {
            None => notices.info(NO_DEPENDANTS),
            Some(backfill) => {
                notices.info(format!(
                    "after the retry, backfill {} rebuilds:",
                    backfill.id
                ));
                for line in backfills::short_plan(&plan, &self.session.err) {
                    notices.info(line);
                }
            }
        }
        Ok(plan.backfill)
    }

    /// A successful run may have nothing to retry, although the data that it has read was wrong.
    fn suggest_new_run(&self, error: Error) -> Error {
        if self.record.status != RunStatus::Succeeded {
            return error;
        }
        error.with_help(self.new_run_help())
    }

    fn new_run_help(&self) -> String {
        let mut words = vec![
            self.request.pipeline.clone(),
            self.request.partitions.clone(),
        ];
        words.extend(
            self.request
                .dimension_keys
                .iter()
                .map(|key| format!("--key {key}")),
        );
        format!(
            "dagmar backfill {} --downstream    repairs it with a new run",
            words.join(" ")
        )
    }
}
