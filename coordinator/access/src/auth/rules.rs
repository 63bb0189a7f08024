//! Whether a caller satisfies the rule of a method.
//!
//! Each RPC declares a [`MethodRule`] in its `.proto` file: the role that it needs, and the scope
//! (a namespace, the cluster, ...) in which the caller must have that role.

use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_raft_io::access_view::AccessView;
use dagmar_types::error::{Code, Error};
use dagmar_types::namespace::Namespace;

use super::caller::{Caller, Identity};

/// Checks an authenticated caller against a rule.
pub fn check(
    rule: &MethodRule,
    caller: &Caller,
    namespace: &Namespace,
    view: &AccessView,
) -> Result<(), Error> {
    // One error for both cases, so that callers cannot probe for the names of namespaces.
    if rule.scope == Scope::Namespace
        && !(view.has_namespace(namespace) && caller.reaches(namespace))
    {
        let message = format!("namespace {namespace} does not exist, or you have no role in it");
        return Err(Error::new(Code::Forbidden, message)
            .with_help("dagmar namespace ls    lists those that you can choose with --namespace"));
    }

    let member = match caller {
        Caller::Member(member) => member,
        Caller::Anonymous if rule.scope != Scope::Public => {
            return Err(Error::new(
                Code::Forbidden,
                "the request has no certificate or token",
            ));
        }
        Caller::Local | Caller::Anonymous => return Ok(()),
    };

    if permits(rule, member, namespace) {
        return Ok(());
    }
    Err(missing_role_error(rule, member, namespace))
}

/// Whether a member's roles satisfy a rule.
pub fn permits(rule: &MethodRule, member: &Identity, namespace: &Namespace) -> bool {
    let role = match rule.scope {
        Scope::Public => return true,
        // A worker or a peer has the same role in every scope.
        _ if member.role.is_for_machines() => Some(member.role),
        Scope::Any => member.grants.highest_role(),
        Scope::Namespace => member.grants.role_in(namespace),
        Scope::EveryNamespace => member.role_everywhere,
        Scope::Cluster | Scope::Unspecified => member.grants.cluster,
    };
    role.is_some_and(|role| rule.allows(role))
}

fn missing_role_error(rule: &MethodRule, member: &Identity, namespace: &Namespace) -> Error {
    let name = &member.name;
    let method = rule.path.rsplit('/').next().unwrap_or_default();
    let Some(role) = rule.role else {
        let callers = if rule.workers {
            "workers"
        } else {
            "coordinators"
        };
        return Error::new(Code::Forbidden, format!("{method} is only for {callers}"));
    };

    let (place, flag) = match rule.scope {
        Scope::Cluster | Scope::EveryNamespace => (
            " in the whole cluster".to_owned(),
            " --all-namespaces".to_owned(),
        ),
        Scope::Namespace | Scope::Any if !namespace.is_default() => (
            format!(" in {namespace}"),
            format!(" --namespace {namespace}"),
        ),
        _ => (String::new(), String::new()),
    };

    Error::new(
        Code::Forbidden,
        format!("{name} needs the role {role}{place} for {method}"),
    )
    .with_help(format!(
        "dagmar member set {name} {role}{flag}    as an admin"
    ))
}
