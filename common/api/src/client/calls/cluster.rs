//! Calls about the cluster itself: its coordinators, namespaces and backups.

use std::io;

use dagmar_proto::v1;
use dagmar_types::error::{Code, Error};

use crate::client::Client;

impl Client {
    /// Lists the coordinators. Empty if there is only one.
    pub fn members(&self) -> Result<Vec<v1::Coordinator>, Error> {
        Ok(self.call(v1::ListMembersRequest {})?.members)
    }

    /// The namespaces in which the caller has a role, with `default` first.
    pub fn namespaces(&self) -> Result<Vec<v1::NamespaceSummary>, Error> {
        Ok(self.call(v1::ListNamespacesRequest {})?.namespaces)
    }

    /// Passes the bytes of a backup to `visit`.
    pub fn backup(&self, visit: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> Result<(), Error> {
        let mut chunks = self.call(v1::GetBackupRequest {})?;
        while let Some(chunk) = self.next_message(&mut chunks)? {
            visit(&chunk.data).map_err(|error| {
                Error::new(Code::Storage, "cannot write the backup").caused_by(error)
            })?;
        }
        Ok(())
    }
}
