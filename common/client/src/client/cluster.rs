//! Calls to `ClusterService`: coordinators and backups.

use std::io;

use dagmar_common::error::{Code, Error};
use dagmar_proto::v1;
use dagmar_proto::v1::cluster_service_client::ClusterServiceClient;

use crate::Client;

impl Client {
    /// Lists the coordinators. Empty if there is only one.
    pub fn members(&self) -> Result<Vec<v1::Coordinator>, Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::ListMembersRequest {};
        let answer = self.ask(|_| async move { service.list_members(request).await })?;
        Ok(answer.members)
    }

    /// Passes the bytes of a backup to `each`.
    pub fn backup(&self, each: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::GetBackupRequest {};
        let mut pieces = self.ask(|_| async move { service.get_backup(request).await })?;
        loop {
            match self.runtime.block_on(pieces.message()) {
                Ok(Some(piece)) => each(&piece.data).map_err(|error| {
                    Error::new(Code::Storage, "the backup cannot be written")
                        .with_detail(error.to_string())
                })?,
                Ok(None) => return Ok(()),
                Err(status) => return Err(self.asked.told(&status)),
            }
        }
    }

    pub fn transfer(&self, replica_id: u64) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::TransferLeadershipRequest { replica_id };
        self.ask(|_| async move { service.transfer_leadership(request).await }).map(|_| ())
    }

    pub fn remove_coordinator(&self, replica_id: u64) -> Result<(), Error> {
        let mut service = ClusterServiceClient::new(self.connection());
        let request = v1::RemoveCoordinatorRequest { replica_id };
        self.ask(|_| async move { service.remove_coordinator(request).await }).map(|_| ())
    }
}
