//! Maps the path of a request to its [`MethodRule`], which says who may call it.
//!
//! The rules of our own gRPC methods are declared in the `.proto` files, and this file adds those
//! of the other endpoints. A path without a rule is refused to everybody.

use dagmar_access::auth::signed_url::is_signed_url;
use dagmar_proto::rules::{MethodRule, Scope};
use dagmar_types::role::Role;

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
    // The labels of metrics name the pipelines and pools of all namespaces.
    MethodRule {
        path: METRICS,
        scope: Scope::EveryNamespace,
        ..USERS
    },
];

/// None if there is no such path.
pub(super) fn rule_of(path: &str) -> Option<&'static MethodRule> {
    let serves_artifact = web::is_download(path) || is_signed_url(path);
    MethodRule::find(if serves_artifact { READ_ARTIFACT } else { path })
        .or_else(|| OTHER_PATHS.iter().find(|rule| rule.path == path))
        .or_else(|| web::is_static_asset(path).then_some(&PUBLIC))
}

/// Whether operators need the method to find out why a coordinator has no leader.
pub(super) fn is_diagnostic(rule: &MethodRule) -> bool {
    [GET_HEALTH, METRICS].contains(&rule.path)
}
