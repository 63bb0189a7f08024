//! Commands of workers and members are checked against the state in which they are applied.

use dagmar_scheduler::command::WorkerHello;
use dagmar_state_types::reply::{MemberRefusal, Refusal, Reply};
use dagmar_types::ids::{ClusterId, Fence, RequestId, RunId, WorkerId};
use dagmar_types::lease::TrialStatus;
use dagmar_types::member::{Grants, MemberId, MemberName, TokenId};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

use super::builder::task;
use super::harness::{Harness, WORKER, hello, outcome};
use super::quotas::named;
use crate::command::Command;
use crate::members::{Administrator, Authorization, Invitation, MemberChange, NewToken, Principal};

const OTHER_WORKER: WorkerId = WorkerId(8);
const FLEET: MemberId = MemberId(1);

fn only(namespace: &str) -> NamespaceSet {
    NamespaceSet::single(named(namespace))
}

pub fn root() -> Administrator {
    let grants = Grants::new(Role::Admin, &NamespaceSet::All);
    Administrator {
        id: None,
        name: "root".into(),
        grants,
    }
}

/// The member and its token both get the id `id`.
pub fn invitation(id: u64, name: &str, role: Role, scope: NamespaceSet) -> Invitation {
    Invitation {
        by: root(),
        new_id: MemberId(id),
        name: name.into(),
        role,
        scope,
        labels: None,
        reuse: false,
        token: NewToken {
            id: TokenId(id),
            expires_at: WallTime(1_800_000_000_000_000),
        },
        max_uses: (role == Role::Worker).then_some(9),
    }
}

pub fn member_command(change: MemberChange) -> Command {
    Command::Member(Box::new(change))
}

pub fn revocation(target: &str) -> Command {
    member_command(MemberChange::Revoke {
        by: root(),
        target: target.into(),
    })
}

fn success(worker: WorkerId, fence: Fence) -> Command {
    Command::Outcomes {
        worker,
        outcomes: vec![outcome(fence, TrialStatus::Succeeded, &[])],
    }
}

/// A cluster whose only fleet may serve `red`, with the label `zone=a`.
fn with_fleet() -> Harness {
    let mut harness = Harness::empty();
    harness.apply(vec![Command::leader_up()]);
    harness.configure("red", &[]);

    let mut fleet = invitation(FLEET.0, "fleet", Role::Worker, only("red"));
    fleet.labels = Some([("zone".to_owned(), "a".to_owned())].into());
    assert_eq!(
        harness.apply(vec![member_command(MemberChange::Invite(fleet))]),
        [Reply::Done]
    );
    harness
}

fn certified_hello(worker: WorkerId) -> WorkerHello {
    let certificate = MemberName {
        cluster: "c".into(),
        role: Role::Worker,
        name: format!("{:032x}", worker.0),
        id: Some(FLEET),
    };
    WorkerHello {
        certificate: Some(certificate),
        namespaces: only("red"),
        ..hello(worker, 1, 1)
    }
}

#[test]
fn an_outcome_counts_only_from_the_worker_of_its_lease() {
    for namespaces in [only("red"), NamespaceSet::All] {
        let mut harness = Harness::new(1);
        let run = harness.submit_to("blue", &[task("a")]);
        let fence = harness.fence("a");
        harness.apply(vec![Command::Hello(WorkerHello {
            namespaces,
            ..hello(OTHER_WORKER, 1, 0)
        })]);

        harness.apply(vec![success(OTHER_WORKER, fence)]);
        assert_eq!(harness.acks, [(fence, false)]);

        harness.fail("a");
        assert_eq!(harness.run_result(run), "run ✗");
    }
}

#[test]
fn an_expired_lease_still_belongs_to_its_worker() {
    let mut harness = Harness::new(1);
    harness.submit_to("blue", &[task("a")]);
    let fence = harness.fence("a");
    harness.apply(vec![Command::Hello(hello(OTHER_WORKER, 1, 0))]);
    harness.return_lease(fence);
    harness.acks.clear();

    harness.apply(vec![success(OTHER_WORKER, fence), success(WORKER, fence)]);
    assert_eq!(harness.acks, [(fence, false), (fence, true)]);
}

#[test]
fn a_restored_worker_reports_only_for_namespaces_that_it_serves() {
    for (namespace, is_recorded) in [("red", false), ("blue", true)] {
        let mut harness = Harness::new(1);
        harness.submit_to("blue", &[task("a")]);
        let fence = harness.fence("a");
        harness.apply(vec![Command::Restored {
            cluster: ClusterId(5 << 64),
        }]);

        let worker = harness.state.scoped_worker_id(WORKER);
        let hello = WorkerHello {
            namespaces: only(namespace),
            ..hello(worker, 1, 0)
        };
        harness.apply(vec![Command::Hello(hello), success(worker, fence)]);
        assert_eq!(harness.acks, [(fence, is_recorded)]);
    }
}

#[test]
fn a_hello_claims_no_more_than_its_certificate_allows() {
    let mut harness = with_fleet();
    let honest = certified_hello(WORKER);
    let forged = [
        WorkerHello {
            namespaces: NamespaceSet::All,
            ..honest.clone()
        },
        WorkerHello {
            namespaces: only("default"),
            ..honest.clone()
        },
        WorkerHello {
            labels: vec![("zone".into(), "b".into())],
            ..honest.clone()
        },
        WorkerHello {
            worker: OTHER_WORKER,
            ..honest.clone()
        },
    ];
    for hello in forged {
        assert_eq!(harness.apply(vec![Command::Hello(hello)]), [Reply::Dropped]);
    }
    assert_eq!(harness.state.workers().count(), 0);
    assert_eq!(harness.apply(vec![Command::Hello(honest)]), [Reply::Done]);
}

#[test]
fn a_revoked_or_removed_worker_records_nothing_and_gets_no_lease() {
    let dismissals = [
        revocation("fleet"),
        member_command(MemberChange::RevokeWorker {
            by: root(),
            worker: WORKER,
        }),
        Command::RemoveWorker { worker: WORKER },
    ];
    for dismissal in dismissals {
        let mut harness = with_fleet();
        harness.apply(vec![Command::Hello(certified_hello(WORKER))]);
        harness.submit_to("red", &[task("a"), task("b")]);
        let fence = harness.fence("a");
        harness.running.clear();

        // The stream of the worker is still open, so its messages share the entry.
        let hello = Command::Hello(certified_hello(WORKER));
        let replies = harness.apply(vec![dismissal, success(WORKER, fence), hello]);
        harness.settle();

        assert_eq!(replies[2], Reply::Dropped);
        assert_eq!(harness.acks, [(fence, false)]);
        assert_eq!(harness.running_paths(), [""; 0]);
    }
}

#[test]
fn a_worker_of_a_revoked_fleet_cannot_register() {
    let mut harness = with_fleet();
    let replies = harness.apply(vec![
        revocation("fleet"),
        Command::Hello(certified_hello(WORKER)),
    ]);
    assert_eq!(replies, [Reply::Done, Reply::Dropped]);
}

#[test]
fn a_change_is_refused_if_its_caller_has_lost_access_since_the_call_began() {
    let demotion = MemberChange::SetRole {
        by: root(),
        member: "eve".into(),
        role: Some(Role::Viewer),
        scope: NamespaceSet::All,
    };
    let cases = [
        (Command::Continue, None),
        (revocation("eve"), Some(MemberRefusal::CallerRevoked)),
        (
            revocation(&TokenId(2).to_string()),
            Some(MemberRefusal::TokenRevoked),
        ),
        (member_command(demotion), Some(MemberRefusal::RolesChanged)),
    ];
    for (earlier, refusal) in cases {
        let mut harness = Harness::new(1);
        harness.submit_to("blue", &[task("a")]);
        let eve = invitation(2, "eve", Role::Admin, NamespaceSet::All);
        harness.apply(vec![member_command(MemberChange::Invite(eve))]);

        let eve = Authorization {
            principal: Principal::ApiToken(TokenId(2)),
            grants: root().grants,
        };
        let backdoor = invitation(3, "backdoor", Role::Admin, NamespaceSet::All);
        let backdoor = member_command(MemberChange::Invite(backdoor));
        let cancel = Command::Cancel {
            namespace: named("blue"),
            request: RequestId(99),
            run: RunId::new("run-1"),
            reason: String::new(),
        };
        let replies = harness.apply(vec![
            earlier,
            backdoor.on_behalf_of(&eve),
            cancel.on_behalf_of(&eve),
        ]);
        harness.settle();

        let is_allowed = refusal.is_none();
        let expected = refusal.map_or(Reply::Done, |why| Reply::Refused(Refusal::Member(why)));
        assert_eq!(replies[1..], [expected.clone(), expected]);
        assert_eq!(
            harness.state.members().named("backdoor").is_some(),
            is_allowed
        );
        assert_eq!(!harness.cancels.is_empty(), is_allowed);
    }
}
