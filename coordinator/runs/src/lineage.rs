//! Artifact lineage: which steps produced a file, from which inputs, and which steps consumed it.

use std::sync::Arc;

use dagmar_api::{RunLog, RunService};
use dagmar_common::artifact::ArtifactFile;
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::record::run_filter::ListRunsQuery;
use dagmar_common::step_path::format_step_path;
use dagmar_common::value::Value;
use dagmar_proto::v1;

use crate::steps::for_each_step;

/// A shorter prefix would match unrelated files.
const PREFIX_DIGITS_MIN: usize = 6;
/// There is no index of artifacts, so a page bounds the number of run logs that one call reads.
const RUNS_PER_PAGE: usize = 200;
const STEPS_PER_PAGE: u64 = 10_000;

pub(crate) fn search(
    service: &dyn RunService,
    request: &v1::GetLineageRequest,
) -> Result<v1::GetLineageResponse, Error> {
    let prefix = check_prefix(&request.sha256_prefix)?;
    let is_match = |artifact: &v1::Artifact| artifact.sha256.starts_with(&prefix);
    let after = request.page_token.clone();
    let page = service.list(&ListRunsQuery {
        limit: RUNS_PER_PAGE,
        page_token: after,
        ..Default::default()
    })?;
    let (mut runs, mut matches) = (Vec::new(), 0);
    for run in page.runs.iter().map(|run| &run.run_id) {
        let run_log = match service.run_log(run) {
            // It was removed after it had been listed.
            Err(error) if error.code == Code::NotFound => continue,
            run_log => run_log?,
        };
        let mut lineage = v1::RunLineage { run_id: run.to_string(), ..Default::default() };
        for_each_step(run_log.entries, |step| {
            let inputs = step.attempts.last().map(|last| artifacts(&last.parameters));
            let inputs: Vec<_> = inputs.into_iter().flatten().collect();
            let (output, is_consumer) =
                (artifacts(&step.outputs).find(is_match), inputs.iter().any(is_match));
            matches += u64::from(output.is_some() || is_consumer);
            if matches > STEPS_PER_PAGE {
                return Ok(());
            }
            if is_consumer {
                lineage.consumers.push(format_step_path(&step.path));
            }
            if output.is_some() {
                let step = format_step_path(&step.path);
                lineage.producers.push(v1::ArtifactProducer { step, artifact: output, inputs });
            }
            Ok(())
        })?;
        if !lineage.producers.is_empty() || !lineage.consumers.is_empty() {
            runs.push(lineage);
        }
    }
    let omitted_step_count = matches.saturating_sub(STEPS_PER_PAGE);
    Ok(v1::GetLineageResponse { runs, next_page_token: page.next_page_token, omitted_step_count })
}

/// The last artifact with this path in a run log.
pub(crate) fn find_artifact(run_log: RunLog, path: &str) -> Result<v1::Artifact, Error> {
    let mut last = None;
    for_each_step(run_log.entries, |step| {
        if let Some(artifact) = artifacts(&step.outputs).find(|artifact| artifact.path == path) {
            last = Some(artifact);
        }
        Ok(())
    })?;
    last.ok_or_else(|| {
        let run = &run_log.record.run_id;
        Error::new(Code::NotFound, format!("{run} has no artifact {}", sanitize(path)))
            .with_help(format!("dagmar show {run}    lists its artifacts"))
    })
}

fn check_prefix(prefix: &str) -> Result<String, Error> {
    if prefix.len() >= PREFIX_DIGITS_MIN && prefix.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        return Ok(prefix.to_lowercase());
    }
    Err(Error::new(Code::NotFound, format!("{} is neither a file nor a hash", sanitize(prefix)))
        .with_detail(format!("a hash prefix needs at least {PREFIX_DIGITS_MIN} hexadecimal digits"))
        .with_help("dagmar catalog lineage RUN:FILE"))
}

fn artifacts(values: &[(Arc<str>, Value)]) -> impl Iterator<Item = v1::Artifact> {
    values.iter().filter_map(|(name, value)| ArtifactFile::from_output(name, value)).map(|file| {
        v1::Artifact { path: file.path.to_string(), sha256: file.blob.to_string(), size: file.size }
    })
}
