//! Calls to `AccessService`: tokens and members.

use dagmar_common::error::Error;
use dagmar_common::member::Role;
use dagmar_common::time::Span;
use dagmar_proto::convert::{duration, role_to_wire};
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_client::AccessServiceClient;

use crate::Client;

impl Client {
    pub fn remove_member(&self, name: &str) -> Result<(), Error> {
        let request = v1::RemoveMemberRequest { name: name.to_owned() };
        let mut service = AccessServiceClient::new(self.connection());
        self.call(|_| async move { service.remove_member(request).await }).map(|_| ())
    }

    /// Creates a join token for `max_uses` members, or an API token for `client_name`.
    pub fn create_token(
        &self,
        role: Role,
        ttl: Span,
        max_uses: u32,
        client_name: Option<&str>,
    ) -> Result<v1::CreateTokenResponse, Error> {
        let (ttl, client_name) = (Some(duration(ttl)), client_name.unwrap_or_default().to_owned());
        let request =
            v1::CreateTokenRequest { role: role_to_wire(role), ttl, max_uses, client_name };
        let mut service = AccessServiceClient::new(self.connection());
        self.call(|_| async move { service.create_token(request).await })
    }
}
