//! Issues credentials, and records them in the replicated table of members.
//!
//! A join token is exchanged for a certificate, whereas an API token is sent with every call. Calls
//! are checked against this coordinator's copy of the table, which can be read without a round trip
//! to the leader, but may be stale.

use std::sync::Arc;

use dagmar_daemon::{clock, tasks, user};
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_raft_io::access_view::AccessView;
use dagmar_raft_io::audit_scope::AuditScope;
use dagmar_raft_io::handle::{
    Consistency, DriverHandle, DriverInput, LEADER_TIMEOUT, Proposal, StateRead,
};
use dagmar_raft_io::refusals::member_error;
use dagmar_state_machine::command::Command;
use dagmar_state_machine::members::{Invitation, MemberChange, MemberKind, NewToken, SsoSubject};
use dagmar_types::error::{Code, Error};
use dagmar_types::member::{Grants, MemberId, MemberName, TokenId};
use dagmar_types::role::Role;
use dagmar_types::time::Span;
use tokio::sync::{Notify, oneshot, watch};
use tokio::time::{Instant, timeout};

use super::authority::{CertificateAuthority, check_client_name, key_id};
use super::caller::{Caller, Identity};
use super::credential::Credential;
use super::oidc::SsoIdentity;
use super::random_id;

/// This coordinator's access to the table of members. The methods that change the table are
/// blocking, and work only on the leader.
pub struct Members {
    pub authority: Arc<CertificateAuthority>,
    driver: DriverHandle,
    is_leader: Box<dyn Fn() -> bool + Send + Sync>,
    /// Our copy of the table has every change that was acknowledged before this time. `None` until
    /// the first catch-up has finished.
    current_at: watch::Sender<Option<Instant>>,
    catch_up_wanted: Notify,
}

impl Members {
    pub fn start(
        authority: Arc<CertificateAuthority>,
        driver: DriverHandle,
        is_leader: Box<dyn Fn() -> bool + Send + Sync>,
        runtime: &tokio::runtime::Handle,
    ) -> Arc<Members> {
        let current_at = watch::Sender::new(None);
        let catch_up_wanted = Notify::new();
        let members = Arc::new(Members {
            authority,
            driver,
            is_leader,
            current_at,
            catch_up_wanted,
        });
        tasks::spawn_on(runtime, members.clone().serve_catch_ups());
        members
    }

    /// What this coordinator has applied, which may lag behind the leader.
    pub fn view(&self) -> Arc<AccessView> {
        self.driver.access().get()
    }

    /// Whether our copy has been current at some time since this process started.
    pub fn has_caught_up(&self) -> bool {
        self.current_at.borrow().is_some()
    }

    /// Waits until our copy has every change that has been acknowledged.
    pub async fn catch_up(&self) -> Result<(), Error> {
        let asked_at = Instant::now();
        let mut current_at = self.current_at.subscribe();
        self.catch_up_wanted.notify_one();
        let caught_up = current_at.wait_for(|at| at.is_some_and(|at| at >= asked_at));
        let waited = timeout(LEADER_TIMEOUT, caught_up).await;
        waited.map(drop).map_err(|_| {
            Error::new(Code::Unreachable, "the cluster has no leader yet")
                .with_help("try again in a moment")
        })
    }

    /// Brings our copy up to date at startup, and then whenever `catch_up` asks for it.
    ///
    /// It sends an empty linearizable read, which the driver runs only once it has applied all
    /// acknowledged changes. Every refused call asks for a catch-up, so all waiting calls share one
    /// read at a time. Otherwise they could flood the leader.
    async fn serve_catch_ups(self: Arc<Self>) {
        loop {
            let started_at = Instant::now();
            let (sender, done) = oneshot::channel();
            let read: StateRead = Box::new(move |_, _| sender.send(()).unwrap_or_default());
            if self
                .driver
                .send(DriverInput::Read(read, Consistency::Linearizable))
                .is_err()
            {
                return;
            }

            // If the driver dropped the read without running it, ask again at once.
            if done.await.is_ok() {
                self.current_at.send_replace(Some(started_at));
                self.catch_up_wanted.notified().await;
            }
        }
    }

    pub fn change(&self, change: MemberChange) -> Result<(), Error> {
        if let Some(namespace) = self.view().members.namespace_of(&change) {
            AuditScope::set_namespace(&namespace);
        }
        self.driver
            .propose_durably(&Command::Member(Box::new(change)))
    }

    /// Creates a join token or an API token, and the member that it is for if that is new. The
    /// response has no `address`.
    pub fn invite(&self, invitation: Invitation) -> Result<v1::CreateTokenResponse, Error> {
        check_new_name(&invitation.name)?;
        let Invitation {
            role,
            token,
            max_uses,
            ..
        } = invitation;
        AuditScope::add_detail("name", &invitation.name);
        AuditScope::add_detail("token_id", token.id);
        self.change(MemberChange::Invite(invitation))?;
        // Only join tokens have a limited number of uses.
        let text = match max_uses {
            Some(_) => self.authority.issue_join_token(role, token),
            None => self.authority.tokens.issue_api_token(role, token),
        };
        Ok(v1::CreateTokenResponse {
            token: text,
            address: String::new(),
            expire_time: Some(timestamp(token.expires_at)),
            token_id: token.id.to_string(),
            name: self.holder_name(token.id)?,
        })
    }

    /// Starts a session for an account that its provider has authenticated. The first session
    /// creates a member with this name, unless another member has it.
    pub fn sign_in(&self, identity: SsoIdentity) -> Result<v1::LoginSession, Error> {
        let name = identity.name;
        let subject = SsoSubject {
            issuer: identity.issuer,
            subject: identity.subject,
        };
        AuditScope::identify(&name);

        // The jobs of a repository are one member, and a job of one branch must not demote another's.
        if identity.is_person {
            self.demote(subject.clone(), identity.grants.clone().unwrap_or_default())?;
        }
        let grants = identity.grants?;
        check_new_name(&name)?;
        let role = grants
            .highest_role()
            .filter(|role| !role.is_for_machines())
            .ok_or_else(|| Error::new(Code::Forbidden, format!("{name} has no role")))?;
        let new_id = MemberId(random_id()?);
        let token = new_token(identity.session_lifetime)?;
        AuditScope::add_detail("issuer", &subject.issuer);
        AuditScope::add_detail("token_id", token.id);
        self.change(MemberChange::SignIn {
            new_id,
            name,
            subject,
            grants: grants.clone(),
            token,
        })?;

        let roles = grants
            .namespaces
            .iter()
            .map(|(namespace, role)| v1::SessionRole {
                namespace: namespace.to_string(),
                role: role.to_string(),
            });
        Ok(v1::LoginSession {
            token: self.authority.tokens.issue_api_token(role, token),
            expire_time: Some(timestamp(token.expires_at)),
            name: self.holder_name(token.id)?,
            cluster_role: grants.cluster.map_or("", Role::as_str).to_owned(),
            namespace_roles: roles.collect(),
        })
    }

    /// Takes from a person's sessions the roles that the provider no longer gives that person.
    fn demote(&self, subject: SsoSubject, grants: Grants) -> Result<(), Error> {
        let demotion = MemberChange::Demote {
            subject: subject.clone(),
            grants: grants.clone(),
        };
        let account = subject.clone();
        let is_needed = self
            .driver
            .read(move |state| state.members().has_role_beyond(account, &grants))?;
        if !is_needed {
            return Ok(());
        }

        // A restore finds the demotion by these details.
        AuditScope::add_detail("issuer", subject.issuer);
        AuditScope::add_detail("demoted_subject", subject.subject);
        // The audit record must tell whether the sign-in has succeeded, which is not known yet.
        AuditScope::outside(|| self.change(demotion))
    }

    /// Ends the caller's session, if it has one.
    pub fn sign_out(&self, caller: &Caller) -> Result<(), Error> {
        match caller.credential() {
            Credential::ApiToken { id, .. } => {
                // A restore finds the ended session by this detail.
                AuditScope::add_detail("token_id", *id);
                self.change(MemberChange::SignOut { token: *id })
            }
            _ => Ok(()),
        }
    }

    /// The member of a token that has just been committed, and is therefore in our copy.
    fn holder_name(&self, token: TokenId) -> Result<String, Error> {
        let view = self.view();
        let (_, member) = view.members.valid_token(token).map_err(member_error)?;
        Ok(member.name.clone())
    }

    /// Exchanges a join token for a certificate.
    pub fn join(&self, token: &str, signing_request: &[u8]) -> Result<v1::JoinResponse, Error> {
        let token = self
            .authority
            .tokens
            .verify_join_token(token, clock::wall())?;
        let key = key_id(signing_request)?;

        // Check the token before proposing the change. The caller is anonymous and has no quota, so
        // it could otherwise fill the Raft log by repeating a token that no longer works.
        let table = self.driver.read(|state| state.members().clone())?;
        if let Some(holder) = table.holder(token) {
            AuditScope::identify(&holder.name);
        }
        AuditScope::add_detail("token_id", token);
        AuditScope::add_detail("key_id", format!("{:032x}", key.0));
        let member = table.check_redemption(token, key).map_err(member_error)?;
        self.change(MemberChange::Redeem { token, key })?;
        let (role, name) = match member.kind {
            // The workers of a fleet share one member, so each gets its id from its own key.
            MemberKind::Fleet(_) => (Role::Worker, format!("{:032x}", key.0)),
            _ => (
                member.grants.highest_role().unwrap_or(Role::Viewer),
                member.name.clone(),
            ),
        };

        let cluster = self.authority.cluster().to_owned();
        let holder = MemberName {
            cluster,
            role,
            name,
            id: Some(member.id),
        };
        Ok(v1::JoinResponse {
            ca_certificate: self.authority.pem().to_owned(),
            certificate: self
                .authority
                .sign(signing_request, &holder, clock::wall())?,
            name: member.name.clone(),
        })
    }

    /// Issues a new certificate to a caller who presents one of this cluster. Any other credential
    /// is refused, because the new certificate would outlive it.
    pub fn renew(&self, caller: &Caller, signing_request: &[u8]) -> Result<String, Error> {
        let Credential::Certificate {
            holder: holder @ MemberName { id: Some(id), .. },
            ..
        } = caller.credential()
        else {
            let message = "only a certificate that this cluster has issued can be renewed";
            return Err(Error::new(Code::Usage, message));
        };

        let certificate = self
            .authority
            .sign(signing_request, holder, clock::wall())?;
        self.change(MemberChange::Renew { member: *id })?;
        Ok(certificate)
    }

    /// Gives the holder of an external CA's certificate a row, which reserves its name and lets
    /// admins list it. Does not block: if this fails, the holder's next call tries again.
    pub fn register_if_external(&self, identity: &Identity) {
        // Every revocable credential that this cluster has issued belongs to a row already.
        let is_unregistered = identity.id.is_none() && identity.credential.is_revocable();
        if is_unregistered
            && (self.is_leader)()
            && let Ok(new_id) = random_id().map(MemberId)
        {
            let name = identity.name.clone();
            let role = identity.role;
            let command = Command::Member(Box::new(MemberChange::RegisterExternal {
                new_id,
                name,
                role,
            }));
            let _ = self.driver.send(DriverInput::Propose(vec![Proposal {
                command,
                reply_to: None,
            }]));
        }
    }
}

/// Rejects invalid and reserved names. The name of this process's user is reserved because the
/// actions of callers with the local token are recorded under it.
fn check_new_name(name: &str) -> Result<(), Error> {
    if name.eq_ignore_ascii_case(user::name()) {
        let message = format!("the name {name} is reserved for the user who runs the coordinator");
        return Err(Error::new(Code::Usage, message)
            .with_help(format!("choose another name, such as {name}@laptop")));
    }
    check_client_name(name)
}

pub fn new_token(lifetime: Span) -> Result<NewToken, Error> {
    Ok(NewToken {
        id: TokenId(random_id()?),
        expires_at: clock::wall().plus(lifetime),
    })
}
