//! Manages who may use a cluster: creates and revokes tokens, and changes the roles of members.
//! Each method is one call to the gRPC `AccessService`.

use dagmar_proto::v1;
use dagmar_proto::v1::access_service_client::AccessServiceClient;
use dagmar_types::error::Error;

use crate::client::Client;

impl Client {
    pub fn create_token(
        &self,
        request: v1::CreateTokenRequest,
    ) -> Result<v1::CreateTokenResponse, Error> {
        let mut service = AccessServiceClient::new(self.connection());
        self.wait_for(service.create_token(request))
    }

    pub fn set_role(&self, request: v1::SetRoleRequest) -> Result<v1::SetRoleResponse, Error> {
        let mut service = AccessServiceClient::new(self.connection());
        self.wait_for(service.set_role(request))
    }

    pub fn revoke(&self, request: v1::RevokeRequest) -> Result<v1::RevokeResponse, Error> {
        let mut service = AccessServiceClient::new(self.connection());
        self.wait_for(service.revoke(request))
    }

    pub fn remove_member(
        &self,
        request: v1::RemoveMemberRequest,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        let mut service = AccessServiceClient::new(self.connection());
        self.wait_for(service.remove_member(request))
    }

    /// The members that the caller administers, with their tokens.
    pub fn identities(&self) -> Result<Vec<v1::MemberSummary>, Error> {
        let mut service = AccessServiceClient::new(self.connection())
            .max_decoding_message_size(super::RESPONSE_BYTES_MAX);
        let request = v1::ListIdentitiesRequest {};
        Ok(self.wait_for(service.list_identities(request))?.members)
    }
}
