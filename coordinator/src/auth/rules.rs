//! Who may request each path. A path without a rule is refused to everybody.

use dagmar_common::error::{Code, Error};
use dagmar_common::member::Role;
use dagmar_common::namespace::Namespace;
use dagmar_proto::rules::{MethodRule, Scope};

use super::caller::{Caller, Identity};
use super::view::AccessView;
use crate::web;

const READ_ARTIFACT: &str = "/dagmar.v1.RunService/ReadArtifact";
const GET_HEALTH: &str = "/dagmar.v1.ClusterService/GetHealth";
const METRICS: &str = "/metrics";

const PUBLIC: MethodRule = MethodRule {
    path: "/",
    scope: Scope::Public,
    role: None,
    workers: false,
    peers: false,
    leader_only: false,
    audited: false,
    may_idle: false,
    is_stream: false,
};
const USERS: MethodRule = MethodRule {
    scope: Scope::Any,
    role: Some(Role::Viewer),
    ..PUBLIC
};
const STREAM: MethodRule = MethodRule {
    is_stream: true,
    ..USERS
};

/// The paths that our `.proto` files do not define.
const OTHER_PATHS: &[MethodRule] = &[
    MethodRule {
        path: "/grpc.health.v1.Health/Check",
        workers: true,
        ..USERS
    },
    MethodRule {
        path: "/grpc.health.v1.Health/Watch",
        workers: true,
        ..STREAM
    },
    MethodRule {
        path: "/grpc.reflection.v1.ServerReflection/ServerReflectionInfo",
        ..STREAM
    },
    MethodRule {
        path: "/grpc.reflection.v1alpha.ServerReflection/ServerReflectionInfo",
        ..STREAM
    },
    // Health checks reveal nothing but the names of the checks that fail.
    MethodRule {
        path: "/livez",
        ..PUBLIC
    },
    MethodRule {
        path: "/healthz",
        ..PUBLIC
    },
    MethodRule {
        path: "/readyz",
        ..PUBLIC
    },
    // Labels name pipelines and pools.
    MethodRule {
        path: METRICS,
        scope: Scope::EveryNamespace,
        ..USERS
    },
];

/// None if there is no such path.
pub fn of(path: &str) -> Option<&'static MethodRule> {
    let serves_artifact = web::is_download(path) || web::is_signed_url(path);
    MethodRule::find(if serves_artifact { READ_ARTIFACT } else { path })
        .or_else(|| OTHER_PATHS.iter().find(|rule| rule.path == path))
        .or_else(|| web::is_static_asset(path).then_some(&PUBLIC))
}

/// Whether this is how an operator finds out why a coordinator has no leader.
pub(super) fn is_diagnostic(rule: &MethodRule) -> bool {
    [GET_HEALTH, METRICS].contains(&rule.path)
}

/// Checks an authenticated caller against a rule.
pub(super) fn check(
    rule: &MethodRule,
    caller: &Caller,
    namespace: &Namespace,
    view: &AccessView,
) -> Result<(), Error> {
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
pub(crate) fn permits(rule: &MethodRule, member: &Identity, namespace: &Namespace) -> bool {
    let role = match rule.scope {
        Scope::Public => return true,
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
        _ => Default::default(),
    };

    Error::new(
        Code::Forbidden,
        format!("{name} needs the role {role}{place} for {method}"),
    )
    .with_help(format!(
        "dagmar member set {name} {role}{flag}    as an admin"
    ))
}
