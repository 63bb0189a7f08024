//! Tests of the keys about a whole pipeline, and of the parameters that they declare.

use dagmar_types::graph::{self, AlertEvent};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::partition::Dependency;
use dagmar_types::time::Span;

use super::{graph, messages};
use crate::{CompiledPipeline, PipelineSource};

const DAILY: &str = "partition: {day: {every: day, from: 2020-10-01, time_zone: europe/oslo}}";

fn with_steps(keys: &str) -> String {
    format!("{keys}\nsteps: {{a: {{type: stub}}}}")
}

#[track_caller]
fn assert_rejected(keys: &str, expected: &str) {
    let found = messages(&with_steps(keys));
    assert!(
        matches!(&*found, [only] if only.contains(expected)),
        "{keys}: {found:#?}"
    );
}

fn source(keys: &str, arguments: &[&str]) -> PipelineSource {
    let arguments = arguments
        .iter()
        .map(|argument| (*argument).to_owned())
        .collect();
    PipelineSource {
        text: Some(with_steps(keys)),
        arguments,
        ..PipelineSource::default()
    }
}

fn value(pipeline: &CompiledPipeline, name: &str) -> Option<String> {
    pipeline
        .parameters
        .iter()
        .find(|(parameter, _)| **parameter == *name)
        .map(|(_, value)| value.unquoted())
}

#[track_caller]
fn assert_not_run(source: PipelineSource, expected: &str) {
    let found = source.compile().expect_err(expected);
    assert!(
        found
            .iter()
            .any(|diagnostic| diagnostic.message.contains(expected)),
        "{}",
        found.render(false)
    );
}

#[test]
fn an_invalid_schedule_is_rejected() {
    assert_rejected("on: {schedule: 0 6 * * MO}", "invalid weekday `MO`");
}

#[test]
fn all_settings_reach_the_graph_and_survive_encoding() {
    let graph = graph(&format!(
        "{DAILY}
on:
  schedule: {{cron: 0 2 * * *, catch_up: 7d}}
  success: [b, a, b]
  objects: 's3://bucket/in/${{day}}/'
max_runs: 3
deadline: 4h
notify: [{{on: [late, failure], to: team}}, {{on: success, to: log}}]
parameters: {{target: {{default: dev, choices: [dev, prod]}}}}
steps: {{a: {{command: x, with: {{to: $day_end}}, env: {{DAY: '${{day}}'}}}}}}"
    ));
    let settings = &graph.settings;
    assert_eq!(
        graph::decode_settings(&graph::encode(&graph)).as_ref(),
        Ok(settings)
    );
    assert_eq!(
        settings.schedule().unwrap().unwrap().time_zone.as_deref(),
        Some("Europe/Oslo")
    );
    assert_eq!(settings.triggers.success, ["a", "b"].map(Dependency::on));
    assert_eq!(
        settings.triggers.objects.as_ref().unwrap().poll_interval,
        Span::from_secs(60)
    );
    assert_eq!(
        (settings.max_runs, settings.deadline),
        (Some(3), Span::parse("4h"))
    );
    assert_eq!(
        settings.notify[0].events,
        [AlertEvent::Failure, AlertEvent::Late]
    );

    let bound = graph
        .parameters
        .iter()
        .filter(|parameter| parameter.is_bound)
        .map(|parameter| (&*parameter.name, parameter.kind));
    let date = ParameterKind::Date;
    let time = ParameterKind::DateTime;
    assert_eq!(
        Vec::from_iter(bound),
        [("day", date), ("day_start", time), ("day_end", time)]
    );
}

#[test]
fn invalid_settings_cause_one_error_each() {
    for (keys, expected) in [
        ("on: 0 6 * * *", "a mapping with `schedule`"),
        (
            "on: {schedule: {time_zone: UTC}}",
            "`schedule` is missing `cron`",
        ),
        ("name: a\non: {success: a}", "its own success"),
        ("on: {success: []}", "`success` is empty"),
        ("on: {success: 'a b'}", "invalid pipeline name"),
        ("on: {objects: 'http://a/b'}", "is not an `s3://`"),
        (
            "on: {objects: {prefix: 's3://a/', every: 10ms}}",
            "at least 1s",
        ),
        (
            "on: {objects: 's3://a/${day}'}",
            "if the pipeline has a `partition`",
        ),
        (
            "partition: {every: day, from: 2026-10-01}",
            "must map one parameter name",
        ),
        (
            "partition: {week: {every: week, from: 2026-10-01}}",
            "write `from: 2026-09-28`",
        ),
        (
            "partition: {day: {every: day, from: soon}}",
            "must be a date or a time",
        ),
        (
            "partition: {day: {every: daily, from: 2026-10-01}}",
            "one of hour, day, week, month",
        ),
        (
            "partition: {PATH: {every: day, from: 2026-10-01}}",
            "cannot be the name",
        ),
        (
            "partition: {p: {every: 5h, from: 2026-10-01}}",
            "hours must divide a day",
        ),
        (
            "partition: {p: {every: 0m, from: 2026-10-01}}",
            "hours must divide a day",
        ),
        ("partition: {customer: [a]}", "must map one parameter name"),
        ("refresh: 7d", "needs a pipeline with a `partition`"),
        (
            "on: {success: {pipeline: a, window: 7d}}",
            "needs a pipeline with a `partition`",
        ),
        ("on: {success: a, catch_up: 1d}", "has no effect"),
        (
            "on: {schedule: {cron: '@daily', catch_up: 1d}, catch_up: 2d}",
            "also set",
        ),
        ("max_runs: 0", "must be an integer from 1"),
        ("notify: [{on: failed, to: a}]", "must be one of failure"),
        ("notify: [{on: failure}]", "is missing `to`"),
        (
            "parameters: {a: {default: x, choices: [y]}}",
            "must be one of y, found \"x\"",
        ),
        (
            "parameters: {a: {type: integer, choices: [1, y]}}",
            "must be an integer, found `y`",
        ),
        (
            "parameters: {a: {type: date, default: 2026-13-01}}",
            "must be a date",
        ),
    ] {
        assert_rejected(keys, expected);
    }
    for (keys, expected) in [
        ("on: {objects: 's3://a/${day}/${day}'}", "only once"),
        ("on: {objects: 's3://a/${year}/${day}'}", "needs `${month}`"),
        (
            "on: {objects: 's3://a/${year}/${month}/${day}/${hour}'}",
            "can only contain",
        ),
        (
            "on: {objects: 's3://a/${day_end}'}",
            "only contain `${day}`",
        ),
        ("refresh: 7", "with a unit"),
        (
            "on: {success: {pipeline: a, window: 36h}}",
            "whole number of days",
        ),
        ("on: {success: {pipeline: a, window: 0}}", "from 1 to 10000"),
        (
            "name: a\non: {success: {pipeline: a, window: 2}}",
            "offset: -1",
        ),
        ("parameters: {day: 2026-12-01}", "cannot have a default"),
        (
            "parameters: {day_end: {type: integer}}",
            "cannot be an integer",
        ),
    ] {
        assert_rejected(&format!("{DAILY}\n{keys}"), expected);
    }
}

#[test]
fn a_run_is_for_the_given_partition_or_the_last_complete_one() {
    let given = source(DAILY, &["day=2026-03-29", "other=1"])
        .compile()
        .unwrap();
    assert_eq!(
        value(&given, "day_start").unwrap(),
        "2026-03-29T00:00:00+01:00"
    );
    assert_eq!(
        value(&given, "day_end").unwrap(),
        "2026-03-30T00:00:00+02:00"
    );
    assert!(given.warnings.is_empty() && given.partition_notice.is_none());

    let keys = format!(
        "{DAILY}\non: {{schedule: 0 0 * * *}}\n\
         parameters: {{day: {{type: text}}, scheduled_time: {{type: datetime}}}}"
    );
    let time = "2026-12-01T23:00:00Z";
    let scheduled_time = Some(time.parse::<jiff::Timestamp>().unwrap().into());
    let scheduled = PipelineSource {
        scheduled_time,
        ..source(&keys, &[])
    }
    .compile()
    .unwrap();
    assert_eq!(value(&scheduled, "scheduled_time").unwrap(), time);

    let notice = "running for day=2026-12-01, the last complete day";
    assert_eq!(scheduled.partition_notice.unwrap(), notice);

    let monthly = "partition: {month: {every: month, from: 2020-01}}";
    let month = source(monthly, &["month=2026-02"]).compile().unwrap();
    assert_eq!(value(&month, "month").unwrap(), "2026-02-01");
    assert_not_run(
        source(DAILY, &["day=2020-09-30"]),
        "before the first partition",
    );
    assert_not_run(source(DAILY, &["day_end=2026-12-01"]), "follows from day");
}

#[test]
fn the_bounds_of_a_partition_are_refused_from_every_source_but_an_earlier_run() {
    let end = "2026-12-05T00:00:00Z";
    let mut from_environment = source(DAILY, &[]);
    from_environment.environment = vec![("DAGMAR_PRM_day_start".into(), end.into())];
    assert_not_run(from_environment, "day_start cannot be set");
    let mut from_program = source(DAILY, &[]);
    from_program.values.insert("day_end".into(), end.into());
    assert_not_run(from_program, "day_end cannot be set");

    let mut repeated = source(DAILY, &["day=2026-12-01"]);
    repeated.inherited = vec![("day_end".into(), dagmar_types::value::Value::text(end))];
    let day_end = value(&repeated.compile().unwrap(), "day_end").unwrap();
    assert!(day_end.starts_with("2026-12-02"), "{day_end}");
}

#[test]
fn a_template_has_no_partition() {
    let template = |arguments| PipelineSource {
        is_template: true,
        ..source(DAILY, arguments)
    };
    let compiled = template(&[]).compile().unwrap();
    assert!(compiled.parameters.is_empty() && compiled.context.partition.is_none());
    assert_not_run(
        template(&["day=2026-12-01"]),
        "each run has its own partition",
    );
}

#[test]
fn the_object_is_required_unless_another_trigger_starts_runs() {
    assert_not_run(
        source("on: {objects: 'gs://a'}", &[]),
        "missing value for parameter object",
    );
    let both = source("on: {objects: 'gs://a', success: b}", &[])
        .compile()
        .unwrap();
    assert_eq!(value(&both, "object").unwrap(), "");
}

#[test]
fn choices_apply_to_every_source() {
    let keys = "parameters: {to: {default: dev, choices: [dev, prod]}, rate: {choices: [0.5, 1]}}";
    assert!(source(keys, &["to=prod", "rate=1.0"]).compile().is_ok());
    let expected = "parameter to must be one of dev, prod, found \"qa\"";
    assert_not_run(source(keys, &["to=qa", "rate=1"]), expected);
    let environment = vec![("DAGMAR_PRM_to".to_owned(), "qa".to_owned())];
    assert_not_run(
        PipelineSource {
            environment,
            ..source(keys, &["rate=1"])
        },
        expected,
    );
}

#[test]
fn invalid_keys_cause_one_error_each() {
    for (keys, expected) in [
        ("customer: []", "from 1 to 1000 keys"),
        ("customer: [../a]", "invalid key"),
        ("customer: a", "must be a list"),
        ("customer: [{key: a, from: soon}]", "must be a date"),
        ("customer: [a, {key: a, from: 2021-01-01}]", "listed twice"),
        ("day_end: [a]", "cannot be the name"),
        ("a: [x], b: [y]", "only one list"),
    ] {
        let partition = format!("partition: {{day: {{every: day, from: 2020-01-01}}, {keys}}}");
        assert_rejected(&partition, expected);
    }
}

#[test]
fn windows_count_the_periods_of_the_dependant_and_survive_encoding() {
    let graph = graph(&with_steps(
        "name: own
partition: {customer: [b, {key: a, from: 2021-01-01}], slot: {every: 4h, from: 2020-01-01}}
refresh: 7d
on:
  catch_up: 2d
  objects: 's3://in/${customer}/${slot}/'
  success: [plain, {pipeline: own, offset: -1}, {pipeline: events, window: 1d, offset: -8h}]",
    ));
    let settings = graph::decode_settings(&graph::encode(&graph)).unwrap();
    assert_eq!(settings, graph.settings);
    assert_eq!(
        Vec::from_iter(settings.dependencies().map(ToString::to_string)),
        ["events (offset -2, window 6)", "own (offset -1)", "plain"]
    );
}

#[test]
fn equal_settings_in_other_words_have_the_same_encoding() {
    let encoded = |keys| graph::encode(&graph(&with_steps(keys)));
    let old = "partition: {day: {every: day, from: 2020-01-01}}
on: {schedule: {cron: '@daily', catch_up: 2d}, success: a}";
    let new = "partition: {day: {every: 24h, from: 2020-01-01}}
on: {schedule: '@daily', catch_up: 2d, success: {pipeline: a, window: 1d}}";
    assert_eq!(encoded(old), encoded(new));
}

#[test]
fn a_schedule_that_alone_would_skip_periods_is_found() {
    let warning = |schedule| {
        let graph = graph(&with_steps(&format!(
            "{DAILY}\non: {{schedule: {schedule}}}"
        )));
        let now: jiff::Timestamp = "2026-01-01T00:00:00Z".parse().unwrap();
        dagmar_types::logical_time::skipped_period_warning(&graph.settings, now.into())
    };
    assert_eq!(warning("0 2 * * *"), None);
    assert!(warning("0 2 * * MON-FRI").unwrap().contains("2026-01-02"));
    assert!(warning("{cron: 30 22 * * *, time_zone: UTC}").is_some());
}
