//! Comparison of two runs: where their results first differ, and which inputs differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::artifacts::{self, ArtifactLister, PathDifference, artifacts_in};
use super::pipeline_description::{self, KIND_KEY, ORDER_KEY, StepAttributes};
use super::{CodeIdentity, NodeRecord, RunLogEntry, RunRecord, display};
use crate::artifact::{Artifact, PathPattern};
use crate::code_identity;
use crate::data::{self, DataRef, display_path};
use crate::error::Error;
use crate::graph::{Graph, NodeKind};
use crate::output::OutputKind;
use crate::step_path::format_step_path;
use crate::value::Value;

/// The prefix of [`Difference::name`] for a parameter.
pub const PARAMETER_PREFIX: &str = "parameter ";
/// The same for the Python environment of a step.
pub const PACKAGES_PREFIX: &str = "packages of ";
/// The same for the image of a step.
pub const IMAGE_PREFIX: &str = "image of ";
/// The same for an artifact.
const FILE_PREFIX: &str = "file ";

/// How many differing files of a step's directories are named. The others are counted.
const NAMED_FILES_MAX: usize = 20;

/// The data of one run that a comparison needs.
#[derive(Clone, Debug)]
pub struct ComparedRun {
    pub record: RunRecord,
    pub graph: Graph,
    pub code: Vec<CodeIdentity>,
    /// Steps by path.
    pub steps: BTreeMap<Arc<str>, NodeRecord>,
}

/// An attribute with its text in both runs; None where a run does not have it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Difference {
    pub name: String,
    pub values: [Option<String>; 2],
}

/// All differences in causal order: inputs before results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RunComparison {
    /// The parameters and the keys of the pipeline, starting with those of the first differing
    /// step.
    pub inputs: Vec<Difference>,
    /// Commits, packages, images and workers.
    pub environment: Vec<Difference>,
    /// Steps whose results differ, earliest first.
    pub steps: Vec<(Arc<str>, Vec<Difference>)>,
}

/// An output of a step that ran again with the same inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OutputComparison {
    Same,
    Different([Option<String>; 2]),
    /// The pipeline declares that it varies.
    Varies,
}

impl ComparedRun {
    pub fn new(record: RunRecord, graph: Graph, code: Vec<CodeIdentity>) -> ComparedRun {
        ComparedRun { record, graph, code, steps: BTreeMap::new() }
    }

    pub fn push(&mut self, entry: RunLogEntry) {
        match entry {
            RunLogEntry::Node(node) => _ = self.steps.insert(node.path.clone(), node),
            RunLogEntry::Frame(_) => {}
            RunLogEntry::Repeated(repeated) => {
                let nodes = repeated.unfold().flat_map(|(_, nodes)| nodes);
                self.steps.extend(nodes.map(|node| (node.path.clone(), node)));
            }
        }
    }
}

pub fn compare(
    left: &ComparedRun,
    right: &ComparedRun,
    lister: &dyn ArtifactLister,
) -> Result<RunComparison, Error> {
    let (pairs, mut steps) = (pair_steps(left, right), Vec::new());
    for (path, pair) in &pairs {
        let varies = || [left, right].map(|side| varying_outputs(&side.graph, path)).concat();
        let outputs = compare_step(*pair, &varies, lister)?.into_iter();
        let differences = outputs.filter_map(|(name, output)| match output {
            OutputComparison::Different(values) => Some(Difference { name, values }),
            OutputComparison::Same | OutputComparison::Varies => None,
        });
        let differences: Vec<Difference> = differences.collect();
        if !differences.is_empty() {
            steps.push(((*path).clone(), differences));
        }
    }
    let first = steps.first().map(|(path, _)| &**path);

    let mut inputs = Vec::new();
    let parameters =
        |side: &ComparedRun| value_attributes(&side.record.initial_parameters, PARAMETER_PREFIX);
    diff_attributes([parameters(left), parameters(right)], &mut inputs);
    compare_pipelines([&left.graph, &right.graph], first.unwrap_or_default(), &mut inputs);
    let mut environment = Vec::new();
    diff_attributes([code_attributes(left), code_attributes(right)], &mut environment);
    compare_environments(&pairs, first, &mut environment);
    Ok(RunComparison { inputs, environment, steps })
}

/// Adds the keys whose texts differ, those of the step `first` before others.
fn compare_pipelines(graphs: [&Graph; 2], first: &str, differences: &mut Vec<Difference>) {
    let [left, right] = graphs.map(pipeline_description::describe);
    let first = wildcard_path(first);
    let mut paths: Vec<&String> = left.keys().chain(right.keys()).collect();
    // The order of all steps changes also with what one of them needs.
    paths.sort_by_key(|path| (**path != first, path.is_empty(), *path));
    paths.dedup();
    for path in paths {
        let display_path = format_step_path(path);
        let qualify = |key: &str| {
            if display_path.is_empty() {
                key.to_owned()
            } else {
                format!("{key} of {display_path}")
            }
        };
        let [Some(old), Some(new)] = [left.get(path), right.get(path)] else {
            let text =
                |parts: &StepAttributes| parts.get("command").or(parts.get(KIND_KEY)).cloned();
            let values = [&left, &right].map(|steps| steps.get(path).and_then(text));
            differences.push(Difference { name: format!("step {display_path}"), values });
            continue;
        };
        let mut step_differences = Vec::new();
        diff_attributes([old.clone(), new.clone()], &mut step_differences);
        step_differences.retain(|change| change.name != ORDER_KEY || is_reordered(&change.values));
        differences.extend(
            step_differences
                .into_iter()
                .map(|difference| Difference { name: qualify(&difference.name), ..difference }),
        );
    }
}

/// Whether the same steps are in a different order. New steps are reported separately.
fn is_reordered(values: &[Option<String>; 2]) -> bool {
    let names =
        values.each_ref().map(|text| text.iter().flat_map(|list| list.split(", ")).collect());
    let [left, right]: [Vec<&str>; 2] = names;
    let common = |names: &[&str], others: &[&str]| -> Vec<String> {
        names.iter().filter(|name| others.contains(name)).map(|name| name.to_string()).collect()
    };
    common(&left, &right) != common(&right, &left)
}

/// The path of a step with `*` in place of the numbers of items and iterations.
pub fn wildcard_path(path: &str) -> String {
    let is_number = |key: &str| key.bytes().all(|byte| byte.is_ascii_digit());
    let parts = path.split('.').enumerate();
    let parts =
        parts.map(|(index, part)| if index % 2 == 1 && is_number(part) { "*" } else { part });
    parts.collect::<Vec<_>>().join(".")
}

/// Adds differences in packages and images up to the first differing step, and in that step's
/// worker.
fn compare_environments(
    pairs: &[StepPair<'_>],
    first: Option<&str>,
    differences: &mut Vec<Difference>,
) {
    let mut seen = BTreeSet::new();
    for (path, pair) in pairs {
        let [Some(left), Some(right)] = pair else { continue };
        let mut step_differences = Vec::new();
        diff_attributes(
            [identity_attributes(left), identity_attributes(right)],
            &mut step_differences,
        );
        step_differences.retain(|change| seen.insert(change.values.clone()));
        let qualify = |item: Difference| Difference {
            name: format!("{} of {}", item.name, format_step_path(path)),
            ..item
        };
        differences.extend(step_differences.into_iter().map(qualify));
        if first == Some(&***path) {
            let worker =
                |node: &NodeRecord| node.attempts.last().map(|item| item.worker.to_string());
            let values = [worker(left), worker(right)];
            if values[0] != values[1] {
                let name = format!("worker of {}", format_step_path(path));
                differences.push(Difference { name, values });
            }
            return;
        }
    }
}

/// The code identities that a worker determined for a step, such as the digest of its image.
fn identity_attributes(node: &NodeRecord) -> Attributes {
    let attribute = |(name, value): &(Arc<str>, Value)| {
        let kind = match OutputKind::CodeIdentity.name_in(name)? {
            code_identity::IMAGE => "image",
            code_identity::PACKAGES => "packages",
            unknown => unknown,
        };
        Some((kind.to_owned(), value.unquoted()))
    };
    node.outputs.iter().filter_map(attribute).collect()
}

/// The outputs of one step by name.
pub type Outputs = Vec<(String, OutputComparison)>;

/// All outputs of all steps, in the order in which the steps ran.
pub fn compare_outputs(
    left: &ComparedRun,
    right: &ComparedRun,
    lister: &dyn ArtifactLister,
) -> Result<Vec<(Arc<str>, Outputs)>, Error> {
    let step = |(path, pair): StepPair<'_>| {
        Ok((path.clone(), compare_step(pair, &|| varying_outputs(&left.graph, path), lister)?))
    };
    pair_steps(left, right).into_iter().map(step).collect()
}

/// A directory is one output if it is the same, or if its listing is unavailable. Otherwise the
/// files that differ are.
fn compare_step(
    pair: [Option<&NodeRecord>; 2],
    varies: &dyn Fn() -> Vec<PathPattern>,
    lister: &dyn ArtifactLister,
) -> Result<Outputs, Error> {
    let [left, right] = pair.map(result_attributes);
    let varies = if left == right { Vec::new() } else { varies() };
    let names = left.keys().chain(right.keys().filter(|name| !left.contains_key(*name)));
    let output = |name: &String| {
        let values = [&left, &right].map(|side| side.get(name).cloned());
        let output = if values[0] == values[1] {
            OutputComparison::Same
        } else if matches_any(&varies, name) {
            OutputComparison::Varies
        } else {
            OutputComparison::Different(values)
        };
        (name.clone(), output)
    };
    let mut outputs: Outputs = names.map(output).collect();
    let is_differing_artifact = |(name, output): &(String, OutputComparison)| {
        // A pattern such as `out/*` matches the name `out/`, but not every file below it.
        name.starts_with(FILE_PREFIX) && *output != OutputComparison::Same
    };
    let Some(first) = outputs.iter().position(is_differing_artifact) else { return Ok(outputs) };
    let sides = pair.map(|node| node.map_or_else(Vec::new, |node| artifacts_in(&node.outputs)));
    if !sides.iter().any(|side| artifacts::has_tree(side)) {
        return Ok(outputs);
    }
    match compare_files([&sides[0], &sides[1]], &varies, lister) {
        Ok(files) => {
            outputs.retain(|output| !is_differing_artifact(output));
            outputs.splice(first..first, files);
        }
        Err(error) if artifacts::is_unavailable(&error) => {}
        Err(error) => return Err(error),
    }
    Ok(outputs)
}

/// The files that differ. Those that are expected to vary count as one output.
fn compare_files(
    sides: [&[Artifact]; 2],
    varies: &[PathPattern],
    lister: &dyn ArtifactLister,
) -> Result<Outputs, Error> {
    let (mut outputs, mut unnamed, mut varying) = (Outputs::new(), [0, 0], 0);
    lister.differences(sides, &mut |PathDifference { path, values }| {
        if varies.iter().any(|pattern| pattern.matches(path)) {
            varying += 1;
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
        let counts = unnamed.map(|count| (count > 0).then(|| display::format_count(count, "file")));
        outputs.push(("other files that differ".to_owned(), OutputComparison::Different(counts)));
    }
    if varying > 0 {
        outputs.push((display::format_count(varying, "file"), OutputComparison::Varies));
    }
    Ok(outputs)
}

/// Whether `value NAME`, `metric NAME` or `file PATH` is one of these outputs.
fn matches_any(outputs: &[PathPattern], name: &str) -> bool {
    let suffix = name.split_once(' ').map_or("", |(_, suffix)| suffix);
    outputs.iter().any(|output| output.matches(suffix))
}

/// The outputs of a step that its pipeline declares to vary.
fn varying_outputs(graph: &Graph, path: &str) -> Vec<PathPattern> {
    let component = graph.resolve_path(path).and_then(|components| components.last().copied());
    let kind = component.map(|component| graph.section(component.section).kind(component.node));
    let Some(NodeKind::Task(task)) = kind else { return Vec::new() };
    graph.task(task).varies.iter().filter_map(|text| PathPattern::new(text).ok()).collect()
}

/// A step by its path, in both runs.
type StepPair<'s> = (&'s Arc<str>, [Option<&'s NodeRecord>; 2]);

/// The steps of two runs, in the order in which they ran.
fn pair_steps<'s>(left: &'s ComparedRun, right: &'s ComparedRun) -> Vec<StepPair<'s>> {
    let paths: BTreeSet<&Arc<str>> = left.steps.keys().chain(right.steps.keys()).collect();
    let pairs =
        paths.into_iter().map(|path| (path, [left, right].map(|side| side.steps.get(path))));
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort_by_key(|(_, pair)| {
        // Steps end before their dependents start.
        let grant_index = |node: &&NodeRecord| node.attempts.first().map(|first| first.grant_index);
        pair.iter().flatten().find_map(|node| grant_index(node).or(node.end_index))
    });
    pairs
}

type Attributes = BTreeMap<String, String>;

/// Adds all names whose texts differ.
fn diff_attributes([left, right]: [Attributes; 2], differences: &mut Vec<Difference>) {
    let names = left.keys().chain(right.keys().filter(|name| !left.contains_key(*name)));
    for name in names {
        let values = [&left, &right].map(|side| side.get(name).cloned());
        if values[0] != values[1] {
            differences.push(Difference { name: name.clone(), values });
        }
    }
}

fn value_attributes(values: &[(Arc<str>, Value)], prefix: &str) -> Attributes {
    let mut attributes = Attributes::new();
    for (name, value) in values.iter().filter(|(name, _)| OutputKind::Parameter.matches(name)) {
        let text = data::replace_references(value, |it| Some(Value::text(&describe_content(it))));
        attributes.insert(format!("{prefix}{name}"), text.raw_json().to_owned());
    }
    for artifact in artifacts_in(values) {
        let mut text = format!("{:.12}", artifact.hash());
        if let Artifact::Tree(tree) = &artifact {
            text += &format!(" ({})", display::format_tree(&tree.tree));
        }
        // Several patterns can match files of one directory.
        let name = format!("{FILE_PREFIX}{}", display::artifact_name(&artifact));
        attributes.entry(name).and_modify(|all| all.extend([", ", &text])).or_insert(text);
    }
    attributes
}

/// Describes data without its name and its location, which comparisons ignore.
fn describe_content(reference: &DataRef) -> String {
    let (hash, size) = (reference.hash(), display::format_bytes(reference.size()));
    match reference {
        DataRef::File { .. } => format!("file {hash:.12} ({size})"),
        DataRef::Dir { tree, .. } => {
            format!("directory {hash:.12} ({})", display::format_tree(tree))
        }
        DataRef::Object { type_name, .. } => format!("{type_name} {hash:.12} ({size})"),
    }
}

fn result_attributes(node: Option<&NodeRecord>) -> Attributes {
    let Some(node) = node else { return Attributes::new() };
    let mut attributes = value_attributes(&node.outputs, "output ");
    for (output, value) in &node.outputs {
        // A returned metric is a value, too.
        let is_metric_only = |name: &str| !attributes.contains_key(&format!("output {name}"));
        if let Some(name) = OutputKind::Metric.name_in(output).filter(|name| is_metric_only(name)) {
            attributes.insert(format!("metric {name}"), value.raw_json().to_owned());
        }
    }
    attributes.insert("state".to_owned(), display::node_status_label(node.status).to_owned());
    attributes
}

fn code_attributes(side: &ComparedRun) -> Attributes {
    let mut attributes = Attributes::new();
    if let Some(code) = side.code.iter().rfind(|code| !code.is_change) {
        attributes.insert(code.kind.clone(), code.identifier.clone());
        if !code.message.is_empty() {
            attributes.insert("uncommitted files".to_owned(), code.message.clone());
        }
    }
    attributes
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::artifact::ArtifactTree;
    use crate::data::TreeRef;
    use crate::graph::Section;
    use crate::ids::{Digest, LogIndex};
    use crate::record::{AttemptRecord, NodeStatus, fixture};

    fn compare(left: &ComparedRun, right: &ComparedRun) -> RunComparison {
        super::compare(left, right, &artifacts::NoListings).unwrap()
    }

    fn compared_run(region: &str, steps: &[(&str, u64, &str)]) -> ComparedRun {
        let mut record = fixture::record();
        record.initial_parameters = vec![("region".into(), Value::text(region))];
        let graph = Graph { sections: vec![Section::default()], ..Graph::default() };
        let mut side = ComparedRun::new(record, graph, Vec::new());
        for (path, ended, output) in steps {
            let mut node =
                NodeRecord { status: NodeStatus::Succeeded, ..fixture::plain_node(path) };
            node.end_index = Some(LogIndex(*ended));
            node.outputs = vec![("rows".into(), Value::text(output))];
            side.push(RunLogEntry::Node(node));
        }
        side
    }

    #[test]
    fn data_is_compared_by_content_and_not_by_location() {
        let side = |root: u8, hash: u8| {
            let (root, hash) = (Digest([root; 32]), Digest([hash; 32]));
            let tree = TreeRef { root, hash, files: 2, size: 3 };
            let mut side = compared_run("eu", &[("load", 1, "")]);
            let output = ArtifactTree { base: "out".into(), tree, is_stored: true }.to_output(hash);
            side.steps.get_mut("load").unwrap().outputs = vec![(output.key, output.value)];
            let data = DataRef::Dir { name: "raw".into(), tree }.to_value();
            side.record.initial_parameters = vec![("data".into(), data)];
            side
        };
        assert_eq!(compare(&side(1, 7), &side(2, 7)), RunComparison::default());
        let comparison = compare(&side(1, 7), &side(2, 8));
        assert_eq!(comparison.inputs[0].name, "parameter data");
        assert_eq!(comparison.steps[0].1[0].name, "file out/");
        let content = |root, hash| data::identity(&side(root, hash).record.initial_parameters[0].1);
        assert!(content(1, 7) == content(2, 7) && content(1, 7) != content(1, 8));
    }

    #[test]
    fn the_first_differing_step_is_listed_first() {
        let mut left = compared_run("eu", &[("z", 3, "1"), ("load", 4, "120"), ("a", 9, "5")]);
        let right = compared_run("us", &[("z", 3, "1"), ("load", 5, "118"), ("a", 8, "6")]);
        let comparison = compare(&left, &right);
        let names: Vec<&str> = comparison.inputs.iter().map(|change| &*change.name).collect();
        assert_eq!(names, ["parameter region"]);
        let steps: Vec<&str> = comparison.steps.iter().map(|(path, _)| &**path).collect();
        assert_eq!(steps, ["load", "a"]);
        let values = [Some("\"120\"".to_owned()), Some("\"118\"".to_owned())];
        assert_eq!(comparison.steps[0].1, [Difference { name: "output rows".to_owned(), values }]);
        assert_eq!(compare(&left, &left), RunComparison::default());

        let mut on_other_worker = right.clone();
        on_other_worker.record = left.record.clone();
        for (side, worker) in [(&mut on_other_worker, "w2"), (&mut left, "w1")] {
            let step = side.steps.get_mut("load").unwrap();
            step.attempts =
                vec![AttemptRecord { worker: worker.into(), ..fixture::attempt(1, None) }];
        }
        let comparison = compare(&left, &on_other_worker);
        let values = [Some("w1".to_owned()), Some("w2".to_owned())];
        let worker = Difference { name: "worker of load".to_owned(), values };
        assert_eq!((comparison.inputs, comparison.environment), (vec![], vec![worker]));
    }
}
