//! The table that says who may call each gRPC method.
//!
//! Each method has the option `rule` in its `.proto` file. The build script turns these options
//! into [`METHODS`], in which the coordinator looks up each request to authorize it.

use dagmar_types::role::Role;

pub use crate::v1::rule::Scope;

/// A method with its [`Rule`](crate::v1::Rule). `rule.proto` documents the fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MethodRule {
    /// Such as `/dagmar.v1.RunService/ListRuns`.
    pub path: &'static str,
    pub scope: Scope,
    pub role: Option<Role>,
    pub workers: bool,
    pub peers: bool,
    pub leader_only: bool,
    pub audited: bool,
    pub may_idle: bool,
    /// Whether the request or the response is a stream.
    pub is_stream: bool,
}

/// All methods, sorted by path.
pub static METHODS: &[MethodRule] = include!(concat!(env!("OUT_DIR"), "/rules.rs"));

impl MethodRule {
    pub fn find(path: &str) -> Option<&'static MethodRule> {
        METHODS
            .binary_search_by_key(&path, |rule| rule.path)
            .ok()
            .map(|index| &METHODS[index])
    }

    /// Whether a caller that has this role in the rule's scope may call.
    pub fn allows(&self, role: Role) -> bool {
        match role {
            _ if self.scope == Scope::Public => true,
            Role::Worker => self.workers,
            Role::Peer => self.peers,
            // The roles of people are ordered, and each includes the lower ones.
            _ => self.role.is_some_and(|required| role >= required),
        }
    }
}
