//! `dagmar.v1.AccessService`: tokens and member certificates.

use std::sync::Arc;

use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::member::{MemberName, Role, is_name};
use dagmar_common::time::{Span, WallTime};
use dagmar_daemon::clock;
use dagmar_proto::convert::{role_from_wire, span, timestamp, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_server::{AccessService, AccessServiceServer};
use dagmar_storage::SharedStore;
use tonic::{Request, Response, Status};

use super::handlers::{blocking, malformed_status};
use crate::auth::authority::{
    CertificateAuthority, JoinAttempt, JoinGrant, check_client_name, is_coordinator_name,
};
use crate::auth::caller::Caller;
use crate::auth::revocations::Revocations;

/// The default and maximum lifetime of a join token.
const JOIN_TOKEN_LIFETIME: Span = Span::from_secs(3_600);
const JOIN_TOKEN_LIFETIME_MAX: Span = Span::from_secs(30 * 24 * 3_600);
/// Small, because these requests can be unauthenticated.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const TOKEN_USES_MAX: u32 = 10_000;
/// The default and maximum lifetime of an API token.
const API_TOKEN_LIFETIME: Span = Span::from_secs(90 * 24 * 3_600);
const API_TOKEN_LIFETIME_MAX: Span = Span::from_secs(366 * 24 * 3_600);

pub struct AccessGrpc {
    authority: Arc<CertificateAuthority>,
    revocations: Arc<Revocations>,
    /// Where other machines reach this coordinator; None if they cannot.
    address: Option<String>,
    /// The store through which coordinators share which tokens were used.
    shared: Option<SharedStore>,
}

/// The store's directory of used tokens.
const USED_TOKENS_DIR: &str = "tokens";

impl AccessGrpc {
    pub fn server(
        authority: Arc<CertificateAuthority>,
        revocations: Arc<Revocations>,
        address: Option<String>,
        shared: Option<SharedStore>,
    ) -> AccessServiceServer<AccessGrpc> {
        AccessServiceServer::new(AccessGrpc { authority, revocations, address, shared })
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    fn issue_api_token(
        &self,
        role: Role,
        name: String,
        expires_at: WallTime,
    ) -> Result<String, Error> {
        // `@` is not allowed in an HTTP bearer token.
        if !is_name(&name) || name.contains('@') {
            let message = format!("invalid API client name \"{}\"", sanitize(&name));
            return Err(Error::new(Code::Usage, message)
                .with_detail("a name consists of up to 64 letters, digits, `.`, `-` and `_`"));
        }
        check_client_name(&name)?;
        if role == Role::Worker {
            return Err(Error::new(
                Code::Usage,
                "workers need a certificate and cannot use an API token",
            )
            .with_help("dagmar token create worker    without --for"));
        }
        let client = MemberName { cluster: self.authority.cluster().to_owned(), role, name };
        let issued_at = clock::wall();
        self.authority.high_water_mark.record(issued_at)?;
        Ok(self.authority.tokens.issue_api_token(&client, issued_at, expires_at))
    }

    /// Synchronizes the used tokens with the other coordinators.
    async fn sync_token_uses(&self) -> Result<(), Status> {
        let Some(shared) = &self.shared else { return Ok(()) };
        let stored =
            shared.list_after(USED_TOKENS_DIR, "").await.map_err(|error| to_status(&error))?;
        let tokens = &self.authority.tokens;
        tokens.merge_uses(stored.iter().map(String::as_str));
        for new in tokens.uses().into_iter().filter(|entry| !stored.contains(entry)) {
            shared
                .put_marker(&format!("{USED_TOKENS_DIR}/{new}"))
                .await
                .map_err(|error| to_status(&error))?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl AccessService for AccessGrpc {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let v1::JoinRequest { token, signing_request, name } = request.into_inner();
        let revocations = self.revocations.clone();
        let sign = move |authority: &CertificateAuthority| {
            let (token, signing_request) = (&*token, &*signing_request);
            let revoked_until = &|name: &str| revocations.revoked_until(name);
            let attempt = JoinAttempt { token, signing_request, name: &name, revoked_until };
            authority.admit(&attempt, clock::wall())
        };
        self.sync_token_uses().await?;
        let certificate = blocking(&self.authority, sign).await?;
        // The others must know of the use before the new member gets its certificate.
        self.sync_token_uses().await?;
        let ca_certificate = self.authority.pem().to_owned();
        Ok(Response::new(v1::JoinResponse { certificate, ca_certificate }))
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::RenewCertificateRequest>,
    ) -> Result<Response<v1::RenewCertificateResponse>, Status> {
        let Caller::Member(member) = Caller::of(request.extensions()) else {
            let error = Error::new(Code::Forbidden, "only a certificate can be renewed");
            return Err(to_status(&error));
        };
        let request = request.into_inner().signing_request;
        let revoked_until = self.revocations.revoked_until(&member.name);
        let sign = move |authority: &CertificateAuthority| {
            // A member that rejoined after a revocation needs a start time after it.
            authority.sign(&request, member.role, &member.name, revoked_until, clock::wall())
        };
        let certificate = blocking(&self.authority, sign).await?;
        let ca_certificate = self.authority.pem().to_owned();
        Ok(Response::new(v1::RenewCertificateResponse { certificate, ca_certificate }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        let name = request.into_inner().name;
        if !is_name(&name) {
            let message = format!("invalid member name \"{}\"", sanitize(&name));
            return Err(to_status(&Error::new(Code::Usage, message)));
        }
        if is_coordinator_name(&name) {
            let error = Error::new(Code::Usage, "coordinators cannot be revoked")
                .with_detail(format!(
                    "the name {name} belongs to the coordinators, which hold the certificate \
                     authority's key"
                ))
                .with_help(
                    "dagmar cluster remove ADDRESS    removes a coordinator from the cluster",
                );
            return Err(to_status(&error));
        }
        blocking(&self.revocations, move |revocations| revocations.revoke(&name)).await?;
        Ok(Response::new(v1::RemoveMemberResponse {}))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let request = request.into_inner();
        let role = role_from_wire(request.role).map_err(malformed_status)?;
        if role == Role::Peer {
            let error = Error::new(Code::Usage, "a coordinator cannot join with a token")
                .with_help("copy authority.pem and authority.key into its data directory");
            return Err(to_status(&error));
        }
        let lifetime = request.ttl.as_ref().map(span);
        let (token, expires_at) = if request.client_name.is_empty() {
            let lifetime = lifetime.unwrap_or(JOIN_TOKEN_LIFETIME);
            let expires_at = clock::wall().plus(lifetime.min(JOIN_TOKEN_LIFETIME_MAX));
            let grant =
                JoinGrant { role, expires_at, uses: request.max_uses.clamp(1, TOKEN_USES_MAX) };
            (self.authority.issue_join_token(grant), expires_at)
        } else {
            let lifetime = lifetime.unwrap_or(API_TOKEN_LIFETIME);
            let expires_at = clock::wall().plus(lifetime.min(API_TOKEN_LIFETIME_MAX));
            (self.issue_api_token(role, request.client_name, expires_at), expires_at)
        };
        let token = token.map_err(|error| to_status(&error))?;
        Ok(Response::new(v1::CreateTokenResponse {
            token,
            address: self.address.clone().unwrap_or_default(),
            expire_time: Some(timestamp(expires_at)),
        }))
    }
}
