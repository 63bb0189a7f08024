//! The removal of runs and files from a cluster.

use std::collections::BTreeSet;
use std::time::Duration;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunId;
use dagmar_common::record::RunSummary;
use dagmar_proto::v1::run_service_client::RunServiceClient;
use dagmar_proto::v1::{FileSweep, RemoveRunsRequest, RemoveRunsResponse, SizeBound, SweptFiles};

use crate::Client;

/// The coordinator may have to read all of its archives.
const REMOVED_WITHIN: Duration = Duration::from_secs(3_600);

impl Client {
    /// Removes ended runs, and returns the numbers of their files that went and that stay for now.
    pub fn remove(&self, runs: &BTreeSet<RunId>) -> Result<(u64, u64), Error> {
        let run_ids = runs.iter().map(|run| run.as_str().to_owned()).collect();
        let answer = self.removal(RemoveRunsRequest { run_ids, ..Default::default() })?;
        Ok((answer.files, answer.spared_files))
    }

    /// Removes old files that no run names.
    pub fn sweep(&self, sweep: FileSweep) -> Result<SweptFiles, Error> {
        let request = RemoveRunsRequest { sweep: Some(sweep), ..Default::default() };
        self.removal(request)?.swept.ok_or_else(too_old)
    }

    /// The number of the first runs that need at most so many bytes with all of their files.
    pub fn how_many_fit(&self, runs: &[&RunSummary], bytes: u64) -> Result<usize, Error> {
        let run_ids = runs.iter().map(|run| run.run_id.as_str().to_owned()).collect();
        let bound = Some(SizeBound { run_ids, bytes });
        let answer = self.removal(RemoveRunsRequest { bound, ..Default::default() })?;
        answer.fitting.map(|fitting| fitting as usize).ok_or_else(too_old)
    }

    fn removal(&self, request: RemoveRunsRequest) -> Result<RemoveRunsResponse, Error> {
        let remove =
            |mut service: RunServiceClient<_>| async move { service.remove_runs(request).await };
        self.ask_within(REMOVED_WITHIN, remove)
    }
}

fn too_old() -> Error {
    Error::new(Code::Usage, "the coordinator is too old for this command; nothing is removed")
        .with_help("dagmar rm RUN    removes a run there, with its files")
}
