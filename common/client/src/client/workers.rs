//! Calls about the workers and the status of a cluster.

use dagmar_api::WorkerRegistry;
use dagmar_common::error::Error;
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_proto::v1::worker_admin_service_client::WorkerAdminServiceClient;

use crate::Client;

impl WorkerRegistry for Client {
    fn workers(&self) -> Result<Vec<v1::WorkerSummary>, Error> {
        let mut service = WorkerAdminServiceClient::new(self.connection());
        let request = v1::ListWorkersRequest {};
        self.wait_for(service.list_workers(request))
            .map(|response| response.workers)
    }

    fn queue(&self) -> Result<Vec<v1::QueuedSteps>, Error> {
        let group_by_time_limit = false;
        self.queue_by(group_by_time_limit)
    }
}

impl Client {
    /// Like [`WorkerRegistry::queue`], optionally also grouped by time limit.
    pub fn queue_by(&self, group_by_time_limit: bool) -> Result<Vec<v1::QueuedSteps>, Error> {
        let mut service = WorkerAdminServiceClient::new(self.connection());
        let request = v1::GetQueueRequest {
            group_by_time_limit,
        };
        self.wait_for(service.get_queue(request))
            .map(|response| response.groups)
    }

    pub fn status(&self) -> Result<v1::GetStatusResponse, Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        self.wait_for(service.get_status(v1::GetStatusRequest {}))
    }

    pub fn drain_worker(&self, worker_id: &[u8], undrain: bool) -> Result<(), Error> {
        let mut service = WorkerAdminServiceClient::new(self.connection());
        let request = v1::DrainWorkerRequest {
            worker_id: worker_id.to_vec(),
            undrain,
        };
        self.wait_for(service.drain_worker(request)).map(|_| ())
    }

    pub fn remove_worker(&self, worker_id: &[u8]) -> Result<(), Error> {
        let mut service = WorkerAdminServiceClient::new(self.connection());
        let request = v1::RemoveWorkerRequest {
            worker_id: worker_id.to_vec(),
        };
        self.wait_for(service.remove_worker(request)).map(|_| ())
    }
}
