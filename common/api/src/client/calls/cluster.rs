//! Calls to `ClusterService`: coordinators, maintenance and backups.

use std::io;

use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;
use dagmar_types::error::{Code, Error};

use crate::client::Client;

impl Client {
    /// Lists the coordinators. Empty if there is only one.
    pub fn members(&self) -> Result<Vec<v1::Coordinator>, Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::ListMembersRequest {};
        let response = self.wait_for(service.list_members(request))?;
        Ok(response.members)
    }

    /// The results of the health checks of all reachable coordinators.
    pub fn health(&self) -> Result<Vec<v1::HealthCheck>, Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::GetHealthRequest { local_only: false };
        Ok(self.wait_for(service.get_health(request))?.checks)
    }

    /// Passes the bytes of a backup to `visit`.
    pub fn backup(&self, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::GetBackupRequest {};
        let mut chunks = self.wait_for(service.get_backup(request))?;
        while let Some(chunk) = self.next_message(&mut chunks)? {
            visit(&chunk.data).map_err(|error| {
                Error::new(Code::Storage, "cannot write the backup").caused_by(error)
            })?;
        }
        Ok(())
    }

    pub fn set_maintenance(&self, enabled: bool) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        self.wait_for(service.set_maintenance(v1::SetMaintenanceRequest { enabled }))?;
        Ok(())
    }

    pub fn maintenance(&self) -> Result<v1::GetMaintenanceResponse, Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        self.wait_for(service.get_maintenance(v1::GetMaintenanceRequest {}))
    }

    pub fn transfer_leadership(&self, replica_id: u64) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::TransferLeadershipRequest { replica_id };
        self.wait_for(service.transfer_leadership(request))
            .map(|_| ())
    }

    pub fn remove_coordinator(&self, replica_id: u64) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::RemoveCoordinatorRequest { replica_id };
        self.wait_for(service.remove_coordinator(request))
            .map(|_| ())
    }
}
