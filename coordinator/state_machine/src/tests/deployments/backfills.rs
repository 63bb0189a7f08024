//! Backfills: their plans, the order of their builds, and how they end. Every round here is the
//! first one of a new leader.

use dagmar_automation::deployment::{
    Backfill, BackfillChange, BackfillFilter, BackfillPlan, BackfillRequest, BackfillScope,
    BackfillState, PipelineChange,
};
use dagmar_run_log::RunStatus;
use dagmar_scheduler::namespaces::NamespaceSetting;
use dagmar_state_types::reply::{PipelineRefusal, Reply};
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::namespace::Namespace;
use dagmar_types::partition::{Mapping, Period};
use dagmar_types::time::Span;

use super::{Cluster, NOT_DUE, NOTHING, Settings, daily, day, plain, refused, utc};

const FIRST_DAY: &str = "2024-01-01";
const THREE_DAYS: &str = "2024-01-01..2024-01-03";

pub(super) fn request(name: &str, periods: &str) -> BackfillRequest {
    BackfillRequest {
        pipeline: Some(name.to_owned()),
        periods: Some(periods.to_owned()),
        max_runs: 2,
        ..BackfillRequest::default()
    }
}

pub(super) fn with_downstream(name: &str, periods: &str) -> BackfillRequest {
    BackfillRequest {
        scope: BackfillScope::WithDownstream,
        ..request(name, periods)
    }
}

pub(super) fn daily_from(upstream: &str, mapping: Mapping) -> Settings {
    let mut settings = daily().after(&[upstream]);
    settings.0.triggers.success[0].mapping = mapping;
    settings
}

impl Cluster {
    pub(super) fn plan_backfill(&self, request: BackfillRequest) -> BackfillPlan {
        self.reconciler()
            .plan_backfill(request)
            .expect("it is valid")
            .plan
    }

    fn propose_backfill(&mut self, plan: BackfillPlan) -> Reply {
        let change = BackfillChange::Create {
            request: self.request(),
            plan: Box::new(plan),
        };
        self.apply(change.into_command(Namespace::DEFAULT).into())
    }

    pub(super) fn create_backfill(&mut self, request: BackfillRequest) -> u64 {
        match self.propose_backfill(self.plan_backfill(request)) {
            Reply::Created(id) => id,
            other => panic!("unexpected reply: {other:?}"),
        }
    }

    fn set_backfill_state(&mut self, id: u64, state: BackfillState) -> Reply {
        self.apply(
            BackfillChange::SetState { id, state }
                .into_command(Namespace::DEFAULT)
                .into(),
        )
    }

    pub(super) fn backfill(&self, id: u64) -> Backfill {
        self.reconciler()
            .backfills()
            .get(id)
            .expect("it exists")
            .clone()
    }

    /// Lets all runs succeed until the leader has nothing left to do. Returns them in order.
    pub(super) fn drain(&mut self) -> Vec<String> {
        let mut ended = Vec::new();
        loop {
            let commands = self.reconciler().commands(&Namespace::DEFAULT);
            let is_settled = commands.is_empty();
            for command in commands {
                assert_eq!(self.apply(command.clone().into()), Reply::Done);
                // A proposal can arrive twice.
                self.apply(command.into());
            }
            self.launch();
            if let Some(run) = self.running().into_iter().next() {
                self.succeed(&run);
                ended.push(run);
            } else if is_settled {
                return ended;
            }
        }
    }
}

#[test]
fn apply_refuses_starts_beyond_the_limit_and_after_a_pause() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    let id = cluster.create_backfill(request("a", THREE_DAYS));
    let early = cluster.launches();
    cluster.set_backfill_state(id, BackfillState::Paused);
    assert_eq!(cluster.submit(&early[0]), NOT_DUE);
    assert_eq!(cluster.launch(), NOTHING);

    // A run that does not count keeps the first day busy, and leaves its record unchanged.
    cluster.arguments = vec![("target".into(), dagmar_types::value::Value::text("dev"))];
    let other = cluster.start("a", Some(day(1)));
    cluster.set_backfill_state(id, BackfillState::Running);
    assert_eq!(cluster.launch(), ["a-2024-01-02", "a-2024-01-03"]);
    cluster.succeed(&other);
    assert_eq!(cluster.submit(&early[0]), NOT_DUE);

    assert_eq!(cluster.drain().len(), 3);
    assert_eq!(cluster.backfill(id).counts.succeeded, 3);
    assert_eq!(
        cluster.set_backfill_state(id, BackfillState::Running),
        refused(PipelineRefusal::BackfillEnded(id))
    );
}

#[test]
fn a_backfill_pauses_after_five_failures_in_a_row_and_counts_anew_when_resumed() {
    let mut cluster = Cluster::starting_at(utc(20, 0, 0), &[("a", daily())]);
    let id = cluster.create_backfill(BackfillRequest {
        max_runs: 1,
        ..request("a", "2024-01-01..2024-01-15")
    });
    let fail = |cluster: &mut Cluster, count| {
        for _ in 0..count {
            let run = cluster.launch().remove(0);
            cluster.end(&run, TrialStatus::Failed(ExitReason::Code(1)));
        }
    };
    fail(&mut cluster, 4);
    let run = cluster.launch().remove(0);
    cluster.succeed(&run);
    fail(&mut cluster, 5);
    assert_eq!(cluster.launch(), NOTHING);
    assert_eq!(
        cluster.backfill(id).pause_reason.as_deref(),
        Some("5 runs in a row have failed, most recently a-2024-01-10 with: exit 1")
    );

    // The last five failures leave nothing to hold back.
    cluster.set_backfill_state(id, BackfillState::Running);
    fail(&mut cluster, 5);
    let ended = cluster.backfill(id);
    assert_eq!(
        (ended.state, ended.pause_reason),
        (BackfillState::Finished, None)
    );
}

#[test]
fn a_window_with_refresh_is_rebuilt_once_after_all_its_inputs() {
    let mut sum = daily_from(
        "a",
        Mapping {
            offset: 0,
            window: 3,
        },
    );
    sum.0.refresh = Some(Span::from_secs(30 * 24 * 3_600));
    let mut cluster = Cluster::with(&[("a", daily()), ("sum", sum)]);
    for _ in 0..2 {
        let id = cluster.create_backfill(BackfillRequest {
            max_runs: 1,
            ..with_downstream("a", THREE_DAYS)
        });
        assert_eq!(cluster.drain().len(), 6);
        assert_eq!(cluster.backfill(id).counts.succeeded, 6);
        assert_eq!(cluster.reconciler().counts("sum").done, 3);
    }
}

#[test]
fn the_repair_of_an_hour_rebuilds_the_day_that_contains_it() {
    let hourly = plain().partition(Period::Hour, "UTC");
    let oslo = plain().partition(Period::Day, "Europe/Oslo").after(&["a"]);
    let mut cluster = Cluster::with(&[("a", hourly), ("oslo", oslo)]);
    cluster.create_backfill(with_downstream("a", "2024-01-01..2024-01-02"));
    assert_eq!(
        cluster.drain().len(),
        49,
        "only January 2 has all its hours"
    );

    cluster.create_backfill(with_downstream("a", "2024-01-01T23:00:00Z"));
    let runs = cluster.drain();
    assert_eq!(runs.len(), 2);
    assert!(runs[1].starts_with("oslo-2024-01-02"), "{runs:?}");
}

#[test]
fn a_failure_blocks_the_rest_of_a_chain_whether_it_was_built_or_not() {
    let chain = daily_from("a", Mapping::PREVIOUS);
    let mut cluster = Cluster::starting_at(utc(400, 0, 0), &[("a", chain)]);
    cluster.create_backfill(request("a", THREE_DAYS));
    cluster.drain();

    let id = cluster.create_backfill(request("a", "2024-01-01..2024-12-31"));
    let run = cluster.launch().remove(0);
    cluster.end(&run, TrialStatus::Failed(ExitReason::Code(1)));
    assert_eq!(cluster.drain(), NOTHING);
    let backfill = cluster.backfill(id);
    assert_eq!(backfill.state, BackfillState::Finished);
    assert_eq!(backfill.counts.blocked, 365);
    assert_eq!(
        backfill.blocked_reason.as_deref(),
        Some(
            "a 2024-01-02 needs a 2024-01-01, which has failed; rebuild it, or accept its data with \
             `dagmar pipeline adopt --replace`"
        )
    );
}

#[test]
fn a_backfill_waits_for_the_inputs_that_a_later_one_will_build() {
    let mut cluster = Cluster::with(&[("a", daily()), ("b", daily().after(&["a"]))]);
    let id = cluster.create_backfill(request("b", THREE_DAYS));
    cluster.create_backfill(request("a", THREE_DAYS));
    assert_eq!(cluster.drain().len(), 6);
    assert_eq!(cluster.backfill(id).counts.succeeded, 3);
}

#[test]
fn only_a_build_that_starts_after_the_request_fulfils_it() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    let before = cluster.start("a", Some(day(1)));
    cluster.create_backfill(request("a", "2024-01-01..2024-01-02"));
    cluster.succeed(&before);
    cluster.run("a", Some(day(2)));
    let runs = cluster.drain();
    assert_eq!(runs.len(), 1);
    assert!(runs[0].starts_with("a-2024-01-01"), "{runs:?}");
}

#[test]
fn stale_takes_the_stale_inputs_but_nothing_downstream() {
    let mut cluster = Cluster::with(&[("a", daily_from("a", Mapping::PREVIOUS))]);
    cluster.create_backfill(request("a", "2024-01-01..2024-01-05"));
    cluster.drain();
    cluster.run("a", Some(day(1)));

    cluster.create_backfill(BackfillRequest {
        filter: BackfillFilter::Stale,
        ..request("a", "2024-01-04")
    });
    assert_eq!(cluster.drain().len(), 3);
    assert_eq!(cluster.reconciler().counts("a").stale, 1);
}

#[test]
fn a_run_that_a_deploy_supersedes_in_the_queue_is_started_again() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(Some(0))]);
    let id = cluster.create_backfill(request("a", FIRST_DAY));
    let run = cluster.launch().remove(0);
    cluster.deploy("a", daily().max_runs(5));
    cluster
        .harness
        .configure("default", &[NamespaceSetting::LiveRuns(None)]);

    assert_eq!(cluster.drain().len(), 1);
    assert_eq!(cluster.status(&run), RunStatus::Cancelled);
    assert_eq!(cluster.backfill(id).counts.succeeded, 1);
}

#[test]
fn a_restored_backfill_does_not_repeat_what_was_built_after_the_backup() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    let id = cluster.create_backfill(request("a", THREE_DAYS));
    let backup = cluster.backup();
    for run in cluster.launch() {
        cluster.succeed(&run);
    }
    cluster.restore(backup);

    for command in cluster.reconciler().commands(&Namespace::DEFAULT) {
        cluster.apply(command.into());
    }
    assert_eq!(cluster.backfill(id).counts.succeeded, 2);
    assert_eq!(cluster.launch(), ["a-2024-01-03"]);
}

#[test]
fn a_reset_or_a_removal_ends_backfills_and_outdates_plans() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    let id = cluster.create_backfill(request("a", THREE_DAYS));
    let plan = cluster.plan_backfill(request("a", THREE_DAYS));
    cluster.deploy("a", plain().partition(Period::Day, "Europe/Oslo"));
    assert_eq!(cluster.backfill(id).counts.blocked, 3);
    assert_eq!(
        cluster.propose_backfill(plan),
        refused(PipelineRefusal::ConcurrentChange)
    );

    let id = cluster.create_backfill(request("a", THREE_DAYS));
    cluster.change("a", PipelineChange::Remove);
    assert_eq!(cluster.backfill(id).state, BackfillState::Finished);
}

#[test]
fn a_plan_has_only_periods_that_have_ended() {
    let cluster = Cluster::with(&[("a", daily())]);
    assert_eq!(
        cluster
            .plan_backfill(request("a", "2024-01"))
            .target_count(),
        9
    );
    assert!(
        cluster
            .reconciler()
            .plan_backfill(request("a", "2024-01-10"))
            .is_err()
    );
}

#[test]
fn a_namespace_has_a_budget_for_backfills() {
    let mut cluster = Cluster::with(&[("a", daily())]);
    for state in [&mut cluster.harness.state, &mut cluster.harness.replica] {
        state.scheduler.ruleset.backfill_targets = 5;
    }
    let id = cluster.create_backfill(request("a", THREE_DAYS));
    let plan = cluster.plan_backfill(request("a", THREE_DAYS));
    assert_eq!(
        cluster.propose_backfill(plan.clone()),
        refused(PipelineRefusal::TooManyBackfills)
    );

    cluster.set_backfill_state(id, BackfillState::Cancelled);
    assert_eq!(cluster.propose_backfill(plan), Reply::Created(2));
}
