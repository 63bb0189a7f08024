//! `dagmar.v1.AccessService`: members, their tokens and their certificates.
//!
//! An admin invites a member by creating a token: a join token is exchanged for a certificate, and
//! an API token is sent with every call. This file validates and converts the messages, and
//! [`Members`] makes the changes.

use std::sync::Arc;

use dagmar_access::auth::authority::{check_client_name, is_coordinator_name};
use dagmar_access::auth::caller::Caller;
use dagmar_access::auth::members::{Members, new_token};
use dagmar_access::auth::random_id;
use dagmar_daemon::clock;
use dagmar_proto::convert::{role_from_wire, role_to_wire, span, timestamp, worker_id};
use dagmar_proto::transport::RpcServer;
use dagmar_proto::v1;
use dagmar_proto::v1::access_service_server::AccessService;
use dagmar_proto::v1::revoke_request::Target;
use dagmar_state_machine::members::{
    Administrator, Invitation, MemberChange, MemberKind, MemberRow, MemberTable, TokenKind,
    TokenRow,
};
use dagmar_types::collections::SortedMap;
use dagmar_types::error::{Code, Error};
use dagmar_types::member::MemberId;
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::role::Role;
use dagmar_types::time::{Span, WallTime};
use dagmar_types::token_lifetimes::{
    API_TOKEN_DAYS_DEFAULT, API_TOKEN_DAYS_MAX, JOIN_TOKEN_HOURS_DEFAULT, JOIN_TOKEN_HOURS_MAX,
};
use tonic::Request;

use crate::grpc::handlers::blocking;

/// Small, because these requests can be unauthenticated.
const REQUEST_BYTES_MAX: usize = 16 << 10;
const TOKEN_USES_MAX: u32 = 10_000;
/// The namespace of a `RoleGrant` that applies everywhere.
const WHOLE_CLUSTER: &str = "";

pub struct AccessGrpc {
    members: Arc<Members>,
    /// Where other machines reach this coordinator; None if they cannot.
    address: Option<String>,
}

impl AccessGrpc {
    pub fn server(members: Arc<Members>, address: Option<String>) -> RpcServer {
        AccessService::into_server(AccessGrpc { members, address })
            .max_decoding_message_size(REQUEST_BYTES_MAX)
    }

    async fn serve<R: Send + 'static, T: Send + 'static>(
        &self,
        request: Request<R>,
        handle: impl FnOnce(&Members, Caller, R) -> Result<T, Error> + Send + 'static,
    ) -> Result<T, Error> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        blocking(&self.members, |members| handle(members, caller, request)).await
    }
}

impl AccessService for AccessGrpc {
    async fn join(&self, request: Request<v1::JoinRequest>) -> Result<v1::JoinResponse, Error> {
        self.serve(request, |members, _, request| {
            members.join(&request.token, &request.signing_request)
        })
        .await
    }

    async fn renew_certificate(
        &self,
        request: Request<v1::RenewCertificateRequest>,
    ) -> Result<v1::RenewCertificateResponse, Error> {
        self.serve(request, |members, caller, request| {
            let certificate = members.renew(&caller, &request.signing_request)?;
            let ca_certificate = members.authority.pem().to_owned();
            Ok(v1::RenewCertificateResponse {
                certificate,
                ca_certificate,
            })
        })
        .await
    }

    async fn create_token(
        &self,
        request: Request<v1::CreateTokenRequest>,
    ) -> Result<v1::CreateTokenResponse, Error> {
        let address = self.address.clone().unwrap_or_default();
        self.serve(request, |members, caller, request| {
            let issued = members.invite(invitation(caller.administrator(), request)?)?;
            Ok(v1::CreateTokenResponse { address, ..issued })
        })
        .await
    }

    async fn list_identities(
        &self,
        request: Request<v1::ListIdentitiesRequest>,
    ) -> Result<v1::ListIdentitiesResponse, Error> {
        self.members.catch_up().await?;
        self.serve(request, |members, caller, _| {
            let summaries = list(
                &members.view().members,
                &caller.administrator(),
                clock::wall(),
            );
            Ok(v1::ListIdentitiesResponse { members: summaries })
        })
        .await
    }

    async fn set_role(
        &self,
        request: Request<v1::SetRoleRequest>,
    ) -> Result<v1::SetRoleResponse, Error> {
        self.serve(request, |members, caller, request| {
            let role = match request.role {
                // An unspecified role takes the member's role away.
                0 => None,
                role => Some(role_from_wire(role)?),
            };
            if role.is_some_and(Role::is_for_machines) {
                let message = "the role must be viewer, submitter, operator or admin";
                return Err(Error::new(Code::Usage, message));
            }

            let scope = scope(role, &request.namespaces, request.all_namespaces)?;
            let by = caller.administrator();
            let member = request.member.clone();
            members.change(MemberChange::SetRole {
                by: by.clone(),
                member,
                role,
                scope,
            })?;
            let roles = members
                .view()
                .members
                .find(&request.member)
                .map(|member| roles(member, &by));
            Ok(v1::SetRoleResponse {
                roles: roles.unwrap_or_default(),
            })
        })
        .await
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<v1::RevokeResponse, Error> {
        self.serve(request, |members, caller, request| {
            revoke(members, caller.administrator(), request.target)?;
            Ok(v1::RevokeResponse {})
        })
        .await
    }

    async fn remove_member(
        &self,
        request: Request<v1::RemoveMemberRequest>,
    ) -> Result<v1::RemoveMemberResponse, Error> {
        self.serve(
            request,
            |members, caller, v1::RemoveMemberRequest { member }| {
                members.change(MemberChange::Remove {
                    by: caller.administrator(),
                    member,
                })?;
                Ok(v1::RemoveMemberResponse {})
            },
        )
        .await
    }
}

fn invitation(by: Administrator, request: v1::CreateTokenRequest) -> Result<Invitation, Error> {
    let role = role_from_wire(request.role)?;
    let new_id = MemberId(random_id()?);
    check_request_suits_role(&request, role)?;
    let name = if role == Role::Worker && request.name.is_empty() {
        format!("workers-{new_id}")
    } else {
        request.name
    };
    let lifetime = token_lifetime(request.api_token, request.ttl.as_ref().map(span));

    let labels = request
        .allowed_labels
        .map(|allowed| allowed.labels.into_iter());
    Ok(Invitation {
        by,
        new_id,
        name,
        role,
        scope: scope(Some(role), &request.namespaces, request.all_namespaces)?,
        labels: labels.map(|labels| labels.map(|label| (label.key, label.value)).collect()),
        reuse: request.reuse,
        token: new_token(lifetime)?,
        max_uses: (!request.api_token).then(|| request.max_uses.clamp(1, TOKEN_USES_MAX)),
    })
}

fn check_request_suits_role(request: &v1::CreateTokenRequest, role: Role) -> Result<(), Error> {
    let usage = |message: &str, help: &str| Err(Error::new(Code::Usage, message).with_help(help));
    match role {
        Role::Peer => usage(
            "a coordinator cannot join with a token",
            "copy authority.pem and authority.key into its data directory",
        ),
        Role::Worker if request.api_token => usage(
            "workers need a certificate and cannot use an API token",
            "dagmar token create worker    without --for",
        ),
        Role::Worker => Ok(()),
        _ if request.name.is_empty() => usage(
            "the new member needs a name",
            &format!("dagmar token create {role} --name NAME"),
        ),
        _ if request.allowed_labels.is_some() => {
            usage("only workers have labels", "omit --label and --no-labels")
        }
        _ => Ok(()),
    }
}

/// The requested lifetime or the default, shortened to the maximum for this kind of token.
fn token_lifetime(is_api_token: bool, requested: Option<Span>) -> Span {
    let (default_hours, max_hours) = if is_api_token {
        (API_TOKEN_DAYS_DEFAULT * 24, API_TOKEN_DAYS_MAX * 24)
    } else {
        (JOIN_TOKEN_HOURS_DEFAULT, JOIN_TOKEN_HOURS_MAX)
    };
    requested
        .unwrap_or(Span::from_secs(default_hours * 3_600))
        .min(Span::from_secs(max_hours * 3_600))
}

/// The namespaces in which `role` is granted. `None` takes a role away, which has no default scope.
fn scope(
    role: Option<Role>,
    names: &[String],
    all_namespaces: bool,
) -> Result<NamespaceSet, Error> {
    match (names, role) {
        ([], _) if all_namespaces => Ok(NamespaceSet::All),
        ([], Some(role)) => Ok(role.default_scope()),
        ([_, ..], _) if !all_namespaces => NamespaceSet::from_field(names),
        _ => Err(Error::new(
            Code::Usage,
            "pass either --namespace or --all-namespaces",
        )),
    }
}

fn revoke(members: &Members, by: Administrator, target: Option<Target>) -> Result<(), Error> {
    match target {
        None => Err(Error::new(
            Code::Usage,
            "the request names nothing to revoke",
        )),
        Some(Target::Name(name)) if is_coordinator_name(&name) => {
            Err(Error::new(Code::Usage, "coordinators cannot be revoked")
                .with_detail("they hold the certificate authority's key")
                .with_help("dagmar cluster remove ADDRESS    removes one from the cluster"))
        }
        Some(Target::Name(target)) => members.change(MemberChange::Revoke { by, target }),
        Some(Target::WorkerId(id)) => {
            let worker = worker_id(&id)?;
            members.change(MemberChange::RevokeWorker { by, worker })
        }
        Some(Target::ExternalName(target)) => {
            check_client_name(&target)?;
            // The holder may never have called. Register it, so that there is a row to revoke.
            if by.administers_cluster() {
                let new_id = MemberId(random_id()?);
                let name = target.clone();
                members.change(MemberChange::RegisterExternal {
                    new_id,
                    name,
                    role: Role::Viewer,
                })?;
            }
            members.change(MemberChange::Revoke { by, target })
        }
    }
}

fn list(table: &MemberTable, admin: &Administrator, now: WallTime) -> Vec<v1::MemberSummary> {
    let mut tokens = SortedMap::<MemberId, Vec<&TokenRow>>::new();
    for token in table.tokens().filter(|token| token.expires_at >= now) {
        tokens.entry(token.member).or_default().push(token);
    }
    let mut members = Vec::new();
    for member in table.members().filter(|member| admin.sees(member)) {
        let visible_tokens = match tokens.remove(&member.id) {
            Some(tokens) if admin.manages(member) => tokens,
            _ => Vec::new(),
        };
        members.push(member_summary(member, visible_tokens, admin));
    }
    members.sort_by(|a, b| a.name.cmp(&b.name));
    members
}

fn member_summary(
    member: &MemberRow,
    mut tokens: Vec<&TokenRow>,
    admin: &Administrator,
) -> v1::MemberSummary {
    tokens.sort_by_key(|token| token.expires_at);
    let (kind, labels) = match &member.kind {
        MemberKind::User => ("user", None),
        MemberKind::Fleet(bounds) => ("workers", bounds.labels.clone()),
        MemberKind::Sso(_) => ("sso", None),
        MemberKind::External(_) => ("external", None),
    };

    v1::MemberSummary {
        id: member.id.to_string(),
        name: member.name.clone(),
        kind: kind.to_owned(),
        roles: roles(member, admin),
        allowed_labels: labels.map(|labels| v1::AllowedLabels {
            labels: labels
                .into_iter()
                .map(|(key, value)| v1::Label { key, value })
                .collect(),
        }),
        // Hidden from other admins, since the creator may belong to another namespace.
        creator: if admin.manages(member) {
            member.creator.clone()
        } else {
            String::new()
        },
        create_time: Some(timestamp(member.created_at)),
        revoked: member.is_revoked,
        tokens: tokens
            .into_iter()
            .map(|token| token_summary(token, member))
            .collect(),
    }
}

fn roles(member: &MemberRow, admin: &Administrator) -> Vec<v1::RoleGrant> {
    match &member.kind {
        MemberKind::Fleet(bounds) => worker_roles(&bounds.namespaces),
        MemberKind::External(Role::Worker) => worker_roles(&NamespaceSet::All),
        _ => user_roles(member, admin),
    }
}

fn worker_roles(served: &NamespaceSet) -> Vec<v1::RoleGrant> {
    match served {
        NamespaceSet::All => vec![role_grant(Role::Worker, WHOLE_CLUSTER)],
        NamespaceSet::Only(names) => names
            .iter()
            .map(|name| role_grant(Role::Worker, name.as_str()))
            .collect(),
    }
}

/// The user's role in the whole cluster, and its roles in the namespaces of `admin`.
fn user_roles(user: &MemberRow, admin: &Administrator) -> Vec<v1::RoleGrant> {
    let mut roles = Vec::new();
    if let Some(role) = user.grants.cluster {
        roles.push(role_grant(role, WHOLE_CLUSTER));
    }
    for (namespace, role) in &user.grants.namespaces {
        if admin.administers(namespace) {
            roles.push(role_grant(*role, namespace.as_str()));
        }
    }
    roles
}

fn role_grant(role: Role, namespace: &str) -> v1::RoleGrant {
    v1::RoleGrant {
        role: role_to_wire(role),
        namespace: namespace.to_owned(),
    }
}

fn token_summary(token: &TokenRow, member: &MemberRow) -> v1::TokenSummary {
    let (kind, max_uses) = match token.kind {
        TokenKind::Join { max_uses } => ("join", max_uses),
        TokenKind::Api => ("api", 0),
        TokenKind::Session(_) => ("session", 0),
    };
    v1::TokenSummary {
        id: token.id.to_string(),
        kind: kind.to_owned(),
        creator: token.creator.clone(),
        expire_time: Some(timestamp(token.expires_at)),
        // A join token records the public key of everybody who has redeemed it.
        use_count: token.keys.len() as u32,
        max_uses,
        revoked: token.is_revoked || member.is_revoked,
    }
}
