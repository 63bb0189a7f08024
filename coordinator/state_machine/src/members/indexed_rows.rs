//! Adds and drops the rows of the member table, and keeps its indexes in step.
//!
//! A cluster can have a token for each worker, and with an external CA also a member. So neither
//! finding a name nor dropping expired rows may visit the whole table. The indexes are not stored.

use std::sync::Arc;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bincode::{Decode, Encode};
use dagmar_state_types::cow_map::CowMap;
use dagmar_state_types::deadlines::Deadlines;
use dagmar_types::ids::WorkerId;
use dagmar_types::member::{MemberId, TokenId};
use dagmar_types::time::{LogTime, Span};

use super::{MemberKind, MemberRow, MemberTable, TokenRow};

/// How long a member of single sign-on keeps its name after its last session.
const SSO_RETENTION: Span = Span::from_secs(90 * 24 * 3_600);

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct MemberIndexes {
    by_lowercase_name: CowMap<Arc<str>, MemberId>,
    member_expiry: Deadlines<MemberId, LogTime>,
    token_expiry: Deadlines<TokenId, LogTime>,
}

impl MemberRow {
    /// The time after which the row is dropped, if there is one.
    fn kept_until(&self) -> Option<LogTime> {
        // A revoked member is kept, or it could sign in again as a new one.
        if self.is_revoked {
            return None;
        }
        match self.kind {
            MemberKind::Fleet(_) => Some(self.needed_until),
            MemberKind::Sso(_) => Some(self.needed_until + SSO_RETENTION),
            MemberKind::User | MemberKind::External(_) => None,
        }
    }
}

impl MemberTable {
    pub fn named(&self, name: &str) -> Option<&MemberRow> {
        let id = self.indexes.by_lowercase_name.get(&name_key(name))?;
        self.member(*id)
    }

    /// Adds a member, or replaces the one with the same id.
    pub(super) fn add_member(&mut self, member: MemberRow) -> MemberId {
        let id = member.id;
        self.drop_member(id);
        let name = name_key(&member.name);
        self.indexes.by_lowercase_name.insert(name, id);
        if let Some(time) = member.kept_until() {
            self.indexes.member_expiry.set(id, time);
        }
        self.members.insert(id, Arc::new(member));
        id
    }

    pub(super) fn change_member(&mut self, id: MemberId, change: impl FnOnce(&mut MemberRow)) {
        let Some(mut member) = self.member(id).cloned() else {
            unreachable!("no member {id}")
        };
        change(&mut member);
        self.add_member(member);
    }

    pub(super) fn drop_member(&mut self, id: MemberId) {
        if let Some(member) = self.members.remove(&id) {
            let name = name_key(&member.name);
            self.indexes.by_lowercase_name.remove(&name);
            self.indexes.member_expiry.remove(&id);
        }
    }

    pub(super) fn insert_token(&mut self, token: TokenRow) {
        self.indexes.token_expiry.set(token.id, token.needed_until);
        self.tokens.insert(token.id, Arc::new(token));
    }

    pub(super) fn drop_token(&mut self, id: TokenId) {
        self.indexes.token_expiry.remove(&id);
        self.tokens.remove(&id);
    }

    /// Drops the rows that no credential can name any more.
    pub(super) fn prune(&mut self, now: LogTime) {
        while let Some(id) = self.indexes.token_expiry.pop_before(now) {
            self.drop_token(id);
        }
        while let Some(id) = self.indexes.member_expiry.pop_before(now) {
            self.drop_member(id);
        }
        while self.revoked_workers.pop_before(now).is_some() {}
    }
}

fn name_key(name: &str) -> Arc<str> {
    name.to_ascii_lowercase().into()
}

impl Encode for MemberTable {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        self.members.encode(encoder)?;
        self.tokens.encode(encoder)?;
        self.revoked_workers.by_key().encode(encoder)
    }
}

impl<C> Decode<C> for MemberTable {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let mut table = MemberTable::default();
        for member in CowMap::<MemberId, MemberRow>::decode(decoder)?.values() {
            table.add_member(member.clone());
        }
        for token in CowMap::<TokenId, TokenRow>::decode(decoder)?.values() {
            table.insert_token(token.clone());
        }
        table.revoked_workers = CowMap::<WorkerId, LogTime>::decode(decoder)?.into();
        Ok(table)
    }
}

bincode::impl_borrow_decode!(MemberTable);
