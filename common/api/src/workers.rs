//! The API for listing the workers, and the steps that are queued because no worker has taken them.

use dagmar_proto::v1;
use dagmar_types::error::Error;

/// Keeps each response far below the size limit of a message.
const WORKERS_PER_PAGE: u32 = 500;

/// The workers that have joined, and the steps that wait for one.
pub trait WorkerRegistry: Send + Sync {
    fn worker_page(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<v1::ListWorkersResponse, Error>;

    /// The queued steps, grouped by their requirements.
    fn queue(&self, request: v1::GetQueueRequest) -> Result<v1::GetQueueResponse, Error>;

    /// All workers, in the order of their names.
    fn workers(&self) -> Result<Vec<v1::WorkerSummary>, Error> {
        self.matching_workers(v1::ListWorkersRequest::default())
    }

    /// The workers that pass the filters of a request, from all pages.
    fn matching_workers(
        &self,
        mut request: v1::ListWorkersRequest,
    ) -> Result<Vec<v1::WorkerSummary>, Error> {
        request.page_size = WORKERS_PER_PAGE;
        let mut workers = Vec::new();
        loop {
            let page = self.worker_page(request.clone())?;
            workers.extend(page.workers);
            if page.next_page_token.is_empty() {
                return Ok(workers);
            }
            request.page_token = page.next_page_token;
        }
    }
}
