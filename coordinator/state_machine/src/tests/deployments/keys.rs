//! Keys that deploys add and remove, and what their dependants need.

use dagmar_automation::deployment::{BackfillFilter, BackfillRequest, BackfillScope};
use dagmar_automation::reconciler::partitions_in;
use dagmar_types::lease::{ExitReason, TrialStatus};
use dagmar_types::partition::{KeyDimension, PartitionId, PartitionKey, Period};

use super::{Cluster, NOTHING, Settings, daily, day, utc};

const FAILURE: TrialStatus = TrialStatus::Failed(ExitReason::Code(1));

fn key(text: &str) -> PartitionKey {
    PartitionKey::new(text).expect("it is valid")
}

impl Settings {
    fn keys(mut self, keys: &[&str]) -> Self {
        self.0.partition.as_mut().unwrap().dimension = Some(KeyDimension {
            name: "customer".into(),
            keys: keys.iter().copied().map(key).collect(),
            starts: Default::default(),
        });
        self
    }

    fn key_from(mut self, name: &str, first: i32) -> Self {
        let partitioning = self.0.partition.as_mut().unwrap();
        let dimension = partitioning.dimension.as_mut().unwrap();
        dimension.starts.insert(key(name), day(first));
        self
    }
}

fn usage(keys: &[&str]) -> Settings {
    daily().schedule("0 0 * * *", None).keys(keys)
}

/// `usage` and its `total` have built January 10, and it is January 11.
fn cluster_with(keys: &[&str]) -> Cluster {
    let total = daily().after(&["usage"]);
    let mut cluster = Cluster::with(&[("usage", usage(keys)), ("total", total)]);
    cluster.set_time(utc(11, 0, 0));
    assert_eq!(cluster.drain().len(), keys.len() + 1);
    cluster
}

/// A backfill of one day of January.
fn request(name: &str, day: u32, keys: &[&str]) -> BackfillRequest {
    BackfillRequest {
        pipeline: Some(name.to_owned()),
        periods: Some(format!("2024-01-{day:02}")),
        keys: keys.iter().map(ToString::to_string).collect(),
        max_runs: 1,
        ..BackfillRequest::default()
    }
}

fn with_downstream(request: BackfillRequest) -> BackfillRequest {
    BackfillRequest {
        scope: BackfillScope::WithDownstream,
        ..request
    }
}

impl Cluster {
    /// Runs a backfill to its end, and returns the partitions that were built, as `NAME DAY/KEY`.
    fn repair(&mut self, request: BackfillRequest) -> Vec<String> {
        self.create_backfill(request);
        self.build_all()
    }

    fn build_all(&mut self) -> Vec<String> {
        let mut built = Vec::new();
        for run in self.drain() {
            let context = self.context_of(&run);
            let partition = context.partition.as_ref().unwrap().name();
            let partition = partition.replace("2024-01-", "");
            built.push(format!("{} {partition}", context.pipeline()));
        }
        built
    }

    fn reason(&self, name: &str, number: i32) -> String {
        let reconciler = self.reconciler();
        let rules = reconciler.require_rules(name).unwrap();
        let id = day(number).into();
        rules.reason(&id, &rules.status(&id))
    }

    fn shown_keys(&self, number: i32) -> Vec<String> {
        let reconciler = self.reconciler();
        let keys = reconciler.require_rules("usage").unwrap().select_keys(&[]);
        let shown = partitions_in(day(number)..=day(number), &keys.unwrap()).unwrap();
        let name = |id: PartitionId| id.key.unwrap().to_string();
        shown.into_iter().map(name).collect()
    }
}

#[test]
fn adopting_the_history_of_a_new_key_outdates_built_totals_and_starts_none() {
    let mut cluster = cluster_with(&["a"]);
    let mut total = daily().after(&["usage"]);
    total.0.refresh = dagmar_types::time::Span::parse("30d");
    cluster.deploy("total", total);
    cluster.adopt("total", "2024-01-09");

    cluster.deploy("usage", usage(&["a", "b"]).key_from("b", 9));
    cluster.adopt("usage", "2024-01-09..2024-01-10");
    assert_eq!(
        cluster.reason("total", 10),
        "built before usage 2024-01-10/b was adopted"
    );
    assert!(!cluster.is_stale("total", 9));
    assert_eq!(cluster.launch(), NOTHING);
}

#[test]
fn an_added_key_is_needed_from_its_deploy_and_the_first_keys_from_the_start() {
    let mut cluster = cluster_with(&["a"]);
    cluster.deploy("usage", usage(&["a", "b"]));
    let repair = with_downstream(request("usage", 10, &[]));
    assert_eq!(cluster.repair(repair), ["usage 10/a", "total 10"]);
    assert_eq!(cluster.shown_keys(10), ["a"]);
    assert_eq!(cluster.reconciler().counts("usage").history, 9);
    assert_eq!(cluster.repair(request("total", 5, &[])), NOTHING);

    cluster.set_time(utc(12, 0, 0));
    assert_eq!(
        cluster.build_all(),
        ["usage 11/a", "usage 11/b", "total 11"]
    );
}

#[test]
fn a_total_needs_an_earlier_partition_once_it_has_a_build() {
    let mut cluster = cluster_with(&["a"]);
    cluster.deploy("usage", usage(&["a", "b"]));
    cluster.create_backfill(request("usage", 10, &["b"]));
    let run = cluster.launch().remove(0);
    assert!(cluster.reconciler().is_stale("total", &day(10).into()));

    cluster.end(&run, FAILURE);
    assert_eq!(cluster.repair(request("total", 10, &[])), NOTHING);
    let repair = with_downstream(request("usage", 10, &["b"]));
    assert_eq!(cluster.repair(repair), ["usage 10/b", "total 10"]);
    assert_eq!(cluster.reason("total", 10), "");
    let counts = cluster.reconciler().counts("usage");
    assert_eq!((counts.done, counts.history), (2, 9));
}

#[test]
fn a_given_start_replaces_that_of_the_deploy() {
    let mut cluster = cluster_with(&["a"]);
    let settings = usage(&["a", "b", "c"]);
    cluster.deploy("usage", settings.key_from("b", 10).key_from("c", 12));
    assert_eq!(cluster.shown_keys(9), ["a"]);
    assert_eq!(cluster.repair(request("total", 10, &[])), NOTHING);

    cluster.set_time(utc(12, 0, 0));
    assert_eq!(
        cluster.build_all(),
        ["usage 11/a", "usage 11/b", "total 11"]
    );
    assert_eq!(cluster.shown_keys(12), ["a", "b", "c"]);
}

#[test]
fn a_removed_key_keeps_its_history_and_can_be_repaired() {
    let mut cluster = cluster_with(&["a", "b"]);
    cluster.deploy("usage", usage(&["a"]));
    cluster.set_time(utc(12, 0, 0));
    assert_eq!(cluster.build_all(), ["usage 11/a", "total 11"]);
    assert_eq!(cluster.shown_keys(10), ["a", "b"]);
    assert_eq!(cluster.shown_keys(11), ["a"]);

    cluster.create_backfill(request("usage", 10, &["b"]));
    let run = cluster.launch().remove(0);
    cluster.end(&run, FAILURE);
    assert_eq!(cluster.repair(request("total", 10, &[])), NOTHING);
    let failed = BackfillRequest {
        filter: BackfillFilter::Failed,
        ..with_downstream(request("usage", 10, &[]))
    };
    assert_eq!(cluster.repair(failed), ["usage 10/b", "total 10"]);

    // It is not new when it returns.
    cluster.deploy("usage", usage(&["a", "b"]));
    assert_eq!(cluster.build_all(), ["usage 11/b"]);
    assert!(cluster.reconciler().is_stale("total", &day(11).into()));
}

#[test]
fn removing_a_key_that_never_succeeded_frees_the_total() {
    let mut cluster = cluster_with(&["a"]);
    cluster.deploy("usage", usage(&["a", "typo"]));
    cluster.launch_at(utc(12, 0, 0));
    cluster.end("usage-2024-01-11-typo", FAILURE);
    assert_eq!(cluster.build_all(), ["usage 11/a"]);
    assert_eq!(
        cluster.reason("total", 11),
        "waits for usage 2024-01-11/typo (failed)"
    );

    cluster.deploy("usage", usage(&["a"]));
    assert_eq!(cluster.build_all(), ["total 11"]);
    assert_eq!(cluster.reason("total", 11), "");
}

#[test]
fn a_window_of_a_new_key_begins_with_that_key() {
    let invoice = |keys: &[&str]| {
        let mut settings = daily().keys(keys).after(&["usage"]);
        settings.0.triggers.success[0].mapping.window = 2;
        settings
    };
    let mut cluster = Cluster::with(&[("usage", usage(&["a"])), ("invoice", invoice(&["a"]))]);
    cluster.deploy("usage", usage(&["a", "b"]));
    cluster.deploy("invoice", invoice(&["a", "b"]));
    cluster.set_time(utc(11, 0, 0));
    // The window of `a` reaches into its history, which needs a backfill.
    assert_eq!(
        cluster.build_all(),
        ["usage 10/a", "usage 10/b", "invoice 10/b"]
    );
}

#[test]
fn only_complete_data_of_its_own_extends_a_key_into_the_past() {
    let halves = |keys: &[&str]| {
        let mut settings = daily().partition(Period::Hours(12), "UTC").keys(keys);
        settings.0.partition.as_mut().unwrap().first.0 = 2 * day(1).0;
        settings
    };
    let invoice = |keys: &[&str]| daily().keys(keys).after(&["usage"]);
    let offer = |keys: &[&str]| daily().keys(keys).after(&["prices"]);
    let mut cluster = Cluster::with(&[("prices", daily())]);
    for keys in [&["a"][..], &["a", "b"]] {
        cluster.deploy("usage", halves(keys));
        cluster.deploy("invoice", invoice(keys));
        cluster.deploy("offer", offer(keys));
    }

    let prices = with_downstream(request("prices", 5, &[]));
    assert_eq!(cluster.repair(prices), ["prices 05", "offer 05/a"]);
    assert_eq!(cluster.repair(request("invoice", 5, &["b"])), NOTHING);
    let built = cluster.repair(request("usage", 5, &["b"]));
    assert_eq!(built[2..], ["invoice 05/b"]);
}
