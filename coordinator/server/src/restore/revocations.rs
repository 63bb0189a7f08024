//! Finds in the audit log the access that was taken away after the newest backup.
//!
//! The recorded calls are repeated, in their order, on a copy of the table of members. Repeating
//! one that the table has already seen does no harm, because all later ones are repeated too.

use dagmar_access::audit::AuditSegments;
use dagmar_access::audit::segments::{AuditPage, AuditQuery};
use dagmar_proto::convert::role_from_wire;
use dagmar_proto::v1;
use dagmar_state_machine::State;
use dagmar_state_machine::audit::{AuditKey, AuditOutcome, AuditRecord};
use dagmar_state_machine::members::{Administrator, MemberChange, MemberTable, SsoSubject};
use dagmar_storage::SharedStore;
use dagmar_types::error::Error;
use dagmar_types::ids::WorkerId;
use dagmar_types::member::{Grants, MemberId, TokenId};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

/// The successful calls since a time that can reduce somebody's access.
pub async fn read(
    store: &SharedStore,
    latest: &State,
    since: WallTime,
) -> Result<AuditPage, Error> {
    let key_at = |time| AuditKey { time, nonce: 0 };
    let query = AuditQuery {
        range: key_at(since)..key_at(WallTime(i64::MAX)),
        filter: |record: &AuditRecord| {
            // A sign-in demotes older sessions even if it is refused.
            let has_effect = record.outcome == AuditOutcome::Succeeded || record.method == "Login";
            has_effect && change_of(record, latest).is_some()
        },
        limit: usize::MAX,
    };
    let backlog = Vec::from_iter(latest.audit().records().cloned());
    AuditSegments(store.clone()).search(&backlog, &query).await
}

/// The members of `state` after the recorded calls. `latest` is the last known state of the cluster
/// that has recorded them.
pub fn replay<'a>(
    state: &State,
    latest: &State,
    records: impl Iterator<Item = &'a AuditRecord>,
) -> MemberTable {
    let mut members = MemberTable::clone(state.members());
    for record in records {
        // A member of the backup must keep its row, because that row carries its revocation.
        let removes_known_member = record.method == "RemoveMember"
            && record
                .details
                .get("member")
                .is_some_and(|name| state.members().find(name).is_some());
        if removes_known_member || names_later_member(record, &members) {
            continue;
        }
        for change in [registration_of(record), change_of(record, latest)]
            .into_iter()
            .flatten()
        {
            // A change is refused if its member is not in the backup, and so has no access anyway.
            let _ = members.apply(change, state.log_time(), record.key.time);
        }
    }
    members
}

/// Whether the name in a record has since been given to another member.
fn names_later_member(record: &AuditRecord, members: &MemberTable) -> bool {
    ["name", "external_name", "member"]
        .into_iter()
        .filter_map(|field| members.named(record.details.get(field)?))
        .any(|member| member.created_at > record.key.time)
}

/// The holder of an external certificate can be revoked before it is in the table of members. This
/// returns the change that adds the holder, so that the revocation has a row to apply to.
fn registration_of(record: &AuditRecord) -> Option<MemberChange> {
    Some(MemberChange::RegisterExternal {
        name: record.details.get("external_name")?.clone(),
        new_id: MemberId(record.key.nonce),
        role: Role::Viewer,
    })
}

/// Reconstructs the change that an audited call has made. None if it cannot have reduced access.
fn change_of(record: &AuditRecord, latest: &State) -> Option<MemberChange> {
    let detail = |field: &str| record.details.get(field);
    // The old cluster has already checked the rights of the caller.
    let by = Administrator {
        id: None,
        name: record.caller.clone(),
        grants: Grants::new(Role::Admin, &NamespaceSet::All),
    };
    match record.method.as_str() {
        "Revoke" => {
            if let Some(target) = detail("name").or(detail("external_name")) {
                return Some(MemberChange::Revoke {
                    by,
                    target: target.clone(),
                });
            }
            let id = WorkerId(u128::from_str_radix(detail("worker_id")?, 16).ok()?);
            Some(MemberChange::RevokeWorker {
                by,
                worker: latest.scoped_worker_id(id),
            })
        }
        "RemoveMember" => Some(MemberChange::Remove {
            by,
            member: detail("member")?.clone(),
        }),
        // The record does not have the remaining roles, so the person has to sign in again.
        "Login" => Some(MemberChange::Demote {
            subject: SsoSubject {
                issuer: detail("issuer")?.clone(),
                subject: detail("demoted_subject")?.clone(),
            },
            grants: Grants::default(),
        }),
        "Logout" => Some(MemberChange::SignOut {
            token: TokenId::parse(detail("token_id")?)?,
        }),
        "SetRole" => {
            let role = match detail("role") {
                Some(name) => Some(role_from_wire(v1::Role::from_str_name(name)?.into()).ok()?),
                None => None,
            };
            Some(MemberChange::SetRole {
                by,
                member: detail("member")?.clone(),
                role,
                scope: scope_of(record, role)?,
            })
        }
        _ => None,
    }
}

fn scope_of(record: &AuditRecord, role: Option<Role>) -> Option<NamespaceSet> {
    if record.details.contains_key("all_namespaces") {
        return Some(NamespaceSet::All);
    }
    let Some(names) = record.details.get("namespaces") else {
        return role.map(Role::default_scope);
    };
    // The audit log shortens a very long list, whose last name is then invalid.
    let names = names.split(',').filter_map(|name| name.parse().ok());
    Some(NamespaceSet::Only(names.collect()))
}
