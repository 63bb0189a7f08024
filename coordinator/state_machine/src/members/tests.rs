//! Who may change members and tokens, and what the table forgets.
#![allow(clippy::unwrap_used)]

use super::MemberRefusal::*;
use super::*;

const HOUR: Span = Span::from_secs(3_600);

#[derive(Default)]
struct Fixture {
    table: MemberTable,
    now: LogTime,
    wall: WallTime,
    last_id: u64,
}

fn scope(names: &str) -> NamespaceSet {
    NamespaceSet::named_or_all(names.split_whitespace().map(|name| name.parse().unwrap()))
}

/// The admin of these namespaces, or else of the cluster.
fn admin(names: &str) -> Administrator {
    let id = (!names.is_empty()).then_some(MemberId(u64::MAX));
    Administrator {
        id,
        name: "admin".into(),
        grants: Grants::new(Role::Admin, &scope(names)),
    }
}

impl Fixture {
    fn apply(&mut self, change: MemberChange) -> Result<(), MemberRefusal> {
        self.table.apply(change, self.now, self.wall)
    }

    fn ids(&mut self) -> (MemberId, NewToken) {
        self.last_id += 2;
        let token = NewToken {
            id: TokenId(self.last_id + 1),
            expires_at: self.wall.plus(HOUR),
        };
        (MemberId(self.last_id), token)
    }

    /// Creates a token for two uses from `ROLE NAME [NAMESPACE…]`. `+NAME` reuses the member.
    fn invite(&mut self, by: &str, line: &str) -> Result<TokenId, MemberRefusal> {
        let mut words = line.splitn(3, ' ');
        let (new_id, token) = self.ids();
        let role = words.next().and_then(Role::parse).unwrap();
        let name = words.next().unwrap();
        let invitation = MemberChange::Invite(Invitation {
            by: admin(by),
            new_id,
            name: name.trim_start_matches('+').into(),
            role,
            scope: scope(words.next().unwrap_or_default()),
            labels: None,
            reuse: name.starts_with('+'),
            token,
            max_uses: Some(2),
        });
        self.apply(invitation.clone())?;
        assert_eq!(self.apply(invitation), Ok(()), "a proposal may be repeated");
        Ok(token.id)
    }

    fn redeem(&mut self, token: TokenId, key: u128) -> Result<(), MemberRefusal> {
        self.apply(MemberChange::Redeem {
            token,
            key: KeyId(key),
        })
    }

    fn revoke(&mut self, by: &str, target: &str) -> Result<(), MemberRefusal> {
        self.apply(MemberChange::Revoke {
            by: admin(by),
            target: target.into(),
        })
    }

    fn remove(&mut self, by: &str, member: &str) -> Result<(), MemberRefusal> {
        self.apply(MemberChange::Remove {
            by: admin(by),
            member: member.into(),
        })
    }

    fn promote(&mut self, by: &str, member: &str, names: &str) -> Result<(), MemberRefusal> {
        let member = member.into();
        let role = Some(Role::Operator);
        self.apply(MemberChange::SetRole {
            by: admin(by),
            member,
            role,
            scope: scope(names),
        })
    }

    fn sign_in(&mut self, subject: &str, name: &str) -> Result<TokenId, MemberRefusal> {
        let (new_id, token) = self.ids();
        let grants = Grants::new(Role::Viewer, &scope("ml"));
        let subject = SsoSubject {
            issuer: "https://idp".into(),
            subject: subject.into(),
        };
        let change = MemberChange::SignIn {
            new_id,
            name: name.into(),
            subject,
            grants,
            token,
        };
        self.apply(change).map(|()| token.id)
    }

    fn names_after(&mut self, time: Span) -> Vec<&str> {
        self.now = self.now + time;
        self.apply(MemberChange::SignOut { token: TokenId(0) })
            .unwrap();
        self.table.members().map(|member| &*member.name).collect()
    }
}

#[test]
fn a_further_token_for_a_name_is_explicit_and_states_its_role() {
    let mut fixture = Fixture::default();
    fixture.invite("", "submitter anna ml").unwrap();
    assert_eq!(
        fixture.invite("", "submitter Anna ml"),
        Err(NameTaken("Anna".into()))
    );

    for other in [
        "viewer +anna ml",
        "submitter +anna etl",
        "submitter +anna",
        "worker +anna ml",
    ] {
        assert_eq!(
            fixture.invite("", other),
            Err(Mismatch("anna".into())),
            "{other}"
        );
    }

    fixture.invite("", "submitter +anna ml").unwrap();
    assert_eq!(
        (
            fixture.table.members().count(),
            fixture.table.tokens().count()
        ),
        (1, 2)
    );
}

#[test]
fn a_token_admits_a_limited_number_of_keys() {
    let mut fixture = Fixture::default();
    let token = fixture.invite("", "worker fleet").unwrap();
    let results = [1, 2, 3, 1].map(|key| fixture.redeem(token, key));
    assert_eq!(results, [Ok(()), Ok(()), Err(TokenUsedUp), Ok(())]);
}

#[test]
fn the_credentials_of_a_revoked_member_never_return() {
    let mut fixture = Fixture::default();
    let token = fixture.invite("", "admin anna").unwrap();
    let member = fixture.table.named("anna").unwrap().id;
    assert_eq!(fixture.remove("", "anna"), Err(NotRevoked("anna".into())));

    fixture.revoke("", &member.to_string()).unwrap();
    assert_eq!(fixture.redeem(token, 1), Err(CallerRevoked));
    assert_eq!(
        fixture.invite("", "admin +anna"),
        Err(Revoked("anna".into()))
    );

    fixture.remove("", "anna").unwrap();
    fixture.invite("", "admin anna").unwrap();
    assert_eq!(fixture.redeem(token, 1), Err(UnknownCredential));
    assert_eq!(
        fixture.apply(MemberChange::Renew { member }),
        Err(UnknownCredential)
    );
}

#[test]
fn a_revoked_worker_cannot_return_with_a_new_key() {
    let mut fixture = Fixture::default();
    let [used, other] = [(); 2].map(|()| fixture.invite("", "worker +fleet").unwrap());
    fixture.redeem(used, 1).unwrap();
    let revoke = |by| MemberChange::RevokeWorker {
        by: admin(by),
        worker: WorkerId(1),
    };
    assert_eq!(fixture.apply(revoke("ml")), Err(NotClusterAdmin));

    fixture.apply(revoke("")).unwrap();
    assert_eq!(fixture.redeem(used, 2), Err(TokenRevoked));
    assert_eq!(
        [1, 2].map(|key| fixture.redeem(other, key)),
        [Err(CallerRevoked), Ok(())]
    );
}

#[test]
fn the_admin_of_a_namespace_cannot_reach_beyond_it() {
    let mut fixture = Fixture::default();
    let token = fixture
        .invite("", "viewer stranger etl")
        .unwrap()
        .to_string();
    fixture.invite("", "viewer colleague ml").unwrap();
    for line in ["viewer own ml", "viewer +own ml", "operator shared ml"] {
        fixture.invite("ml", line).unwrap();
    }

    fixture.promote("", "shared", "etl").unwrap();
    let before = fixture.table.clone();
    for line in [
        "viewer x",
        "worker x ml",
        "viewer +colleague ml",
        "operator +shared ml",
    ] {
        assert_eq!(fixture.invite("ml", line), Err(NotClusterAdmin), "{line}");
    }

    let foreign = NotNamespaceAdmin("etl".parse().unwrap());
    assert_eq!(
        fixture.invite("ml", "viewer x ml etl"),
        Err(foreign.clone())
    );
    assert_eq!(fixture.promote("ml", "own", "etl"), Err(foreign));
    assert_eq!(fixture.promote("ml", "own", ""), Err(NotClusterAdmin));
    assert_eq!(fixture.revoke("ml", "shared"), Err(NotClusterAdmin));

    for hidden in ["stranger", "nobody", &token] {
        assert_eq!(fixture.revoke("ml", hidden), Err(NotFound(hidden.into())));
        assert_eq!(
            fixture.promote("ml", hidden, "ml"),
            Err(NotFound(hidden.into()))
        );
    }
    let unset = MemberChange::SetRole {
        by: admin("ml"),
        member: "own".into(),
        role: None,
        scope: scope("ml"),
    };
    assert_eq!(fixture.apply(unset), Err(LastRole("own".into())));
    assert_eq!(fixture.table, before);

    fixture.promote("ml", "colleague", "ml").unwrap();
    fixture.revoke("ml", "colleague").unwrap();
    assert_eq!(fixture.remove("ml", "colleague"), Err(NotClusterAdmin));
}

#[test]
fn single_sign_on_neither_takes_over_a_name_nor_escapes_a_revocation() {
    let mut fixture = Fixture::default();
    fixture.invite("", "admin anna").unwrap();
    let [first, second] = [(); 2].map(|()| fixture.sign_in("1", "bob").unwrap());
    for name in ["anna", "bob"] {
        assert_eq!(fixture.sign_in("2", name), Err(NameConflict(name.into())));
    }

    fixture
        .apply(MemberChange::SignOut { token: first })
        .unwrap();
    assert_eq!(
        [first, second].map(|id| fixture.table.valid_token(id).is_ok()),
        [false, true]
    );

    fixture.revoke("", "bob").unwrap();
    fixture.now = fixture.now + CERTIFICATE_LIFETIME;
    assert_eq!(fixture.sign_in("1", "robert"), Err(CallerRevoked));
}

#[test]
fn rows_are_forgotten_once_no_credential_needs_them() {
    let mut fixture = Fixture::default();
    let [.., used] =
        ["admin anna", "worker idle", "worker busy"].map(|line| fixture.invite("", line));
    fixture.redeem(used.unwrap(), 1).unwrap();
    fixture.sign_in("1", "bob").unwrap();
    fixture.wall = WallTime(i64::MAX);
    assert_eq!(
        fixture.names_after(HOUR),
        ["anna", "idle", "busy", "bob"],
        "the clock is wrong"
    );
    assert_eq!(fixture.names_after(HOUR), ["anna", "busy", "bob"]);
    assert_eq!(fixture.table.tokens().count(), 0);

    fixture
        .apply(MemberChange::Renew {
            member: fixture.table.named("busy").unwrap().id,
        })
        .unwrap();
    assert_eq!(fixture.names_after(CERTIFICATE_LIFETIME), ["anna", "busy"]);
    assert_eq!(fixture.names_after(HOUR), ["anna"]);
}

#[test]
fn a_demotion_adds_no_role_and_ends_only_that_persons_sessions() {
    let mut fixture = Fixture::default();
    let bob = fixture.sign_in("1", "bob").unwrap();
    let eve = fixture.sign_in("2", "eve").unwrap();
    let demotion_to_admin_of = |namespace| MemberChange::Demote {
        subject: SsoSubject {
            issuer: "https://idp".into(),
            subject: "1".into(),
        },
        grants: Grants::new(Role::Admin, &scope(namespace)),
    };

    let before = fixture.table.clone();
    fixture.apply(demotion_to_admin_of("ml")).unwrap();
    assert_eq!(fixture.table, before);

    fixture.apply(demotion_to_admin_of("etl")).unwrap();
    assert!(fixture.table.valid_token(bob).is_err());
    assert!(fixture.table.valid_token(eve).is_ok());
}
