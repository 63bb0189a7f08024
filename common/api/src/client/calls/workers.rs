//! Implements [`WorkerRegistry`] over gRPC.

use dagmar_proto::v1;
use dagmar_types::error::Error;

use crate::WorkerRegistry;
use crate::client::Client;

impl WorkerRegistry for Client {
    fn worker_page(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<v1::ListWorkersResponse, Error> {
        self.call(request)
    }

    fn queue(&self, request: v1::GetQueueRequest) -> Result<v1::GetQueueResponse, Error> {
        self.call(request)
    }
}
