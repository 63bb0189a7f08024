//! `dagmar member`: lists the members of a cluster and changes their roles.
//!
//! A member is an identity that may call the cluster: a person, an API client or a fleet of
//! workers. The coordinators are managed with `dagmar cluster` instead.

use clap::{Args, Subcommand};
use dagmar_api::client::Client;
use dagmar_proto::convert::role_to_wire;
use dagmar_proto::v1;
use dagmar_types::error::Error;
use dagmar_types::namespace::Namespace;
use dagmar_types::role::Role;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::options::OutputFormat;
use crate::render::members as render;
use crate::session::{BaseSession, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
pub struct MemberArguments {
    #[command(subcommand)]
    pub(crate) action: MemberAction,
}

#[derive(Clone, Debug, Subcommand)]
pub enum MemberAction {
    /// List users, API clients and fleets of workers with their roles
    #[command(visible_alias = "list")]
    Ls {
        /// Output format
        #[arg(short, long, value_enum, default_value_t = OutputFormat::Table)]
        #[arg(hide_default_value = true)]
        output: OutputFormat,
    },
    /// Grant or change a role. The member needs no new credentials
    Set {
        /// Name or ID of the member
        member: String,
        /// Role to grant: viewer, submitter, operator or admin
        #[arg(value_parser = parse_role)]
        role: Role,
        #[command(flatten)]
        scope: RoleScope,
    },
    /// Remove a member's role in some namespaces, or its cluster-wide role
    Unset {
        /// Name or ID of the member
        member: String,
        #[command(flatten)]
        scope: RoleScope,
    },
    /// Forget a revoked member, so that its name can be used again
    #[command(visible_alias = "remove")]
    Rm {
        /// Name or ID of the member
        member: String,
    },
}

#[derive(Clone, Debug, Args)]
pub struct RoleScope {
    /// Namespace in which the role applies (repeatable)
    #[arg(id = "namespace", long = "namespace", value_name = "NAME")]
    namespaces: Vec<Namespace>,
    /// Apply the role to the whole cluster, as is the default for operators, admins and workers
    #[arg(long, conflicts_with = "namespace")]
    pub(crate) all_namespaces: bool,
}

impl RoleScope {
    pub fn names(&self) -> Vec<String> {
        self.namespaces.iter().map(Namespace::to_string).collect()
    }
}

pub fn parse_role(text: &str) -> Result<Role, &'static str> {
    // `Peer` is the role of coordinators, and cannot be granted.
    let role = Role::parse(text).filter(|role| *role != Role::Peer);
    role.ok_or("expected worker, viewer, submitter, operator or admin")
}

pub fn execute(session: &BaseSession, action: &MemberAction) -> CommandResult {
    let (_, client) = session.connect_or_local()?;
    match action {
        MemberAction::Ls { output } => {
            let members = client.call(v1::ListIdentitiesRequest {})?.members;
            if *output == OutputFormat::Json {
                print_json(&members.iter().map(render::json).collect())?;
            } else if members.is_empty() {
                session.hint("there are no members yet: dagmar token create ROLE --name NAME");
            } else {
                print_lines(render::table(&members, &session.out))?;
            }
        }
        MemberAction::Set {
            member,
            role,
            scope,
        } => print_line(set_role(&client, member, Some(*role), scope)?)?,
        MemberAction::Unset { member, scope } => {
            print_line(set_role(&client, member, None, scope)?)?
        }
        MemberAction::Rm { member } => {
            client.call(v1::RemoveMemberRequest {
                member: member.clone(),
            })?;
            print_line(format!("removed {member}"))?;
        }
    }
    Ok(Exit::Success)
}

/// Grants `role`, or removes the role if it is None. Returns a line with the member's new roles.
fn set_role(
    client: &Client,
    member: &str,
    role: Option<Role>,
    scope: &RoleScope,
) -> Result<String, Error> {
    let changed = client.call(v1::SetRoleRequest {
        member: member.to_owned(),
        role: role.map(role_to_wire).unwrap_or_default(),
        namespaces: scope.names(),
        all_namespaces: scope.all_namespaces,
    })?;
    Ok(format!("{member}: {}", render::roles(&changed.roles)))
}
