//! Lists and administers the workers of a cluster, and fetches the cluster's status.

use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_proto::v1::worker_admin_service_client::WorkerAdminServiceClient;
use dagmar_types::error::Error;

use crate::WorkerRegistry;
use crate::client::Client;

impl WorkerRegistry for Client {
    fn worker_page(
        &self,
        request: v1::ListWorkersRequest,
    ) -> Result<v1::ListWorkersResponse, Error> {
        let mut service = WorkerAdminServiceClient::new(self.connection());
        self.wait_for(service.list_workers(request))
    }

    fn queue(&self, request: v1::GetQueueRequest) -> Result<v1::GetQueueResponse, Error> {
        let mut service = WorkerAdminServiceClient::new(self.connection());
        self.wait_for(service.get_queue(request))
    }
}

impl Client {
    pub fn status(&self) -> Result<v1::GetStatusResponse, Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        self.wait_for(service.get_status(v1::GetStatusRequest {}))
    }

    /// Stops giving new steps to a worker or, with `undrain`, resumes that.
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
