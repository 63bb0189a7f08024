//! A function makes calls only as long as the member behind its run may start runs.

use dagmar_interpreter::query::DecisionKind;
use dagmar_scheduler::command::SubmitRun;
use dagmar_state_types::reply::Reply;
use dagmar_types::context::{RunContext, RunDeployment, Submitter};
use dagmar_types::graph::{Graph, Wait};
use dagmar_types::member::{Grants, MemberId, TokenId};
use dagmar_types::namespace::NamespaceSet;
use dagmar_types::role::Role;
use dagmar_types::time::WallTime;

use super::{RUN, call, function_graph, harness_with_definitions, reason};
use crate::command::Command;
use crate::members::{MemberChange, NewToken, SsoSubject};
use crate::tests::authorization::{invitation, member_command, revocation, root};
use crate::tests::builder::{graph, task, wait};
use crate::tests::harness::Harness;

fn with_anna_and_bert() -> Harness {
    let mut harness = harness_with_definitions();
    for (id, name) in [(1, "anna"), (2, "bert")] {
        let member = invitation(id, name, Role::Submitter, NamespaceSet::All);
        harness.apply(vec![member_command(MemberChange::Invite(member))]);
    }
    harness
}

fn submit_as(harness: &mut Harness, name: &str, graph: &Graph, deployment: Option<RunDeployment>) {
    let submitter = Submitter {
        name: name.to_owned(),
        role: "submitter".to_owned(),
    };
    let context = RunContext {
        submitter: Some(submitter),
        deployment,
        ..RunContext::default()
    };
    let submit = SubmitRun {
        context: context.to_bytes().to_vec(),
        ..harness.submission(name, graph, &[])
    };
    harness.apply(vec![Command::Submit(submit)]);
}

#[test]
fn the_run_of_a_revoked_member_adds_no_work() {
    let mut harness = with_anna_and_bert();
    submit_as(&mut harness, "anna", &function_graph(task("f")), None);
    call(&mut harness, "one", &[1]);

    harness.apply(vec![revocation("anna")]);
    call(&mut harness, "one", &[2]);
    assert_eq!(harness.running_paths(), ["f", "s.0.t"]);
    harness.lose_trial("f");
    assert!(reason(&harness, "f").contains("`anna` may no longer"));
}

#[test]
fn removing_a_member_does_not_undo_the_revocation() {
    let mut harness = with_anna_and_bert();
    submit_as(&mut harness, "anna", &function_graph(task("f")), None);
    let removal = member_command(MemberChange::Remove {
        by: root(),
        member: "anna".into(),
    });
    let replies = harness.apply(vec![revocation("anna"), removal]);
    assert_eq!(replies, [Reply::Done, Reply::Done]);

    call(&mut harness, "one", &[1]);
    assert_eq!(harness.cancels, [harness.fence("f")]);
}

#[test]
fn a_child_run_has_the_rights_of_its_parent() {
    let mut harness = with_anna_and_bert();
    let child = Wait::Run {
        output: None,
        pipeline: "report".into(),
        arguments: Vec::new(),
    };
    submit_as(&mut harness, "bert", &graph(&[wait("child", child)]), None);
    let DecisionKind::Child(request) = harness.state.decision_request(RUN, 0).unwrap().kind else {
        panic!("the step needs a child")
    };
    let deployment = RunDeployment {
        pipeline: "report".into(),
        parent: Some(request.parent.clone()),
        ..RunDeployment::default()
    };
    // This is the child that a run of Anna's starts when Bert has retried it.
    submit_as(
        &mut harness,
        "anna",
        &function_graph(task("f")),
        Some(deployment),
    );

    harness.apply(vec![revocation("anna")]);
    call(&mut harness, "one", &[1]);
    assert_eq!(harness.running_paths(), ["f", "s.0.t"]);

    harness.apply(vec![revocation("bert")]);
    call(&mut harness, "one", &[2]);
    assert_eq!(harness.cancels, [harness.fence("f")]);
}

fn account() -> SsoSubject {
    SsoSubject {
        issuer: "provider".into(),
        subject: "7".into(),
    }
}

fn sign_in(id: TokenId, role: Role) -> MemberChange {
    MemberChange::SignIn {
        new_id: MemberId(7),
        name: "cleo".into(),
        subject: account(),
        grants: Grants::new(role, &NamespaceSet::All),
        token: NewToken {
            id,
            expires_at: WallTime(1 << 60),
        },
    }
}

fn run_of_cleo(admission: MemberChange) -> Harness {
    let mut harness = harness_with_definitions();
    harness.apply(vec![member_command(admission)]);
    submit_as(&mut harness, "cleo", &function_graph(task("f")), None);
    harness
}

fn adds_work_after(mut harness: Harness, change: MemberChange) -> bool {
    assert_eq!(harness.apply(vec![member_command(change)]), [Reply::Done]);
    call(&mut harness, "one", &[1]);
    harness.running_paths().contains(&"s.0.t")
}

#[test]
fn a_demotion_by_the_provider_counts_even_after_the_session_has_ended() {
    for (role, adds_work) in [(Role::Submitter, true), (Role::Viewer, false)] {
        let token = TokenId(1);
        let mut harness = run_of_cleo(sign_in(token, Role::Admin));
        harness.apply(vec![member_command(MemberChange::SignOut { token })]);

        let grants = Grants::new(role, &NamespaceSet::All);
        assert!(harness.state.members().has_role_beyond(account(), &grants));
        let demotion = MemberChange::Demote {
            subject: account(),
            grants,
        };
        assert_eq!(adds_work_after(harness, demotion), adds_work);
    }
}

#[test]
fn a_job_with_a_lower_role_does_not_stop_the_run_of_another() {
    let harness = run_of_cleo(sign_in(TokenId(1), Role::Submitter));
    assert!(adds_work_after(harness, sign_in(TokenId(2), Role::Viewer)));
}

#[test]
fn the_run_of_a_demoted_holder_of_an_external_certificate_adds_no_work() {
    for (role, adds_work) in [(Role::Operator, true), (Role::Viewer, false)] {
        let harness = run_of_cleo(MemberChange::RegisterExternal {
            new_id: MemberId(7),
            name: "cleo".into(),
            role: Role::Submitter,
        });
        let change = MemberChange::SetRole {
            by: root(),
            member: "cleo".into(),
            role: Some(role),
            scope: Role::Submitter.default_scope(),
        };
        assert_eq!(adds_work_after(harness, change), adds_work);
    }
}
