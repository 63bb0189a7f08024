//! `dagmar.v1.AccessService`: tokens and member certificates.

use std::sync::Arc;

use dagmar_client::connection::now;
use dagmar_common::error::{Code, Error, shown};
use dagmar_common::member::{MemberName, Role, is_name};
use dagmar_common::time::{Span, WallTime};
use dagmar_proto::convert::{role, span, timestamp, to_status};
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_server::{AccessService, AccessServiceServer};
use dagmar_storage::SharedStore;
use tonic::{Request, Response, Status};

use super::worker::blocking;
use crate::auth::authority::{Admission, Authority, Grant, check_client_name, is_coordinator_name};
use crate::auth::caller::Caller;
use crate::auth::revocations::Revocations;

/// The default and maximum lifetime of a join token.
const TOKEN_LIFETIME: Span = Span::from_secs(3_600);
const TOKEN_LIFETIME_MAX: Span = Span::from_secs(30 * 24 * 3_600);
/// Small, because these requests can be unauthenticated.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const TOKEN_USES_MAX: u32 = 10_000;
/// The default and maximum lifetime of an API token.
const PROGRAM_LIFETIME: Span = Span::from_secs(90 * 24 * 3_600);
const PROGRAM_LIFETIME_MAX: Span = Span::from_secs(366 * 24 * 3_600);

pub struct Access {
    authority: Arc<Authority>,
    revocations: Arc<Revocations>,
    /// Where other machines reach this coordinator; None if they cannot.
    address: Option<String>,
    /// The store through which coordinators share which tokens were used.
    shared: Option<SharedStore>,
}

/// The store's directory of used tokens.
const USED: &str = "tokens";

impl Access {
    pub fn server(
        authority: Arc<Authority>,
        revocations: Arc<Revocations>,
        address: Option<String>,
        shared: Option<SharedStore>,
    ) -> AccessServiceServer<Access> {
        AccessServiceServer::new(Access { authority, revocations, address, shared })
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    fn for_program(&self, role: Role, name: String, until: WallTime) -> Result<String, Error> {
        // `@` is not allowed in an HTTP bearer token.
        if !is_name(&name) || name.contains('@') {
            let message = format!("\"{}\" cannot be a program's name", shown(&name));
            return Err(Error::new(Code::Usage, message)
                .with_detail("it has up to 64 letters, digits, dots, - and _"));
        }
        check_client_name(&name)?;
        if role == Role::Worker {
            return Err(Error::new(Code::Usage, "a worker needs a certificate")
                .with_help("dagmar token create worker    without --for"));
        }
        let program = MemberName { cluster: self.authority.cluster().to_owned(), role, name };
        let from = now();
        self.authority.latest.note(from)?;
        Ok(self.authority.tokens.for_program(&program, (from, until)))
    }

    /// Synchronizes the used tokens with the other coordinators.
    async fn compare_tokens(&self) -> Result<(), Status> {
        let Some(shared) = &self.shared else { return Ok(()) };
        let known = shared.list_after(USED, "").await.map_err(|it| to_status(&it))?;
        let tokens = &self.authority.tokens;
        tokens.learn(known.iter().map(String::as_str));
        for new in tokens.uses().into_iter().filter(|it| !known.contains(it)) {
            shared.put_marker(&format!("{USED}/{new}")).await.map_err(|it| to_status(&it))?;
        }
        Ok(())
    }
}

#[tonic::async_trait]
impl AccessService for Access {
    async fn join(
        &self,
        request: Request<v1::JoinRequest>,
    ) -> Result<Response<v1::JoinResponse>, Status> {
        let v1::JoinRequest { token, signing_request, name } = request.into_inner();
        let revocations = self.revocations.clone();
        let sign = move |authority: &Authority| {
            let (token, signing_request) = (&*token, &*signing_request);
            let removed = &|name: &str| revocations.until(name);
            let admission = Admission { token, signing_request, name: &name, removed };
            authority.admit(&admission, now())
        };
        self.compare_tokens().await?;
        let certificate = blocking(&self.authority, sign).await?;
        // The others must know of the use before the new member gets its certificate.
        self.compare_tokens().await?;
        let authority = self.authority.text().to_owned();
        Ok(Response::new(v1::JoinResponse { certificate, ca_certificate: authority }))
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
        let after = self.revocations.until(&member.name);
        let sign = move |authority: &Authority| {
            // A member that rejoined after a revocation needs a start time after it.
            authority.sign(&request, (member.role, &member.name), after, now())
        };
        let certificate = blocking(&self.authority, sign).await?;
        let authority = self.authority.text().to_owned();
        Ok(Response::new(v1::RenewCertificateResponse { certificate, ca_certificate: authority }))
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<Response<v1::RemoveMemberResponse>, Status> {
        let name = request.into_inner().name;
        if !is_name(&name) {
            let message = format!("\"{}\" cannot be a member's name", shown(&name));
            return Err(to_status(&Error::new(Code::Usage, message)));
        }
        if is_coordinator_name(&name) {
            let error = Error::new(Code::Usage, "coordinators cannot be revoked")
                .with_detail(format!(
                    "the name {name} is theirs, and each has the key of the authority"
                ))
                .with_help("dagmar cluster remove ADDRESS    takes one out of the cluster");
            return Err(to_status(&error));
        }
        blocking(&self.revocations, move |revocations| revocations.add(&name)).await?;
        Ok(Response::new(v1::RemoveMemberResponse {}))
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<Response<v1::CreateTokenResponse>, Status> {
        let request = request.into_inner();
        let role = role(request.role)
            .map_err(|malformed| to_status(&Error::new(Code::Usage, malformed.to_string())))?;
        if role == Role::Peer {
            let error = Error::new(Code::Usage, "a coordinator does not join with a token")
                .with_help("copy authority.pem and authority.key into its data directory");
            return Err(to_status(&error));
        }
        let lifetime = request.ttl.as_ref().map(span);
        let (token, until) = if request.client_name.is_empty() {
            let lifetime = lifetime.unwrap_or(TOKEN_LIFETIME);
            let until = now().plus(lifetime.min(TOKEN_LIFETIME_MAX));
            let grant = Grant { role, until, uses: request.max_uses.clamp(1, TOKEN_USES_MAX) };
            (self.authority.token(grant), until)
        } else {
            let lifetime = lifetime.unwrap_or(PROGRAM_LIFETIME);
            let until = now().plus(lifetime.min(PROGRAM_LIFETIME_MAX));
            (self.for_program(role, request.client_name, until), until)
        };
        let token = token.map_err(|error| to_status(&error))?;
        Ok(Response::new(v1::CreateTokenResponse {
            token,
            address: self.address.clone().unwrap_or_default(),
            expire_time: Some(timestamp(until)),
        }))
    }
}
