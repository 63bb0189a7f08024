//! Formats releases and their rollbacks as text and as JSON.

use dagmar_proto::convert::wall_time;
use dagmar_proto::v1;
use dagmar_types::collections::SortedSet;
use serde_json::{Value as Json, json};

use super::fields::{non_empty, time_json};
use super::schedules::{LOCAL_TIME_ZONE, due_time};
use super::table::{Cell, Table};
use super::text::escaped;
use super::{Screen, rolled_back};

/// The result of `dagmar deploy DIR`.
pub fn deployment(response: &v1::DeployReleaseResponse, is_dry_run: bool) -> Vec<String> {
    let Some(number) = response.number else {
        return vec!["nothing changed: all pipelines stay at their versions".to_owned()];
    };
    let verb = if is_dry_run {
        "would deploy"
    } else {
        "deployed"
    };
    report(format!("{verb} release {number}"), &response.pipelines)
}

pub fn rollback(response: &v1::RollBackReleaseResponse) -> Vec<String> {
    let headline = format!("rolled back release {}", response.number);
    let mut lines = report(headline, &response.pipelines);
    let withdrawn: Vec<&str> = response
        .pipelines
        .iter()
        .filter(|pipeline| pipeline.is_withdrawn)
        .map(|pipeline| pipeline.name.as_str())
        .collect();
    lines.extend(rolled_back::lines(
        &response.rolled_back,
        Some(response.number),
        &withdrawn,
    ));
    lines
}

fn report(headline: String, pipelines: &[v1::ReleasedPipeline]) -> Vec<String> {
    let mut lines = vec![headline];
    let shared = shared_changes(pipelines);
    lines.extend(shared.iter().map(|change| format!("  {change}")));

    for pipeline in pipelines {
        lines.push(format!("  {}: {}", pipeline.name, outcome(pipeline)));
        for change in &pipeline.changes {
            if !shared.contains(change) {
                lines.push(format!("    {change}"));
            }
        }
    }

    let kept: SortedSet<&str> = pipelines
        .iter()
        .flat_map(|pipeline| &pipeline.kept_parameters)
        .map(String::as_str)
        .collect();

    for name in kept {
        lines.push(format!(
            "  kept the value of {name} (to drop it: --unset {name})"
        ));
    }
    lines.iter().map(|line| escaped(line)).collect()
}

/// The changes that all updated pipelines have, which are printed once. Each version holds the
/// whole project, so these include every changed file.
fn shared_changes(pipelines: &[v1::ReleasedPipeline]) -> Vec<String> {
    let updated: Vec<_> = pipelines
        .iter()
        .filter(|pipeline| !pipeline.changes.is_empty())
        .collect();
    let [first, _, ..] = updated[..] else {
        return Vec::new();
    };
    let mut shared = first.changes.clone();
    shared.retain(|change| updated.iter().all(|other| other.changes.contains(change)));
    shared
}

fn outcome(pipeline: &v1::ReleasedPipeline) -> String {
    let v1::ReleasedPipeline { name, version, .. } = pipeline;
    if pipeline.is_withdrawn {
        return format!("withdrawn and paused; to remove it: dagmar pipeline rm {name}");
    }
    match pipeline.previous_version {
        None => format!("added at version {version}"),
        Some(previous) if previous == *version => format!("stays at version {version}"),
        Some(previous) => format!("version {previous} -> {version}"),
    }
}

pub fn table(releases: &[v1::Release], screen: &Screen) -> Vec<String> {
    let headers = ["RELEASE", "DEPLOYED", "BY", "COMMIT", "PIPELINES", "FROM"];
    let mut table = Table::new(&headers);
    for release in releases {
        let note = if release.is_rolled_back {
            " (rolled back)"
        } else {
            ""
        };
        let origin = format!(
            "{}/{}",
            release.project.trim_end_matches('/'),
            release.directory
        );
        let cells = [
            format!("{}{note}", release.number),
            due_time(release.create_time.as_ref().map(wall_time), LOCAL_TIME_ZONE),
            release.author.clone(),
            format!("{:.10}", release.commit),
            release.pipelines.len().to_string(),
            origin.trim_end_matches('/').to_owned(),
        ];
        table.row(Vec::from(cells.map(|text| Cell::plain(&escaped(&text)))));
    }
    table.lines(screen)
}

pub fn json(release: &v1::Release) -> Json {
    json!({
        "number": release.number,
        "created_at": time_json(release.create_time.as_ref().map(wall_time)),
        "author": release.author,
        "project": release.project,
        "directory": release.directory,
        "commit": non_empty(&release.commit),
        "pipelines": release.pipelines,
        "is_rolled_back": release.is_rolled_back,
    })
}

pub fn deployment_json(response: &v1::DeployReleaseResponse) -> Json {
    json!({
        "release": response.number,
        "is_changed": response.number.is_some(),
        "pipelines": response.pipelines,
        "warnings": response.warnings,
    })
}

pub fn rollback_json(response: &v1::RollBackReleaseResponse) -> Json {
    json!({
        "release": response.number,
        "rolled_back": rolled_back::json(&response.rolled_back),
        "pipelines": response.pipelines,
        "warnings": response.warnings,
    })
}
