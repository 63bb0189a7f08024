//! Definitions in which periods, keys and windows multiply beyond what a leader can follow.

use dagmar_automation::deployment::{
    NewObject, ObjectBatch, ObjectId, PipelineChange, check_initial_size,
};
use dagmar_common::graph::ObjectTrigger;
use dagmar_common::partition::{KeyDimension, PartitionKey, Period};
use dagmar_common::time::Span;
use dagmar_core_common::exceeded::{ExcessiveSize, NamespaceLimit};
use dagmar_core_common::reply::{PipelineRefusal, Reply};

use super::{Cluster, Settings, daily, day, plain, refused, refused_limit, utc};

fn every(period: Period) -> Settings {
    plain().partition(period, "UTC")
}

fn with_1000_keys(period: Period) -> Settings {
    let keys = (1_000..2_000).filter_map(|number| PartitionKey::new(&format!("k{number}")));
    let mut settings = every(period);
    settings.0.partition.as_mut().unwrap().dimension = Some(KeyDimension {
        name: "customer".into(),
        keys: keys.collect(),
        starts: Default::default(),
    });
    settings
}

fn with_window_on_a(settings: Settings, window: u32) -> Settings {
    let mut settings = settings.after(&["a"]);
    settings.0.triggers.success[0].mapping.window = window;
    settings
}

fn too_large(pipeline: &str, size: ExcessiveSize) -> Reply {
    let pipeline = pipeline.to_owned();
    refused(PipelineRefusal::TooLarge { pipeline, size })
}

#[test]
fn a_window_is_limited_whichever_pipeline_is_deployed_last() {
    let mut cluster = Cluster::with(&[("year", with_window_on_a(every(Period::Day), 365))]);
    assert_eq!(
        cluster.deploy("a", with_1000_keys(Period::Hour)),
        too_large("year", ExcessiveSize::Inputs(365 * 24 * 1_000))
    );
    assert_eq!(
        cluster.deploy("a", with_1000_keys(Period::Day)),
        Reply::Created(1)
    );
    assert_eq!(
        cluster.deploy("b", with_window_on_a(with_1000_keys(Period::Day), 1_000)),
        too_large("b", ExcessiveSize::RecheckedInputs(1_000_000_000))
    );
}

#[test]
fn short_periods_cannot_have_many_keys_or_a_rare_schedule() {
    let minute = Period::Minutes(1);
    assert_eq!(
        Cluster::with(&[]).deploy("a", with_1000_keys(minute)),
        too_large("a", ExcessiveSize::PartitionsPerDay(1_440_000))
    );

    let check = |cron| check_initial_size(&every(minute).schedule(cron, None).0, utc(10, 0, 0));
    assert!(check("0 0 1 * *").is_ok());
    assert!(check("0 0 1 1 *").is_err());
}

#[test]
fn a_full_namespace_rebuilds_its_partitions_but_records_no_new_one() {
    let url = "s3://in/${day}.csv";
    let mut watching = daily();
    watching.0.triggers.objects = Some(ObjectTrigger {
        url: url.to_owned(),
        poll_interval: Span::from_secs(60),
    });
    let arrival = PipelineChange::Objects(ObjectBatch {
        url: url.to_owned(),
        partitioning: watching.0.partition.clone(),
        objects: vec![NewObject {
            id: ObjectId::new("2024-01-09.csv", "", utc(10, 0, 0)),
            url: "s3://in/2024-01-09.csv".to_owned(),
            partition: Some(day(9).into()),
            was_absent: true,
        }],
        since: utc(10, 0, 0),
    });
    let mut cluster = Cluster::with(&[("a", daily()), ("b", watching)]);
    cluster
        .harness
        .change_ruleset(|ruleset| ruleset.partition_rows_per_gb = 1);
    cluster.run("a", Some(day(9)));

    let full = NamespaceLimit::Partitions(1);
    assert_eq!(refused_limit(cluster.try_start("a", Some(day(8)))), full);
    assert_eq!(refused_limit(cluster.change("b", arrival.clone())), full);
    cluster.run("a", Some(day(9)));

    cluster.change("a", PipelineChange::Remove);
    assert_eq!(cluster.change("b", arrival), Reply::Done);
    assert_eq!(cluster.launch(), ["b-2024-01-09"]);
}
