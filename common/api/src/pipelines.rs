//! The API for deployed pipelines.
//!
//! It covers their versions, releases and backfills.

use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};
use dagmar_types::formatting::format_count;

/// How many ranges of missing results an error lists.
const LISTED_RANGES_MAX: usize = 20;

/// The pipelines that are deployed on a cluster. `proto/dagmar/v1/pipeline.proto` describes each
/// method.
pub trait PipelineService: Send + Sync {
    fn deploy(
        &self,
        request: v1::DeployPipelineRequest,
    ) -> Result<v1::DeployPipelineResponse, Error>;

    /// Returns all pipelines by name.
    fn list_pipelines(&self) -> Result<Vec<v1::PipelineSummary>, Error>;

    fn pipeline(&self, request: v1::GetPipelineRequest) -> Result<v1::GetPipelineResponse, Error>;

    fn diff_versions(
        &self,
        request: v1::DiffPipelineVersionsRequest,
    ) -> Result<v1::DiffPipelineVersionsResponse, Error>;

    fn start_pipeline(
        &self,
        request: v1::StartPipelineRequest,
    ) -> Result<v1::StartPipelineResponse, Error>;

    fn pause_pipeline(&self, name: &str, paused: bool) -> Result<v1::PipelineSummary, Error>;

    fn roll_back(
        &self,
        request: v1::RollBackPipelineRequest,
    ) -> Result<v1::RollBackPipelineResponse, Error>;

    fn deploy_release(
        &self,
        request: v1::DeployReleaseRequest,
    ) -> Result<v1::DeployReleaseResponse, Error>;

    fn roll_back_release(
        &self,
        request: v1::RollBackReleaseRequest,
    ) -> Result<v1::RollBackReleaseResponse, Error>;

    /// Returns the latest releases, newest first.
    fn list_releases(&self) -> Result<Vec<v1::Release>, Error>;

    fn remove_pipeline(&self, name: &str) -> Result<v1::RemovePipelineResponse, Error>;

    fn adopt(&self, request: v1::AdoptRequest) -> Result<v1::AdoptResponse, Error>;

    fn create_backfill(
        &self,
        request: v1::CreateBackfillRequest,
    ) -> Result<v1::CreateBackfillResponse, Error>;

    /// Returns the backfills of one pipeline or of all, newest first.
    fn list_backfills(&self, pipeline: Option<&str>) -> Result<Vec<v1::Backfill>, Error>;

    fn update_backfill(&self, id: u64, state: v1::BackfillState) -> Result<v1::Backfill, Error>;
}

/// Refuses the plan of a backfill that refers to results which do not exist.
pub fn check_results_exist(plan: &v1::CreateBackfillResponse) -> Result<(), Error> {
    let missing = &plan.missing_results;
    if missing.is_empty() {
        return Ok(());
    }

    let total = missing.iter().map(|range| u64::from(range.count)).sum();
    let message = format!(
        "the rebuild refers to {}",
        format_count(total, "missing result")
    );
    let mut error = Error::new(Code::Usage, message);
    for range in missing.iter().take(LISTED_RANGES_MAX) {
        let name = &range.pipeline;
        if range.partitions.is_empty() {
            error = error
                .with_detail(format!("{name}: its latest run was removed"))
                .with_help(format!("dagmar run {name}"));
        } else {
            let cause = if range.is_adopted {
                "adopted"
            } else {
                "removed"
            };
            let partitions = &range.partitions;
            let count = range.count;
            error = error.with_detail(format!("{name} {partitions}: {count} {cause}"));
        }
    }
    if missing.len() > LISTED_RANGES_MAX {
        let others = (missing.len() - LISTED_RANGES_MAX) as u64;
        error = error.with_detail(format!("and {}", format_count(others, "other range")));
    }
    if missing.iter().any(|range| !range.partitions.is_empty()) {
        error = error.with_help(
            "add --rebuild-inputs to build these first, and --dry-run to see what that outdates",
        );
    }
    Err(error)
}
