//! Calls about runs: `RunService` and `RunAccess` over gRPC.
//!
//! Each method converts its arguments, picks a time limit, and converts the response. Arguments that
//! name a user are not sent, because the server records the authenticated caller.

use std::path::Path;
use std::sync::Arc;

use crossbeam_channel::Receiver;
use dagmar_proto::convert::{MalformedMessage, request_id_bytes, submit_request};
use dagmar_proto::v1;
use dagmar_run_log::Submission;
use dagmar_run_log::eta::Eta;
use dagmar_run_log::retry::RetrySelection;
use dagmar_run_log::run_filter::{ListRunsQuery, RunPage};
use dagmar_run_log::timeline::{Timeline, TimelineQuery};
use dagmar_run_log::watch::{
    Explanation, LogFragment, LogQuery, RunChange, RunProgress, WatchDetail,
};
use dagmar_storage::upload::{OnProgress, WriteBlobs};
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::{Digest, RequestId, RunId};
use dagmar_types::step_path::{format_step_path, to_dot_path};

use super::reconnect::{ChangeStream, OutputStream};
use super::{Client, REMOVAL_TIMEOUT, SLOW_TIMEOUT, Server, malformed_error};
use crate::artifacts::{ArtifactChunks, ArtifactPages};
use crate::{
    ApprovalRequest, Cancellation, JsonChunks, LocalWorker, MetricPages, ReproduceRequest,
    ReproducedCode, ResultReuse, RetryRequest, RetrySource, RunAccess, RunLog, RunService,
    StartMode, StartedRun, SubmitRequest,
};

/// Finding runs is retried just once, which is enough to move to another coordinator.
const LOOKUP_RETRIES_MAX: usize = 1;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Finalizers {
    Run,
    Skip,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum RetryMode {
    Start,
    PlanOnly,
}

impl Client {
    fn send_cancel(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
        finalizers: Finalizers,
    ) -> Result<(), Error> {
        let request = v1::CancelRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.as_str().to_owned(),
            reason: reason.comment.clone(),
            skip_finalizers: finalizers == Finalizers::Skip,
        };
        // Safe to retry: the coordinator recognizes the request id.
        self.call_idempotent(request).map(drop)
    }

    fn send_retry(
        &self,
        request: RetryRequest,
        mode: RetryMode,
    ) -> Result<v1::RetryRunResponse, Error> {
        let source = request.source;
        let steps = request.selection.named().into_iter().flatten();
        let request = v1::RetryRunRequest {
            request_id: request_id_bytes(request.request),
            run_id: request.run.to_string(),
            steps: steps.map(|step| format_step_path(step)).collect(),
            all_failed: request.selection == RetrySelection::AllFailed,
            latest: matches!(source, RetrySource::Latest(_)),
            original: matches!(source, RetrySource::Original),
            current: match source {
                RetrySource::Current(submission) => {
                    Some(self.upload_if_large(submit_request(*submission))?)
                }
                RetrySource::Recorded | RetrySource::Original | RetrySource::Latest(_) => None,
            },
            keep_successful: request.keep_successful,
            dry_run: mode == RetryMode::PlanOnly,
            adopt: request.mark.map(|mark| v1::AdoptSteps {
                steps: mark
                    .steps
                    .iter()
                    .map(|step| format_step_path(step))
                    .collect(),
                outputs: mark.outputs.into_iter().collect(),
                reason: mark.reason,
            }),
        };

        // The retry that follows a plan needs the same files.
        let _pins = if request.dry_run {
            None
        } else {
            self.take_pins()
        };
        // The long time limit is for planning, which reads the whole run log.
        self.call_once(SLOW_TIMEOUT, request)
    }
}

impl RunService for Client {
    fn submit(&self, request: SubmitRequest) -> Result<StartedRun, Error> {
        let mut message = submit_request(request.submission);
        match &request.reuse {
            Some(ResultReuse::ValidResults(run)) => message.use_cached_run_id = run.to_string(),
            Some(ResultReuse::Transferred(steps)) => message.transferred = Some(steps.into()),
            None => {}
        }

        let message = self.upload_if_large(message)?;
        let _pins = self.take_pins();
        // The coordinator recognizes the request id, so a retry creates no second run.
        let response = self.call_slow(message)?;
        Ok(StartedRun {
            run: RunId::new(&response.run_id),
            plan: response.plan,
            warnings: response.warnings,
            foreground: None,
        })
    }

    fn resume(
        &self,
        run: &RunId,
        request: RequestId,
        _mode: StartMode,
    ) -> Result<StartedRun, Error> {
        let request = v1::ResumeRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.to_string(),
        };
        self.call(request)?;
        Ok(StartedRun::detached(run.clone()))
    }

    fn retry(&self, request: RetryRequest, _mode: StartMode) -> Result<StartedRun, Error> {
        let run = request.run.clone();
        let v1::RetryRunResponse { plan, warnings } = self.send_retry(request, RetryMode::Start)?;
        Ok(StartedRun {
            run,
            plan,
            warnings,
            foreground: None,
        })
    }

    fn reproduce(&self, request: ReproduceRequest, _mode: StartMode) -> Result<StartedRun, Error> {
        if !request.inputs.is_empty() {
            return Err(
                Error::new(Code::Usage, "--input does not work on a cluster")
                    .with_detail("supplied files may be credentials, so they are never uploaded")
                    .with_help(
                        "export the run, import it into a directory, and reproduce it there",
                    ),
            );
        }
        let mut message = v1::ReproduceRunRequest {
            request_id: request_id_bytes(request.request),
            original_run_id: request.original.to_string(),
            run_id: request.run.to_string(),
            run_id_generated: request.is_id_generated,
            overwrite: request.overwrite,
            ignored: request.ignored,
            ..v1::ReproduceRunRequest::default()
        };
        match request.code {
            ReproducedCode::Recorded {
                runs_non_idempotent,
            } => message.run_non_idempotent = runs_non_idempotent,
            ReproducedCode::Changed {
                submission,
                recorded_inputs,
            } => {
                message.changes = Some(self.upload_if_large(submit_request(*submission))?);
                message.recorded_inputs = recorded_inputs;
            }
        }

        let v1::ReproduceRunResponse { run_id, warnings } = self.call_slow(message)?;
        Ok(StartedRun {
            warnings,
            ..StartedRun::detached(RunId::new(&run_id))
        })
    }

    fn reproduction_report(&self, run: &RunId) -> Result<v1::GetReproductionReportResponse, Error> {
        let request = v1::GetReproductionReportRequest {
            run_id: run.to_string(),
        };
        self.call_slow(request)
    }

    fn plan_run(
        &self,
        submission: Submission,
        use_cached: Option<RunId>,
    ) -> Result<v1::RunPlan, Error> {
        let use_cached_run_id = use_cached.map(|run| run.to_string()).unwrap_or_default();
        let submission = v1::SubmitRunRequest {
            use_cached_run_id,
            ..submit_request(submission)
        };
        let request = v1::PlanRunRequest {
            submission: Some(self.upload_if_large(submission)?),
        };
        let response = self.call_once(SLOW_TIMEOUT, request)?;
        Ok(response.plan.unwrap_or_default())
    }

    fn plan_retry(&self, request: RetryRequest) -> Result<v1::RunPlan, Error> {
        Ok(self
            .send_retry(request, RetryMode::PlanOnly)?
            .plan
            .unwrap_or_default())
    }

    fn caller(&self) -> Result<Submitter, Error> {
        let v1::GetCallerResponse { name, role } = self.call(v1::GetCallerRequest {})?;
        Ok(Submitter { name, role })
    }

    fn resolve(&self, reference: &str) -> Result<RunId, Error> {
        let response = self.call_with_retries(LOOKUP_RETRIES_MAX, || {
            let request = v1::ResolveRunRequest {
                reference: reference.to_owned(),
            };
            self.call(request)
        })?;
        dagmar_types::ids::check_run_id(&response.run_id)
    }

    fn eta(&self, run: &RunId) -> Result<Option<Eta>, Error> {
        let request = v1::EstimateEndTimeRequest {
            run_id: run.to_string(),
        };
        self.call(request).map(Into::into)
    }

    fn run_log_json(&self, request: v1::GetRunLogRequest) -> Result<JsonChunks, Error> {
        let stream = self.call_slow(request)?;
        Ok(Box::new(self.messages(stream).map(|chunk| Ok(chunk?.json))))
    }

    fn diff(&self, request: v1::DiffRunsRequest) -> Result<v1::DiffRunsResponse, Error> {
        self.call_slow(request)
    }

    fn list_artifacts(&self, request: v1::ListArtifactsRequest) -> Result<ArtifactPages, Error> {
        let stream = self.call_slow(request)?;
        Ok(Box::new(self.messages(stream)))
    }

    fn artifact(&self, selector: v1::ArtifactSelector) -> Result<v1::Artifact, Error> {
        let request = v1::GetArtifactRequest {
            selector: Some(selector),
        };
        let response = self.call_slow(request)?;
        response
            .artifact
            .ok_or_else(|| malformed_error(MalformedMessage("artifact")))
    }

    fn read_artifact(&self, request: v1::ReadArtifactRequest) -> Result<ArtifactChunks, Error> {
        if let Some(chunks) = self.read_from_store(&request)? {
            return Ok(chunks);
        }
        let stream = self.call_slow(request)?;
        Ok(Box::new(self.messages(stream)))
    }

    fn open_blobs(&self, blobs: &[Digest], spool_dir: &Path) -> Result<Vec<std::fs::File>, Error> {
        self.spool(blobs, spool_dir)
    }

    fn step(&self, request: v1::GetStepRequest) -> Result<v1::GetStepResponse, Error> {
        self.call_slow(request)
    }

    fn lineage(&self, request: v1::GetLineageRequest) -> Result<v1::GetLineageResponse, Error> {
        self.call_slow(request)
    }

    fn download_blobs(
        &self,
        blobs: &[Digest],
        into: &dagmar_storage::BlobStore,
    ) -> Result<(), Error> {
        self.fetch_missing(blobs, into)
    }

    fn remove(&self, request: v1::RemoveRunsRequest) -> Result<v1::RemoveRunsResponse, Error> {
        self.call_once(REMOVAL_TIMEOUT, request)
    }

    fn collect_garbage(
        &self,
        request: v1::CollectGarbageRequest,
    ) -> Result<v1::CollectGarbageResponse, Error> {
        self.call_once(REMOVAL_TIMEOUT, request)
    }

    fn set_alias(
        &self,
        request: v1::SetAliasRequest,
        _user: &str,
    ) -> Result<v1::SetAliasResponse, Error> {
        self.call(request)
    }

    fn aliases(&self, request: v1::ListAliasesRequest) -> Result<Vec<v1::Alias>, Error> {
        Ok(self.call(request)?.aliases)
    }

    fn invalidate(
        &self,
        request: v1::InvalidateRunRequest,
        _user: &str,
    ) -> Result<v1::InvalidateRunResponse, Error> {
        // Like a removal, this may have to read much of the history.
        self.call_repeatedly(REMOVAL_TIMEOUT, request)
    }

    fn sizes(&self, request: v1::GetRunSizesRequest) -> Result<v1::GetRunSizesResponse, Error> {
        self.call_repeatedly(REMOVAL_TIMEOUT, request)
    }

    fn result_status(&self, run: &RunId) -> Result<v1::GetResultStatusResponse, Error> {
        let request = v1::GetResultStatusRequest {
            run_id: run.to_string(),
        };
        self.call(request)
    }

    fn deliveries(
        &self,
        request: v1::ListDeliveriesRequest,
    ) -> Result<v1::ListDeliveriesResponse, Error> {
        self.call(request)
    }

    fn deliver(&self, request: v1::DeliverRunsRequest) -> Result<(), Error> {
        self.call(request)?;
        Ok(())
    }

    fn local_worker(&self) -> Option<&dyn LocalWorker> {
        None
    }

    fn upload(&self, on_progress: OnProgress<'_>, write: WriteBlobs<'_>) -> Result<(), Error> {
        self.upload_blobs(on_progress, write)
    }

    fn list(&self, query: &ListRunsQuery) -> Result<RunPage, Error> {
        let request = v1::ListRunsRequest::from(query);
        let page = self.call_with_retries(LOOKUP_RETRIES_MAX, || self.call(request.clone()))?;
        page.try_into().map_err(malformed_error)
    }
}

impl RunAccess for Client {
    fn run_log(&self, run: &RunId) -> Result<RunLog, Error> {
        self.read_run_log(run)
    }

    fn timeline(&self, run: &RunId, query: &TimelineQuery) -> Result<Timeline, Error> {
        self.read_timeline(run, query)
    }

    fn progress(&self, run: &RunId, max_steps: usize) -> Result<RunProgress, Error> {
        let max_steps = u32::try_from(max_steps).unwrap_or(u32::MAX);
        let request = v1::GetProgressRequest {
            run_id: run.as_str().to_owned(),
            max_steps,
        };
        let response = self.call(request)?;
        response.try_into().map_err(malformed_error)
    }

    fn watch(&self, run: &RunId, detail: WatchDetail) -> Result<Receiver<RunChange>, Error> {
        // On a cluster, steps may have run between the submission and this call. Replay them.
        let from_start = matches!(self.target.server, Server::Coordinator(..));
        self.follow(ChangeStream::new(run, detail, from_start))
    }

    fn logs(
        &self,
        run: &RunId,
        query: LogQuery,
    ) -> Result<Receiver<Result<LogFragment, Error>>, Error> {
        self.follow(OutputStream::new(run, query))
    }

    fn diagram(&self, request: &v1::GetDiagramRequest) -> Result<v1::GetDiagramResponse, Error> {
        self.call(request.clone())
    }

    fn running_steps(
        &self,
        request: &v1::ListRunningStepsRequest,
    ) -> Result<v1::ListRunningStepsResponse, Error> {
        self.call(request.clone())
    }

    fn failures(
        &self,
        request: &v1::ListFailuresRequest,
    ) -> Result<v1::ListFailuresResponse, Error> {
        self.call(request.clone())
    }

    fn items(&self, request: &v1::ListItemsRequest) -> Result<v1::ListItemsResponse, Error> {
        self.call(request.clone())
    }

    fn metrics(&self, request: &v1::GetMetricsRequest) -> Result<MetricPages, Error> {
        let stream = self.call_slow(request.clone())?;
        Ok(Box::new(self.messages(stream)))
    }

    fn cancel(&self, run: &RunId, request: RequestId, reason: &Cancellation) -> Result<(), Error> {
        self.send_cancel(run, request, reason, Finalizers::Run)
    }

    fn cancel_without_finalizers(
        &self,
        run: &RunId,
        request: RequestId,
        reason: &Cancellation,
    ) -> Result<(), Error> {
        self.send_cancel(run, request, reason, Finalizers::Skip)
    }

    fn pause(&self, run: &RunId, request: RequestId, by: Option<&str>) -> Result<(), Error> {
        let request = v1::PauseRunRequest {
            request_id: request_id_bytes(request),
            run_id: run.as_str().to_owned(),
            resume: by.is_none(),
        };
        self.call_idempotent(request).map(drop)
    }

    fn approve(&self, run: &RunId, approval: &ApprovalRequest) -> Result<Arc<str>, Error> {
        let request = v1::ApproveStepRequest {
            run_id: run.as_str().to_owned(),
            path: format_step_path(approval.path.as_deref().unwrap_or_default()),
            reject: !approval.is_approved,
            comment: approval.comment.clone(),
        };
        let approved = self.call(request);
        approved.map(|approval| to_dot_path(&approval.path).into())
    }

    fn retry_steps(
        &self,
        run: &RunId,
        request: RequestId,
        selection: RetrySelection,
        _by: Option<&str>,
    ) -> Result<(), Error> {
        self.send_retry(
            RetryRequest::recorded(run.clone(), request, selection),
            RetryMode::Start,
        )
        .map(drop)
    }

    fn explain(&self, run: &RunId, path: Option<&str>) -> Result<Vec<Explanation>, Error> {
        let path = format_step_path(path.unwrap_or_default());
        let request = v1::ExplainRunRequest {
            run_id: run.as_str().to_owned(),
            path,
        };
        let response = self.call(request)?;
        response
            .explanations
            .into_iter()
            .map(crate::explanations::from_wire)
            .collect()
    }
}
