//! Runs pipelines on a cluster, through its API.
//!
//! This does what `dagmar run --on` does, in the calling process: compile, upload the project,
//! submit, and watch the run. Unlike a local run, it needs no `dagmar` binary.

use std::io::{self, Write};

use dagmar_api::client::{Client, connection, contexts};
use dagmar_api::{NoticeLevel, Notices, RunAccess, RunService, check_has_ended};
use dagmar_proto::v1::{GetRunLogRequest, InvalidateRunRequest, SetAliasRequest};
use dagmar_run_log::watch::{RunChange, StepChange, WatchDetail};
use dagmar_run_log::{NodeStatus, RunStatus};
use dagmar_submission::{ProjectDir, SubmissionBuilder};
use dagmar_types::error::{Code, escape_invisible};
use dagmar_types::ids::RunId;
use dagmar_types::step_path::format_step_path;

use crate::{Error, Pipeline, Run, ServiceError};

/// A connection to the coordinators of a cluster.
#[derive(Clone)]
pub struct Cluster {
    client: Client,
}

impl Cluster {
    /// Connects to a cluster. `target` is a context name, addresses or an `https://` URL, as for
    /// `dagmar --on`. Runs go to the namespace in `DAGMAR_NAMESPACE`, or else to the context's.
    pub fn connect(target: &str) -> Result<Cluster, Error> {
        connection::install_crypto_provider();
        let (addresses, credentials) = contexts::find(target, None)?;
        let client = Client::connect(&addresses, &credentials)?.with_notices(stderr_notices());
        Ok(Cluster {
            client: client.in_namespace(contexts::selected_namespace(target)?),
        })
    }

    /// Selects the namespace of runs, like `dagmar --namespace`.
    pub fn namespace(self, name: &str) -> Result<Cluster, Error> {
        Ok(Cluster {
            client: self.client.in_namespace(name.parse()?),
        })
    }

    /// Points an alias such as `churn@prod` at the result of a run, or of one of its steps.
    pub fn set_alias(&self, name: &str, run: &str, step: Option<&str>) -> Result<(), Error> {
        let request = SetAliasRequest {
            name: name.to_owned(),
            run_id: run.to_owned(),
            step: step.unwrap_or_default().to_owned(),
            ..Default::default()
        };
        self.client
            .set_alias(request, &self.client.caller()?.name)?;
        Ok(())
    }

    /// Marks the results of a run as bad. Returns the IDs of the runs that this makes stale.
    pub fn invalidate(&self, run: &str, reason: &str) -> Result<Vec<String>, Error> {
        let request = InvalidateRunRequest {
            run_id: run.to_owned(),
            reason: reason.to_owned(),
            dry_run: false,
        };
        let response = self
            .client
            .invalidate(request, &self.client.caller()?.name)?;
        for warning in &response.warnings {
            stderr_notices().warn(warning);
        }
        Ok(response
            .stale_runs
            .into_iter()
            .map(|stale| stale.run_id)
            .collect())
    }

    /// Waits for the end of a run, and reports the steps that fail.
    fn wait(&self, run: &RunId, notices: &Notices) -> Result<(), ServiceError> {
        for change in self.client.watch(run, WatchDetail::Steps)? {
            match change {
                RunChange::Step(StepChange {
                    status: NodeStatus::Failed,
                    path,
                    ended,
                    reason,
                    ..
                }) => {
                    let cause = ended.map_or(reason, |attempt| attempt.last_line);
                    let separator = if cause.is_empty() { "" } else { ": " };
                    notices.info(format!(
                        "{run}/{} failed{separator}{cause}",
                        format_step_path(&path)
                    ));
                }
                RunChange::Ended { .. } => return Ok(()),
                _ => {}
            }
        }
        // The stream closed without reporting the end, so the run may still be in progress.
        check_has_ended(&self.client, run)
    }

    fn read_run(&self, run: &RunId) -> Result<Run, ServiceError> {
        let request = GetRunLogRequest {
            run_id: run.to_string(),
            ..Default::default()
        };
        let json: String = self
            .client
            .run_log_json(request)?
            .collect::<Result<_, _>>()?;
        let log = serde_json::from_str(&json).map_err(|error| {
            ServiceError::new(
                Code::Damaged,
                format!("the run log of {run} is invalid: {error}"),
            )
        })?;
        Ok(Run { log })
    }
}

impl Pipeline {
    /// Runs the pipeline on a cluster with a snapshot of the current project, and blocks until it
    /// ends. Warnings and failed steps are reported on stderr.
    pub fn run_on(&self, cluster: &Cluster) -> Result<Run, Error> {
        let service = &cluster.client;
        let project = ProjectDir::current()?;
        let notices = stderr_notices();
        let builder = SubmissionBuilder::new(service, &project, notices.clone());
        let source = self.source(&project);
        let pipeline = builder.compile(&source)?;
        builder.check_place(&source, &pipeline)?;
        notices.info(pipeline.warnings.render(false));
        let started = service.submit(builder.build(pipeline)?.into())?;
        let run = &started.run;
        notices.info(format!(
            "{run}  submitted; follow it with: dagmar logs -f {run}"
        ));
        for warning in started.warnings.iter() {
            notices.info(warning);
        }

        cluster.wait(run, &notices)?;
        let has_succeeded = service.summary(run)?.status == RunStatus::Succeeded;
        cluster.read_run(run)?.into_result(has_succeeded)
    }
}

/// Prints notices on stderr, as the `dagmar` binary does for a local run.
pub(crate) fn stderr_notices() -> Notices {
    Notices::new(|level, text| {
        let prefix = if level == NoticeLevel::Warning {
            "warning: "
        } else {
            ""
        };
        let lines: Vec<String> = text.lines().map(escape_invisible).collect();
        if !lines.is_empty() {
            // A closed stderr must not stop a run.
            let _ = writeln!(io::stderr(), "{prefix}{}", lines.join("\n"));
        }
    })
}
