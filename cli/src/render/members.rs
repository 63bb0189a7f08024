//! Formats the results of `dagmar member` and `dagmar token`, as tables and as JSON.
//!
//! Each grant gives a member a role in one namespace or in all.

use dagmar_proto::convert::{role_from_wire, wall_time};
use dagmar_proto::v1;
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::role::Role;
use serde_json::{Value as Json, json};

use super::screen::Screen;
use super::table::{Cell, Table};
use super::text::escaped;

pub fn table(members: &[v1::MemberSummary], screen: &Screen) -> Vec<String> {
    let mut table = Table::new(&["MEMBER", "ID", "KIND", "CREATED BY", "ROLES"])
        .with_optional_columns(&["CREATED BY"]);
    for member in members {
        let access = match allowed_labels(member) {
            _ if member.revoked => "revoked".to_owned(),
            None => roles(&member.roles),
            Some(labels) if labels.is_empty() => format!("{}; no labels", roles(&member.roles)),
            Some(labels) => format!("{}; {}", roles(&member.roles), labels.join(" ")),
        };

        let cells = [
            &member.name,
            &member.id,
            &member.kind,
            &member.creator,
            &access,
        ];
        table.row(cells.map(|text| Cell::plain(&escaped(text))).into());
    }
    table.lines(screen)
}

/// Lists the grants as `ROLE in NAMESPACE`. If the only grant has its role's default scope, the text
/// is just the role.
pub fn roles(grants: &[v1::RoleGrant]) -> String {
    if grants.is_empty() {
        return "no role".to_owned();
    }
    let mut parts = Vec::new();
    for grant in grants {
        let scope = NamespaceSet::named_or_all(grant.namespace.parse().ok());
        let is_default = role_from_wire(grant.role).is_ok_and(|role| role.default_scope() == scope);
        parts.push(match scope {
            _ if is_default && grants.len() == 1 => role_name(grant).to_owned(),
            NamespaceSet::All => format!("{} in all namespaces", role_name(grant)),
            NamespaceSet::Only(_) => format!("{} in {}", role_name(grant), grant.namespace),
        });
    }
    parts.join(", ")
}

fn role_name(grant: &v1::RoleGrant) -> &'static str {
    role_from_wire(grant.role).map_or("unknown", Role::as_str)
}

/// The labels that the workers of a member may have; None if they may have any.
fn allowed_labels(member: &v1::MemberSummary) -> Option<Vec<String>> {
    let labels = member.allowed_labels.as_ref()?.labels.iter();
    Some(
        labels
            .map(|label| format!("{}={}", label.key, label.value))
            .collect(),
    )
}

pub fn json(member: &v1::MemberSummary) -> Json {
    let roles = member.roles.iter().map(|grant| {
        let namespace = Some(&grant.namespace).filter(|name| !name.is_empty());
        json!({ "role": role_name(grant), "namespace": namespace })
    });
    json!({
        "id": member.id, "name": member.name, "kind": member.kind, "roles": Json::from_iter(roles),
        "labels": allowed_labels(member), "revoked": member.revoked, "created_by": member.creator,
        "created_at": member.create_time.map(|time| wall_time(&time).rfc3339_seconds()),
    })
}

pub fn token_table(members: &[v1::MemberSummary], screen: &Screen) -> Vec<String> {
    let headers = ["TOKEN", "MEMBER", "KIND", "USES", "CREATED BY", "EXPIRES"];
    let mut table = Table::new(&headers).with_optional_columns(&["CREATED BY"]);
    for (member, token) in tokens(members) {
        let uses = match token.max_uses {
            // Only join tokens count their uses.
            0 => "-".to_owned(),
            max => format!("{}/{max}", token.use_count),
        };
        let end = match expiry(token) {
            Some(time) if !token.revoked => time,
            _ => "revoked".to_owned(),
        };
        let cells = [&token.id, member, &token.kind, &uses, &token.creator, &end];
        table.row(cells.map(|text| Cell::plain(&escaped(text))).into());
    }
    table.lines(screen)
}

pub fn tokens_json(members: &[v1::MemberSummary]) -> Json {
    Json::from_iter(tokens(members).map(|(member, token)| {
        json!({
            "id": token.id, "member": member, "kind": token.kind, "uses": token.use_count,
            "max_uses": (token.max_uses > 0).then_some(token.max_uses), "revoked": token.revoked,
            "created_by": token.creator, "expires_at": expiry(token),
        })
    }))
}

pub fn created_json(created: &v1::CreateTokenResponse) -> Json {
    json!({
        "id": created.token_id, "member": created.name, "token": created.token,
        "expires_at": created.expire_time.map(|time| wall_time(&time).rfc3339_seconds()),
    })
}

fn tokens(members: &[v1::MemberSummary]) -> impl Iterator<Item = (&String, &v1::TokenSummary)> {
    members
        .iter()
        .flat_map(|member| member.tokens.iter().map(|token| (&member.name, token)))
}

fn expiry(token: &v1::TokenSummary) -> Option<String> {
    token
        .expire_time
        .map(|time| wall_time(&time).rfc3339_seconds())
}
