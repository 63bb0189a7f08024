//! Deployed pipelines with their versions and partitions.
//!
//! Each `dagmar deploy` that changes something adds a version. A partition is the period, such as
//! one day, that a run processes. The text forms come first in this file, then the JSON forms.

use dagmar_proto::convert::{span, wall_time};
use dagmar_proto::v1;
use dagmar_run_log::RunStatus;
use dagmar_run_log::display::describe_references;
use dagmar_types::formatting::format_span_short;
use dagmar_types::value::Value;
use serde_json::{Value as Json, json};

use super::fields::{enum_word, non_empty, nonzero_counts, time_json};
use super::schedules::{LOCAL_TIME_ZONE, due_time};
use super::screen::{STALE, mark_of_run};
use super::table::{Cell, Table};
use super::text::{escaped, padded, truncate};
use super::{Screen, adoptions, backfills, partitions};

/// The most versions and backfills that `pipeline show` lists as text.
const HISTORY_MAX: usize = 10;
const VALUE_WIDTH_MAX: usize = 80;
const LABEL_WIDTH: usize = 13;

pub fn table(pipelines: &[v1::PipelineSummary], screen: &Screen) -> Vec<String> {
    let headers = [
        "PIPELINE",
        "VERSION",
        "PARTITIONS",
        "LAST",
        "RUN",
        "ACTIVE",
        "NEXT",
        "TRIGGERS",
    ];
    let mut table = Table::new(&headers).with_optional_columns(&["RUN", "ACTIVE"]);
    for pipeline in pipelines {
        let last = pipeline.last_run.as_ref();
        let next = if pipeline.paused_by.is_empty() {
            next_run(pipeline)
        } else {
            "paused".to_owned()
        };
        table.row(vec![
            plain(&pipeline.name),
            plain(&version_number(pipeline).to_string()),
            plain(&partition_health(pipeline)),
            last_run_cell(pipeline),
            plain(last.map_or("", |run| &run.run_id)),
            plain(&activity(pipeline)),
            plain(&next),
            plain(&triggers(pipeline).join("; ")),
        ]);
    }

    let errors = pipelines.iter().flat_map(|pipeline| {
        pipeline
            .errors
            .iter()
            .map(|error| escaped(&format!("{}: {error}", pipeline.name)))
    });
    table.lines(screen).into_iter().chain(errors).collect()
}

pub fn details(response: &v1::GetPipelineResponse, screen: &Screen) -> Vec<String> {
    let pipeline = &response.pipeline.clone().unwrap_or_default();
    let name = screen.bold(&escaped(&pipeline.name));
    let mut lines = vec![format!("{name}  version {}", version_number(pipeline))];

    for (label, values) in fields(response, pipeline) {
        let values = values.iter().filter(|value| !value.is_empty());
        for (index, value) in values.enumerate() {
            let label = padded(if index == 0 { label } else { "" }, LABEL_WIDTH);
            lines.push(format!("  {label}{}", escaped(value)));
        }
    }

    let latest_backfills = &response.backfills[..response.backfills.len().min(HISTORY_MAX)];
    let tables = [
        version_table(pipeline, &response.versions, screen),
        adoptions::table(&response.adoptions, screen),
        partitions::table(&response.partitions, screen),
        backfills::table(latest_backfills, screen),
    ];
    for table in tables {
        // A table without rows has only its header.
        if table.len() > 1 {
            lines.push(String::new());
            lines.extend(table);
        }
    }
    lines
}

/// The labels of `pipeline show`, each with its lines.
fn fields(
    response: &v1::GetPipelineResponse,
    pipeline: &v1::PipelineSummary,
) -> Vec<(&'static str, Vec<String>)> {
    let description = pipeline.description.lines().map(str::to_owned).collect();
    let version = pipeline.version.clone().unwrap_or_default();
    let source = format!("{} in {}", version.file, version.project);
    let paused = (!pipeline.paused_by.is_empty()).then(|| {
        format!(
            "by {}; to continue: dagmar pipeline resume {}",
            pipeline.paused_by,
            escaped(&pipeline.name)
        )
    });
    let partition = (!pipeline.partition_name.is_empty()).then(|| {
        format!(
            "{}, every {} from {} in {}",
            pipeline.partition_name,
            pipeline.partition_period,
            pipeline.first_partition,
            pipeline.partition_time_zone
        )
    });
    let dimension = non_empty(&pipeline.dimension_name).map(|name| {
        let describe = |key: &String| match pipeline.dimension_key_starts.get(key) {
            Some(start) => format!("{key} (from {start})"),
            None => key.clone(),
        };
        let keys = Vec::from_iter(pipeline.dimension_keys.iter().map(describe)).join(", ");
        format!("{name}: {}", truncate(&keys, VALUE_WIDTH_MAX))
    });
    let refresh = pipeline
        .refresh
        .as_ref()
        .map(|window| format_span_short(span(window)));
    let max_runs = pipeline.max_runs.map(|limit| limit.to_string());
    let deadline = pipeline
        .deadline
        .as_ref()
        .map(|deadline| format_span_short(span(deadline)));
    let parameters = response.parameters.iter().map(assignment).collect();
    let is_stale = pipeline.result_state() == v1::PartitionState::Stale;
    let staleness = is_stale.then(|| "stale; `dagmar show RUN` says why".to_owned());
    let runs = vec![activity(pipeline), response.active_runs.join(", ")];
    let last_run = pipeline
        .last_run
        .as_ref()
        .map(|run| format!("{}  {}", run.run_id, run_cell(run).text));

    vec![
        ("description", description),
        ("source", vec![source]),
        ("paused", Vec::from_iter(paused)),
        ("errors", pipeline.errors.clone()),
        ("triggers", triggers(pipeline)),
        ("next run", vec![next_run(pipeline)]),
        ("waiting for", vec![response.waiting_for.join(", ")]),
        ("downstream", vec![response.downstream.join(", ")]),
        (
            "partition",
            partition.into_iter().chain(dimension).collect(),
        ),
        (
            "status",
            vec![partition_health(pipeline), stale_hint(pipeline)],
        ),
        ("refresh", Vec::from_iter(refresh)),
        ("max runs", Vec::from_iter(max_runs)),
        ("deadline", Vec::from_iter(deadline)),
        ("parameters", parameters),
        ("runs", runs),
        ("last run", Vec::from_iter(last_run)),
        ("result", Vec::from_iter(staleness)),
    ]
}

fn last_run_cell(pipeline: &v1::PipelineSummary) -> Cell {
    let is_stale = pipeline.result_state() == v1::PartitionState::Stale;
    match &pipeline.last_run {
        Some(run) if is_stale && run.status() == v1::RunStatus::Succeeded => Cell::marked(STALE),
        Some(run) => run_cell(run),
        None => plain("-"),
    }
}

fn version_table(
    pipeline: &v1::PipelineSummary,
    versions: &[v1::PipelineVersion],
    screen: &Screen,
) -> Vec<String> {
    let mut table = Table::new(&["VERSION", "DEPLOYED", "BY", "COMMIT"]);
    let mut hidden = 0;
    for (index, version) in versions.iter().enumerate() {
        let is_current = version.number == version_number(pipeline);
        // After a rollback, the current version can be an old one. Always show it.
        if index >= HISTORY_MAX && !is_current {
            hidden += 1;
            continue;
        }

        let note = match non_empty(&version.adopted_by) {
            Some(user) => format!(" (rolled back; adopted by {user})"),
            None if version.is_rolled_back => " (rolled back)".to_owned(),
            None if is_current => " (current)".to_owned(),
            None => String::new(),
        };
        let is_dirty = version.is_dirty && !version.commit.is_empty();
        let changes = if is_dirty { " with changes" } else { "" };
        table.row(vec![
            plain(&format!("{}{note}", version.number)),
            plain(&due_time(
                version.create_time.as_ref().map(wall_time),
                LOCAL_TIME_ZONE,
            )),
            plain(author(version)),
            plain(&format!("{:.10}{changes}", version.commit)),
        ]);
    }
    let mut lines = table.lines(screen);
    if hidden > 0 {
        lines.push(format!("and {hidden} more; `-o json` lists all versions"));
    }
    lines
}

/// The result of `dagmar deploy`.
pub fn deployment(response: &v1::DeployPipelineResponse, is_dry_run: bool) -> Vec<String> {
    let pipeline = &response.pipeline.clone().unwrap_or_default();
    let name = escaped(&pipeline.name);
    let version = version_number(pipeline);
    let headline = match (response.is_changed, is_dry_run) {
        (false, _) => format!("nothing changed: {name} stays at version {version}"),
        (true, false) => format!("deployed {name} version {version}"),
        (true, true) => format!("would deploy {name} version {version}"),
    };

    let kept = response.kept_parameters.iter().map(|parameter| {
        format!(
            "kept {} (to drop it: --unset {})",
            assignment(parameter),
            parameter.name
        )
    });
    let changes: Vec<String> = response.changes.iter().cloned().chain(kept).collect();
    report(headline, &changes, pipeline)
}

/// A headline, followed by the changes and by when the pipeline runs next.
pub fn report(headline: String, changes: &[String], pipeline: &v1::PipelineSummary) -> Vec<String> {
    let v1::PipelineSummary {
        name, paused_by, ..
    } = pipeline;
    let next = if paused_by.is_empty() {
        pipeline
            .next_run_time
            .map(|_| format!("next run on {}", next_run(pipeline)))
    } else {
        Some(format!(
            "paused by {paused_by}; to continue: dagmar pipeline resume {name}"
        ))
    };

    let details = changes
        .iter()
        .chain(&next)
        .map(|line| format!("  {}", escaped(line)));
    std::iter::once(headline).chain(details).collect()
}

pub fn version_number(pipeline: &v1::PipelineSummary) -> u32 {
    pipeline
        .version
        .as_ref()
        .map_or(0, |version| version.number)
}

fn author(version: &v1::PipelineVersion) -> &str {
    version.author.as_ref().map_or("", |author| &author.name)
}

fn next_run(pipeline: &v1::PipelineSummary) -> String {
    due_time(
        pipeline.next_run_time.as_ref().map(wall_time),
        &pipeline.time_zone,
    )
}

fn triggers(pipeline: &v1::PipelineSummary) -> Vec<String> {
    let v1::PipelineSummary {
        cron,
        time_zone,
        upstream,
        objects,
        ..
    } = pipeline;
    let mut triggers = Vec::new();
    if !cron.is_empty() {
        triggers.push(format!("schedule {cron} {time_zone}").trim_end().to_owned());
    }
    if !upstream.is_empty() {
        triggers.push(format!("success of {}", upstream.join(", ")));
    }
    if !objects.is_empty() {
        triggers.push(format!("objects in {objects}"));
    }
    triggers
}

fn partition_health(pipeline: &v1::PipelineSummary) -> String {
    let counts = pipeline.partition_counts.as_ref();
    counts.map(partitions::health).unwrap_or_default()
}

fn stale_hint(pipeline: &v1::PipelineSummary) -> String {
    match pipeline.partition_counts {
        Some(counts) if counts.stale > 0 => {
            format!("to rebuild: dagmar backfill {} --stale", pipeline.name)
        }
        _ => String::new(),
    }
}

/// `2 running, 5 queued`
fn activity(pipeline: &v1::PipelineSummary) -> String {
    let counts = [
        (pipeline.active_runs, "running"),
        (pipeline.queued_runs, "queued"),
    ];
    nonzero_counts(counts).join(", ")
}

fn assignment(parameter: &v1::NamedValue) -> String {
    let value = match Value::parse(&parameter.json) {
        Ok(value) => describe_references(&value).unquoted(),
        Err(_) => parameter.json.clone(),
    };
    format!("{}={}", parameter.name, truncate(&value, VALUE_WIDTH_MAX))
}

fn plain(text: &str) -> Cell {
    Cell::plain(&escaped(text))
}

fn run_cell(run: &v1::PipelineRun) -> Cell {
    Cell::marked(mark_of_run(match run.status() {
        v1::RunStatus::Succeeded => RunStatus::Succeeded,
        v1::RunStatus::Failed => RunStatus::Failed,
        v1::RunStatus::Cancelled => RunStatus::Cancelled,
        _ => RunStatus::Running,
    }))
}

pub fn summary_json(pipeline: &v1::PipelineSummary) -> Json {
    let partition = non_empty(&pipeline.partition_name)
        .map(|name| json!({ "name": name, "every": pipeline.partition_period }));
    let dimension = non_empty(&pipeline.dimension_name).map(|name| {
        json!({
            "name": name,
            "keys": pipeline.dimension_keys,
            "starts": pipeline.dimension_key_starts,
        })
    });
    let result_state = match pipeline.result_state() {
        v1::PartitionState::Unspecified => None,
        state => Some(enum_word(state.as_str_name())),
    };
    json!({
        "name": pipeline.name,
        "description": pipeline.description,
        "version": version_number(pipeline),
        "paused_by": non_empty(&pipeline.paused_by),
        "cron": non_empty(&pipeline.cron),
        "time_zone": non_empty(&pipeline.time_zone),
        "next_run_at": time_json(pipeline.next_run_time.as_ref().map(wall_time)),
        "upstream": pipeline.upstream,
        "objects": non_empty(&pipeline.objects),
        "partition": partition,
        "dimension": dimension,
        "partition_counts": pipeline.partition_counts,
        "result_state": result_state,
        "refresh_seconds": pipeline.refresh.map(|window| window.seconds),
        "max_runs": pipeline.max_runs,
        "deadline_seconds": pipeline.deadline.map(|deadline| deadline.seconds),
        "active_count": pipeline.active_runs,
        "queued_count": pipeline.queued_runs,
        "last_run": pipeline.last_run.as_ref().map(partitions::run_json),
        "errors": pipeline.errors,
    })
}

pub fn details_json(response: &v1::GetPipelineResponse) -> Json {
    let mut json = summary_json(&response.pipeline.clone().unwrap_or_default());
    json["parameters"] = values_json(&response.parameters);
    json["versions"] = response.versions.iter().map(version_json).collect();
    json["partitions"] = partitions::json(&response.partitions);
    json["adoptions"] = response.adoptions.iter().map(adoptions::json).collect();
    json["backfills"] = response.backfills.iter().map(backfills::json).collect();
    json["active_runs"] = json!(response.active_runs);
    json["downstream"] = json!(response.downstream);
    json["waiting_for"] = json!(response.waiting_for);
    json
}

pub fn deployment_json(response: &v1::DeployPipelineResponse) -> Json {
    json!({
        "pipeline": response.pipeline.as_ref().map(summary_json),
        "is_changed": response.is_changed,
        "changes": response.changes,
        "kept_parameters": values_json(&response.kept_parameters),
        "warnings": response.warnings,
    })
}

fn version_json(version: &v1::PipelineVersion) -> Json {
    json!({
        "number": version.number,
        "created_at": time_json(version.create_time.as_ref().map(wall_time)),
        "author": author(version),
        "commit": non_empty(&version.commit),
        "is_dirty": version.is_dirty,
        "project": version.project,
        "file": version.file,
        "is_rolled_back": version.is_rolled_back,
        "adopted_by": non_empty(&version.adopted_by),
    })
}

fn values_json(values: &[v1::NamedValue]) -> Json {
    let parse = |json: &str| serde_json::from_str::<Json>(json).unwrap_or_default();
    values
        .iter()
        .map(|value| (value.name.clone(), parse(&value.json)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_deployment_reports_changes_and_kept_parameters_and_escapes_them() {
        let response = v1::DeployPipelineResponse {
            pipeline: Some(v1::PipelineSummary {
                name: "etl".into(),
                version: Some(v1::PipelineVersion {
                    number: 2,
                    ..Default::default()
                }),
                paused_by: "anna".into(),
                ..Default::default()
            }),
            is_changed: true,
            changes: vec!["added a\nb".into()],
            kept_parameters: vec![dagmar_proto::convert::named_value(
                "to",
                &Value::text("prod"),
            )],
            warnings: Vec::new(),
        };
        let expected = [
            "deployed etl version 2",
            "  added a\\nb",
            "  kept to=prod (to drop it: --unset to)",
            "  paused by anna; to continue: dagmar pipeline resume etl",
        ];
        assert_eq!(deployment(&response, false), expected);
    }
}
