//! Definitions in which periods, keys and windows multiply beyond what a leader can follow.

use dagmar_common::partition::{KeyDimension, PartitionKey, Period};

use super::{Cluster, Settings, plain, refused, utc};
use crate::deployment::{ExcessiveSize, PipelineRefusal, check_initial_size};
use crate::effect::Reply;

fn every(period: Period) -> Settings {
    plain().partition(period, "UTC")
}

fn with_1000_keys(period: Period) -> Settings {
    let keys = (1_000..2_000).filter_map(|number| PartitionKey::new(&format!("k{number}")));
    let mut settings = every(period);
    settings.0.partition.as_mut().unwrap().dimension = Some(KeyDimension {
        name: "customer".into(),
        keys: keys.collect(),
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
