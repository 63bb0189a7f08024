//! Comparison of two runs: the steps whose results differ, and the likely causes.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_api::{RunAccess, RunLog, RunService};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::check_run_id;
use dagmar_common::record::compare::{
    ComparedRun, Difference, Outputs, PACKAGES_PREFIX, compare, compare_outputs,
};
use dagmar_common::step_path::format_step_path;
use dagmar_proto::v1;
use dagmar_storage::tree::StoreLister;
use dagmar_storage::{BlobStore, files};

use crate::blobs::ServiceBlobs;
use crate::steps::for_each_step;
use crate::{RunBackend, Runs, images};

/// The steps of both runs are held in memory.
const RUN_STEPS_MAX: usize = 250_000;
const DEFAULT_STEPS: usize = 100;
/// The limit of each list in a response.
const ITEMS_MAX: usize = 1_000;
const VALUE_CHARS_MAX: usize = 1_000;

pub(crate) fn diff(
    runs: &Runs<impl RunBackend>,
    request: &v1::DiffRunsRequest,
) -> Result<v1::DiffRunsResponse, Error> {
    let load = |run: &str| load_side(runs.run_log(&check_run_id(run)?)?);
    let (left, right) = (load(&request.left_run_id)?, load(&request.right_run_id)?);
    let comparison = compare(&left, &right, &StoreLister::new(&runs.0))?;
    let mut causes = comparison.inputs;
    for difference in comparison.environment {
        causes.extend(package_differences(&runs.0, &difference).unwrap_or(vec![difference]));
    }
    let max_steps = match request.max_steps {
        0 => DEFAULT_STEPS,
        requested => ITEMS_MAX.min(requested as usize),
    };
    let omitted_step_count = comparison.steps.len().saturating_sub(max_steps) as u64;
    let steps = comparison.steps.into_iter().take(max_steps).map(|(path, differences)| {
        v1::StepDifference { path: format_step_path(&path), differences: to_messages(differences) }
    });
    Ok(v1::DiffRunsResponse {
        causes: to_messages(causes),
        steps: steps.collect(),
        omitted_step_count,
    })
}

/// Compares all outputs of two runs of a service, on the side of its client.
pub fn outputs(
    service: &dyn RunService,
    [left, right]: &[ComparedRun; 2],
) -> Result<Vec<(Arc<str>, Outputs)>, Error> {
    let temp = files::private_temp_dir()?;
    let listings = ServiceBlobs { service, cache: &BlobStore::open(temp.path())? };
    compare_outputs(left, right, &StoreLister::new(&listings))
}

/// Breaks a difference between two Python environments down into packages, if the backend
/// still has both environments.
fn package_differences(
    backend: &impl RunBackend,
    environments: &Difference,
) -> Option<Vec<Difference>> {
    environments.name.strip_prefix(PACKAGES_PREFIX)?;
    let [left, right] = environments.values.each_ref().map(|identity| {
        let list = backend.python_packages(identity.as_deref()?)?;
        // The first line is the version of Python.
        let pairs = list.lines().filter_map(|line| line.split_once("==").or(line.split_once(' ')));
        Some(pairs.map(|(name, version)| (name.to_owned(), version.to_owned())).collect())
    });
    let [left, right]: [BTreeMap<String, String>; 2] = [left?, right?];
    let names: BTreeSet<&String> = left.keys().chain(right.keys()).collect();
    let changed = names.into_iter().filter(|name| left.get(*name) != right.get(*name));
    let differences = changed.map(|name| Difference {
        name: format!("package {name}"),
        values: [&left, &right].map(|versions| versions.get(name).cloned()),
    });
    Some(differences.collect())
}

/// Loads a run as one side of a comparison.
pub fn load_side(run_log: RunLog) -> Result<ComparedRun, Error> {
    let graph = images::unpinned(run_log.decode_graph()?);
    let code = run_log.record.context.code_identities.clone();
    let mut side = ComparedRun::new(run_log.record, graph, code);
    for_each_step(run_log.entries, |step| {
        if side.steps.len() >= RUN_STEPS_MAX {
            let run = &side.record.run_id;
            return Err(Error::new(Code::Usage, format!("{run} is too large to compare"))
                .with_detail(format!("the limit is {RUN_STEPS_MAX} steps"))
                .with_help(format!("dagmar show {run} -o json    streams a run of any size")));
        }
        side.steps.insert(step.path.clone(), step);
        Ok(())
    })?;
    Ok(side)
}

/// Converts a difference for a response, with its values truncated.
pub fn to_message(Difference { name: subject, values }: Difference) -> v1::Difference {
    let truncated = |text: String| text.chars().take(VALUE_CHARS_MAX).collect();
    let [left, right] = values.map(|text| text.map(truncated));
    v1::Difference { subject, left, right }
}

fn to_messages(differences: Vec<Difference>) -> Vec<v1::Difference> {
    differences.into_iter().take(ITEMS_MAX).map(to_message).collect()
}
