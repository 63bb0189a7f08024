//! Tests of releases and rollbacks: all pipelines change or none, and what a rollback returns to.

use dagmar_automation::deployment::{
    Activation, DeployedPipeline, Deployments, Membership, NewVersion, PipelineChange,
    PipelineUpdate, PipelineVersion, ReleaseAction, ReleaseChange, ReleaseOrigin,
};
use dagmar_state_types::reply::{PipelineRefusal, Refusal, Reply};
use dagmar_types::graph::PipelineSettings;
use dagmar_types::ids::RequestId;
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::Dependency;

use super::harness::Harness;
use crate::command::Command;

struct Cluster {
    harness: Harness,
    requests: u128,
}

impl Cluster {
    fn new() -> Self {
        Cluster {
            harness: Harness::new(1),
            requests: 1_000,
        }
    }

    fn deployments(&self) -> &Deployments {
        self.harness.state.within_default().deployments()
    }

    fn pipeline(&self, name: &str) -> &DeployedPipeline {
        self.deployments().get(name).unwrap()
    }

    fn apply(&mut self, command: Command) -> Reply {
        self.harness.apply(vec![command]).remove(0)
    }

    fn change(&mut self, name: &str, change: PipelineChange) -> Reply {
        self.apply(change.into_command(Namespace::DEFAULT, name).into())
    }

    fn new_request(&mut self) -> RequestId {
        self.requests += 1;
        RequestId(self.requests)
    }

    fn activation(&mut self, name: &str) -> Activation {
        Activation {
            request: self.new_request(),
            replaces: self.deployments().get(name).map(|old| old.current),
            version: NewVersion::Deployed(PipelineVersion::default()),
            description: String::new(),
            settings: PipelineSettings::default(),
            children: Vec::new(),
            next_time: None,
            objects: None,
            reset: false,
            first_expected: None,
        }
    }

    fn deploy(&mut self, name: &str) {
        let activation = self.activation(name);
        self.change(name, PipelineChange::Activate(activation));
    }

    fn roll_back(&mut self, name: &str) -> Reply {
        let previous = self.pipeline(name).rollout.previous().unwrap();
        let mut activation = self.activation(name);
        activation.version = NewVersion::RolledBack { number: previous };
        self.change(name, PipelineChange::Activate(activation))
    }

    /// In `text`, `a` deploys a pipeline, `b<a` deploys one that waits for `a`, and `-a` withdraws.
    fn plan(&mut self, text: &str) -> Command {
        let mut change = ReleaseChange {
            request: self.new_request(),
            action: ReleaseAction::Deploy(ReleaseOrigin::default()),
            next_number: self.deployments().releases().next_number(),
            updates: Default::default(),
        };
        for entry in text.split(' ') {
            let mut names = entry.trim_start_matches('-').split('<');
            let name = names.next().unwrap();
            let mut update = PipelineUpdate {
                before: self.deployments().get(name).map(|old| old.rollout_state()),
                activation: None,
                membership: Membership::Withdrawn,
            };
            if !entry.starts_with('-') {
                let mut activation = self.activation(name);
                activation.settings.triggers.success = names.map(Dependency::on).collect();
                update.activation = Some(activation);
                update.membership = Membership::Released;
            }
            change.updates.insert(name.into(), update);
        }
        change.into_command(Namespace::DEFAULT).into()
    }

    fn release(&mut self, text: &str) -> Reply {
        let command = self.plan(text);
        self.apply(command)
    }
}

fn refused(refusal: PipelineRefusal) -> Reply {
    Reply::Refused(Refusal::Pipeline(refusal))
}

#[test]
fn a_rollback_skips_bad_versions_even_if_they_fill_the_history() {
    let mut cluster = Cluster::new();
    cluster.deploy("a");
    let kept = cluster.harness.state.ruleset.pipeline_history as usize;
    for _ in 0..kept + 2 {
        cluster.deploy("a");
        assert_eq!(cluster.roll_back("a"), Reply::Created(1));
    }
    assert_eq!(cluster.pipeline("a").versions.len(), kept);
    assert_eq!(cluster.pipeline("a").rollout.previous(), None);
}

#[test]
fn a_release_is_checked_as_a_whole_and_a_refused_one_changes_nothing() {
    let mut cluster = Cluster::new();
    assert_eq!(cluster.release("a b<a c<a<b"), Reply::Created(1));
    assert_eq!(cluster.release("a<b b"), Reply::Created(2));

    let before = cluster.deployments().clone();
    let cycle = ["b", "c", "d", "b"].map(str::to_owned).to_vec();
    assert_eq!(
        cluster.release("b<d d<c"),
        refused(PipelineRefusal::Cycle(cycle))
    );
    let missing = PipelineRefusal::MissingDependency {
        pipeline: "a".into(),
        dependency: "b".into(),
    };
    assert_eq!(cluster.release("a<b -b"), refused(missing));
    assert_eq!(*cluster.deployments(), before);
}

#[test]
fn a_release_applies_once_and_not_after_a_concurrent_change() {
    let mut cluster = Cluster::new();
    let first = cluster.plan("a b");
    let rival = cluster.plan("c");
    assert_eq!(cluster.apply(first.clone()), Reply::Created(1));
    assert_eq!(cluster.apply(first), Reply::Created(1));
    assert_eq!(
        cluster.apply(rival),
        refused(PipelineRefusal::ConcurrentChange)
    );

    let outdated = cluster.plan("a -b");
    cluster.deploy("b");
    assert_eq!(
        cluster.apply(outdated),
        refused(PipelineRefusal::ConcurrentChange)
    );
    assert_eq!(cluster.pipeline("a").current, 1);
}

#[test]
fn a_release_ends_the_pause_of_a_withdrawal_but_not_that_of_a_user() {
    let mut cluster = Cluster::new();
    cluster.release("a b<a c");
    let by = Some("anna".to_owned());
    cluster.change("c", PipelineChange::Pause { by: by.clone() });
    cluster.release("a -b -c");
    assert_eq!(
        cluster.pipeline("b").paused_by.as_deref(),
        Some("release 2")
    );
    assert_eq!(cluster.deployments().triggered_by("a").count(), 0);

    cluster.release("a b<a c");
    assert_eq!(cluster.pipeline("b").paused_by, None);
    assert_eq!(cluster.pipeline("c").paused_by, by);
}

#[test]
fn releases_forget_a_removed_pipeline() {
    let mut cluster = Cluster::new();
    cluster.release("a b");
    cluster.change("a", PipelineChange::Remove);
    let release = cluster.deployments().releases().get(1).unwrap();
    assert!(!release.transitions.contains_key("a"));
}
