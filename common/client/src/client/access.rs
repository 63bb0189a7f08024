//! Calls to `AccessService`: tokens and members.

use dagmar_common::error::Error;
use dagmar_common::member::Role;
use dagmar_common::time::Span;
use dagmar_proto::convert::{duration, role_number};
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_client::AccessServiceClient;

use crate::Client;

impl Client {
    pub fn remove_member(&self, name: &str) -> Result<(), Error> {
        let request = v1::RemoveMemberRequest { name: name.to_owned() };
        let mut service = AccessServiceClient::new(self.connection());
        self.ask(|_| async move { service.remove_member(request).await }).map(|_| ())
    }

    /// Creates a join token for `uses` members, or an API token for `program`.
    pub fn create_token(
        &self,
        role: Role,
        lifetime: Span,
        (uses, program): (u32, Option<&str>),
    ) -> Result<v1::CreateTokenResponse, Error> {
        let (lifetime, program) =
            (Some(duration(lifetime)), program.unwrap_or_default().to_owned());
        let request = v1::CreateTokenRequest {
            role: role_number(role),
            ttl: lifetime,
            max_uses: uses,
            client_name: program,
        };
        let mut service = AccessServiceClient::new(self.connection());
        self.ask(|_| async move { service.create_token(request).await })
    }
}
