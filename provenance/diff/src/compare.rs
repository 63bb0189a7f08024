//! Comparison of the results of the steps in two runs.
//!
//! `dagmar diff` and `dagmar reproduce` use it. Each side is first reduced to named texts, such as
//! `output rate` or `file model.pt`, which are then compared by name. Arrays of two hold one
//! element for each run. A pipeline can declare that an output, such as a timestamp, may vary.

use std::sync::Arc;

use dagmar_run_log::NodeRecord;
use dagmar_run_log::display::{self, describe_value};
use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::artifact_listing::{self, ArtifactLister, PathDifference};
use dagmar_types::collections::SortedMap;
use dagmar_types::data::display_path;
use dagmar_types::error::Error;
use dagmar_types::formatting::{artifact_name, format_count, format_tree};
use dagmar_types::graph::Graph;
use dagmar_types::parameter::is_hidden;

use crate::metrics::{LastValues, LoggedMetrics};

/// The prefix of [`Difference::name`] for an artifact.
const FILE_PREFIX: &str = "file ";

/// How many differing files of a step's directories are named. The others are counted.
const NAMED_FILES_MAX: usize = 20;

/// The path of a step, and its record in each run that has the step.
pub(crate) type StepPair<'s> = (&'s Arc<str>, [Option<&'s NodeRecord>; 2]);

/// The results of a step as texts, by names such as `output rate`, `file model.pt` or `state`.
type Attributes = SortedMap<String, String>;

/// An attribute with its text in both runs; None where a run does not have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub name: String,
    pub values: [Option<String>; 2],
}

/// An output of a step that ran again with the same inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputComparison {
    Same,
    Different([Option<String>; 2]),
    /// The pipeline declares that it varies.
    Varies,
}

/// The results of a step that differ, apart from those that are declared to vary.
pub(crate) fn result_differences(
    graphs: [&Graph; 2],
    (path, pair): StepPair<'_>,
    metrics: &LoggedMetrics,
    lister: &dyn ArtifactLister,
) -> Result<Vec<Difference>, Error> {
    let varies = || graphs.map(|graph| varying_outputs(graph, path)).concat();
    let outputs = compare_step((path, pair), metrics, &varies, lister)?.into_iter();
    let differences = outputs.filter_map(|(name, output)| match output {
        OutputComparison::Different(values) => Some(Difference { name, values }),
        OutputComparison::Same | OutputComparison::Varies => None,
    });
    Ok(differences.collect())
}

/// The outputs of one step by name.
pub type Outputs = Vec<(String, OutputComparison)>;

/// All outputs of these steps. `graph` says which of them vary.
pub(crate) fn compare_outputs(
    graph: &Graph,
    pairs: Vec<StepPair<'_>>,
    metrics: &LoggedMetrics,
    lister: &dyn ArtifactLister,
) -> Result<Vec<(Arc<str>, Outputs)>, Error> {
    let mut steps = Vec::new();
    for (path, pair) in pairs {
        let varies = || varying_outputs(graph, path);
        let outputs = compare_step((path, pair), metrics, &varies, lister)?;
        steps.push((path.clone(), outputs));
    }
    Ok(steps)
}

/// Compares the results of one step. `varying_patterns` searches the graph and compiles patterns,
/// so it is called only if the results differ.
fn compare_step(
    (path, pair): StepPair<'_>,
    metrics: &LoggedMetrics,
    varying_patterns: &dyn Fn() -> Vec<PathPattern>,
    lister: &dyn ArtifactLister,
) -> Result<Outputs, Error> {
    let [left_metrics, right_metrics] = metrics.last_values((path, pair));
    let left = result_attributes(pair[0], left_metrics);
    let right = result_attributes(pair[1], right_metrics);
    let varies = if left == right {
        Vec::new()
    } else {
        varying_patterns()
    };
    let names = left
        .keys()
        .chain(right.keys().filter(|name| !left.contains_key(*name)));
    let mut outputs = Outputs::new();
    for name in names {
        let values = [&left, &right].map(|side| side.get(name).cloned());
        let output = if values[0] == values[1] {
            OutputComparison::Same
        } else if matches_any(&varies, name) {
            OutputComparison::Varies
        } else {
            OutputComparison::Different(values)
        };
        outputs.push((name.clone(), output));
    }
    expand_directories(outputs, pair, &varies, lister)
}

/// In `outputs`, a directory is a single entry that was compared by hash. If the step has stored a
/// directory, this replaces all differing artifacts by the individual files that differ.
fn expand_directories(
    mut outputs: Outputs,
    pair: [Option<&NodeRecord>; 2],
    varies: &[PathPattern],
    lister: &dyn ArtifactLister,
) -> Result<Outputs, Error> {
    let Some(first_artifact) = outputs.iter().position(is_differing_artifact) else {
        return Ok(outputs);
    };

    let sides = pair.map(|node| node.map_or(&[][..], |node| &node.artifacts));
    if !sides.iter().any(|side| artifact_listing::has_tree(side)) {
        return Ok(outputs);
    }
    match compare_files(sides, varies, lister) {
        Ok(files) => {
            outputs.retain(|output| !is_differing_artifact(output));
            // Nothing before this index was removed, so the files take the place of the artifacts.
            outputs.splice(first_artifact..first_artifact, files);
        }
        // The run may have been imported without its files. Keep the comparison by hash.
        Err(error) if artifact_listing::is_unavailable(&error) => {}
        Err(error) => return Err(error),
    }
    Ok(outputs)
}

/// Includes artifacts that are declared to vary: a pattern such as `out/*` matches the name `out/`,
/// but not every file below it.
fn is_differing_artifact((name, output): &(String, OutputComparison)) -> bool {
    name.starts_with(FILE_PREFIX) && *output != OutputComparison::Same
}

/// The files that differ. Files that are expected to vary count as one output.
fn compare_files(
    sides: [&[Artifact]; 2],
    varies: &[PathPattern],
    lister: &dyn ArtifactLister,
) -> Result<Outputs, Error> {
    let mut outputs = Outputs::new();
    // For each run, how many of the differing files beyond `NAMED_FILES_MAX` it has.
    let mut unnamed = [0, 0];
    let mut varying_count = 0;
    lister.differences(sides, &mut |PathDifference { path, values }| {
        if varies.iter().any(|pattern| pattern.matches(path)) {
            varying_count += 1;
        } else if outputs.len() < NAMED_FILES_MAX {
            let name = format!("{FILE_PREFIX}{}", display_path(path));
            outputs.push((name, OutputComparison::Different(values)));
        } else {
            for (count, value) in unnamed.iter_mut().zip(values) {
                *count += u64::from(value.is_some());
            }
        }
    })?;
    if unnamed != [0, 0] {
        let counts = unnamed.map(|count| (count > 0).then(|| format_count(count, "file")));
        outputs.push((
            "other files that differ".to_owned(),
            OutputComparison::Different(counts),
        ));
    }

    if varying_count > 0 {
        outputs.push((
            format_count(varying_count, "file"),
            OutputComparison::Varies,
        ));
    }
    Ok(outputs)
}

/// Whether a pattern matches the `NAME` in `output NAME`, `metric NAME` or `file NAME`.
fn matches_any(patterns: &[PathPattern], attribute: &str) -> bool {
    // `state` is not an output, so not even `*` lets it vary.
    let Some((_kind, name)) = attribute.split_once(' ') else {
        return false;
    };
    patterns.iter().any(|pattern| pattern.matches(name))
}

/// The outputs of a step that its pipeline declares to vary.
pub(crate) fn varying_outputs(graph: &Graph, path: &str) -> Vec<PathPattern> {
    let texts = graph
        .task_at(path)
        .into_iter()
        .flat_map(|task| &task.varies);
    texts
        .filter_map(|text| PathPattern::new(text).ok())
        .collect()
}

/// The name of an attribute for users. A hidden output is what a call in a dynamic function has
/// returned, under a name that the SDK has made up.
pub fn display_name(attribute: String) -> String {
    if attribute.strip_prefix("output ").is_some_and(is_hidden) {
        "result".to_owned()
    } else {
        attribute
    }
}

fn output_and_file_attributes(node: &NodeRecord) -> Attributes {
    let mut attributes = Attributes::new();
    for (name, value) in &node.outputs {
        attributes.insert(format!("output {name}"), describe_value(value));
    }

    for artifact in &node.artifacts {
        let mut text = format!("{:.12}", artifact.hash());
        if let Artifact::Tree(tree) = &artifact {
            text += &format!(" ({})", format_tree(&tree.tree));
        }
        // Each pattern of `put` makes an artifact, so one directory can occur several times.
        let name = format!("{FILE_PREFIX}{}", artifact_name(artifact));
        attributes
            .entry(name)
            .and_modify(|all| all.extend([", ", &text]))
            .or_insert(text);
    }
    attributes
}

fn result_attributes(node: Option<&NodeRecord>, metrics: LastValues) -> Attributes {
    let Some(node) = node else {
        return Attributes::new();
    };
    let mut attributes = output_and_file_attributes(node);
    for (name, text) in metrics {
        // A returned metric is already listed as an output, and must not appear twice.
        if !attributes.contains_key(&format!("output {name}")) {
            attributes.insert(format!("metric {name}"), text);
        }
    }

    attributes.insert(
        "state".to_owned(),
        display::node_status_label(node.status).to_owned(),
    );
    attributes
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::node;
    use dagmar_run_log::NodeStatus;
    use dagmar_types::artifact::ArtifactTree;
    use dagmar_types::cache_status::CacheStatus;
    use dagmar_types::data::{DataRef, TreeRef};
    use dagmar_types::graph::Section;
    use dagmar_types::ids::Digest;
    use dagmar_types::value::Value;

    use super::*;

    fn differences(left: &NodeRecord, right: &NodeRecord) -> Vec<String> {
        let graph = Graph {
            sections: vec![Section::default()],
            ..Graph::default()
        };
        let pair = (&left.path, [Some(left), Some(right)]);
        let metrics = LoggedMetrics::default();
        let found =
            result_differences([&graph; 2], pair, &metrics, &artifact_listing::NoListings).unwrap();
        Vec::from_iter(found.into_iter().map(|difference| difference.name))
    }

    #[test]
    fn data_is_compared_by_content_and_not_by_location() {
        let side = |root: u8, hash: u8| {
            let root = Digest([root; 32]);
            let hash = Digest([hash; 32]);
            let tree = TreeRef {
                root,
                hash,
                files: 2,
                size: 3,
            };
            let mut side = node("load", NodeStatus::Succeeded);
            side.artifacts = vec![Artifact::Tree(ArtifactTree {
                base: "out".into(),
                tree,
                paths: hash,
                is_stored: true,
            })];
            let data = DataRef::Dir {
                name: "raw".into(),
                tree,
            }
            .to_value();
            side.outputs = vec![("data".into(), data)];
            side
        };

        assert!(differences(&side(1, 7), &side(2, 7)).is_empty());
        assert_eq!(
            differences(&side(1, 7), &side(2, 8)),
            ["file out/", "output data"]
        );
    }

    #[test]
    fn traces_cache_statuses_and_code_identities_are_not_results() {
        let mut left = node("load", NodeStatus::Succeeded);
        left.outputs = vec![("rows".into(), Value::text(""))];
        let mut right = left.clone();
        right.metadata.trace = Some(Digest::of(b"trace"));
        right.metadata.cache = Some(Box::new(CacheStatus::hit("etl-7/load".to_owned())));
        let identities = &mut right.metadata.code_identities;
        identities.insert("docker".to_owned(), "x".to_owned());
        assert!(differences(&left, &right).is_empty());
    }

    #[test]
    fn the_state_of_a_step_never_varies() {
        let patterns = [PathPattern::new("*").unwrap()];
        assert!(matches_any(&patterns, "output state"));
        assert!(!matches_any(&patterns, "state"));
    }
}
