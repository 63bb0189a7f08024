//! Comparison of two runs: where their results first differ, and which inputs differ.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::code;
use crate::data::{DataFile, Pattern};
use crate::graph::{Graph, NodeKind};
use crate::output::OutputKind;
use crate::value::Value;

use super::description::{self, KIND, ORDER, Parts};
use super::{CodeIdentity, NodeRecord, RunLogEntry, RunRecord, words};

/// The prefix of [`Difference::what`] for a parameter.
pub const PARAMETER: &str = "parameter ";
/// The same for the Python environment of a step.
pub const PACKAGES_OF: &str = "packages of ";
/// The same for the image of a step.
pub const IMAGE_OF: &str = "image of ";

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
    pub what: String,
    pub texts: [Option<String>; 2],
}

/// All differences in causal order: inputs before results.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Comparison {
    /// The parameters and the keys of the pipeline, starting with those of the first differing
    /// step.
    pub given: Vec<Difference>,
    /// Commits, packages, images and workers.
    pub around: Vec<Difference>,
    /// Steps whose results differ, earliest first.
    pub steps: Vec<(Arc<str>, Vec<Difference>)>,
}

/// An output of a step that ran again with the same inputs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    Same,
    Different([Option<String>; 2]),
    /// The pipeline says that it varies.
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
            RunLogEntry::Alike(alike) => {
                let nodes = alike.spread().flat_map(|(_, nodes)| nodes);
                self.steps.extend(nodes.map(|node| (node.path.clone(), node)));
            }
        }
    }
}

pub fn compare(one: &ComparedRun, other: &ComparedRun) -> Comparison {
    let pairs = in_order(one, other);
    let steps = pairs.iter().filter_map(|(path, pair)| {
        let mut found = Vec::new();
        changes(pair.map(result), &mut found);
        if !found.is_empty() {
            let varies = [one, other].map(|side| varying(&side.graph, path)).concat();
            found.retain(|change| !is_among(&varies, &change.what));
        }
        (!found.is_empty()).then(|| ((*path).clone(), found))
    });
    let steps: Vec<_> = steps.collect();
    let first = steps.first().map(|(path, _)| &**path);

    let mut given = Vec::new();
    let parameters = |side: &ComparedRun| spelled(&side.record.parameters_at_start, PARAMETER);
    changes([parameters(one), parameters(other)], &mut given);
    pipelines([&one.graph, &other.graph], first.unwrap_or_default(), &mut given);
    let mut around = Vec::new();
    changes([code(one), code(other)], &mut around);
    compare_environments(&pairs, first, &mut around);
    Comparison { given, around, steps }
}

/// Adds the keys whose texts differ, those of the step `first` before others.
fn pipelines(graphs: [&Graph; 2], first: &str, found: &mut Vec<Difference>) {
    let [one, other] = graphs.map(description::describe);
    let first = general(first);
    let mut paths: Vec<&String> = one.keys().chain(other.keys()).collect();
    // The order of all steps changes also with what one of them needs.
    paths.sort_by_key(|path| (**path != first, path.is_empty(), *path));
    paths.dedup();
    for path in paths {
        let shown = path.replace(".*", "[*]");
        let of =
            |key: &str| if shown.is_empty() { key.to_owned() } else { format!("{key} of {shown}") };
        let [Some(before), Some(now)] = [one.get(path), other.get(path)] else {
            let text = |parts: &Parts| parts.get("command").or(parts.get(KIND)).cloned();
            let texts = [&one, &other].map(|steps| steps.get(path).and_then(text));
            found.push(Difference { what: format!("step {shown}"), texts });
            continue;
        };
        let mut own = Vec::new();
        changes([before.clone(), now.clone()], &mut own);
        own.retain(|change| change.what != ORDER || is_other_order(&change.texts));
        found.extend(own.into_iter().map(|it| Difference { what: of(&it.what), ..it }));
    }
}

/// Whether the same steps are in a different order. New steps are reported separately.
fn is_other_order(texts: &[Option<String>; 2]) -> bool {
    let names = texts.each_ref().map(|text| text.iter().flat_map(|it| it.split(", ")).collect());
    let [one, other]: [Vec<&str>; 2] = names;
    let both = |names: &[&str], others: &[&str]| -> Vec<String> {
        names.iter().filter(|name| others.contains(name)).map(|name| name.to_string()).collect()
    };
    both(&one, &other) != both(&other, &one)
}

/// The path of a step with `*` in place of the numbers of items and iterations.
pub fn general(path: &str) -> String {
    let is_number = |key: &str| key.bytes().all(|byte| byte.is_ascii_digit());
    let parts = path.split('.').enumerate();
    let parts =
        parts.map(|(place, part)| if place % 2 == 1 && is_number(part) { "*" } else { part });
    parts.collect::<Vec<_>>().join(".")
}

/// Adds differences in packages and images up to the first differing step, and in that step's
/// worker.
fn compare_environments(pairs: &[Pair<'_>], first: Option<&str>, found: &mut Vec<Difference>) {
    let mut seen = BTreeSet::new();
    for (path, pair) in pairs {
        let [Some(one), Some(other)] = pair else { continue };
        let mut own = Vec::new();
        changes([identities(one), identities(other)], &mut own);
        own.retain(|change| seen.insert(change.texts.clone()));
        let of = |it: Difference| Difference { what: format!("{} of {path}", it.what), ..it };
        found.extend(own.into_iter().map(of));
        if first == Some(&***path) {
            let worker = |node: &NodeRecord| node.attempts.last().map(|it| it.worker.to_string());
            let texts = [worker(one), worker(other)];
            if texts[0] != texts[1] {
                found.push(Difference { what: format!("worker of {path}"), texts });
            }
            return;
        }
    }
}

/// The code identities that a worker determined for a step, such as the digest of its image.
fn identities(node: &NodeRecord) -> Texts {
    let one = |(name, value): &(Arc<str>, Value)| {
        let kind = match OutputKind::CodeIdentity.name_in(name)? {
            code::IMAGE => "image",
            code::PACKAGES => "packages",
            other => other,
        };
        Some((kind.to_owned(), value.bare()))
    };
    node.outputs.iter().filter_map(one).collect()
}

/// The outputs of one step by name.
type Outputs = Vec<(String, Output)>;

/// All outputs of all steps, in the order in which the steps ran.
pub fn outputs(one: &ComparedRun, other: &ComparedRun) -> Vec<(Arc<str>, Outputs)> {
    let step = |(path, pair): (&Arc<str>, [Option<&NodeRecord>; 2])| {
        let texts = pair.map(result);
        let names: BTreeSet<&String> = texts.iter().flat_map(BTreeMap::keys).collect();
        let varies = varying(&one.graph, path);
        let output = |name: &String| {
            let texts = [&texts[0], &texts[1]].map(|texts| texts.get(name).cloned());
            match () {
                () if texts[0] == texts[1] => Output::Same,
                () if is_among(&varies, name) => Output::Varies,
                () => Output::Different(texts),
            }
        };
        (path.clone(), names.into_iter().map(|name| (name.clone(), output(name))).collect())
    };
    in_order(one, other).into_iter().map(step).collect()
}

/// Whether `value NAME`, `metric NAME` or `file PATH` is one of these outputs.
fn is_among(outputs: &[Pattern], name: &str) -> bool {
    let own = name.split_once(' ').map_or("", |(_, own)| own);
    outputs.iter().any(|output| output.matches(own))
}

/// The outputs of a step that its pipeline declares to vary.
fn varying(graph: &Graph, path: &str) -> Vec<Pattern> {
    let place = graph.way_to(path).and_then(|way| way.last().copied());
    let kind = place.map(|place| graph.section(place.section).kind(place.node));
    let Some(NodeKind::Task(task)) = kind else { return Vec::new() };
    graph.task(task).varies.iter().filter_map(|text| Pattern::new(text).ok()).collect()
}

/// A step by its path, in both runs.
type Pair<'s> = (&'s Arc<str>, [Option<&'s NodeRecord>; 2]);

/// The steps of two runs, in the order in which they ran.
fn in_order<'s>(one: &'s ComparedRun, other: &'s ComparedRun) -> Vec<Pair<'s>> {
    let paths: BTreeSet<&Arc<str>> = one.steps.keys().chain(other.steps.keys()).collect();
    let pairs = paths.into_iter().map(|path| (path, [one, other].map(|side| side.steps.get(path))));
    let mut pairs: Vec<_> = pairs.collect();
    pairs.sort_by_key(|(_, pair)| {
        // Steps end before their dependents start.
        let began = |node: &&NodeRecord| node.attempts.first().map(|first| first.granted);
        pair.iter().flatten().find_map(|node| began(node).or(node.ended))
    });
    pairs
}

type Texts = BTreeMap<String, String>;

/// Adds all names whose texts differ.
fn changes([one, other]: [Texts; 2], found: &mut Vec<Difference>) {
    let names = one.keys().chain(other.keys().filter(|name| !one.contains_key(*name)));
    for name in names {
        let texts = [&one, &other].map(|side| side.get(name).cloned());
        if texts[0] != texts[1] {
            found.push(Difference { what: name.clone(), texts });
        }
    }
}

fn spelled(values: &[(Arc<str>, Value)], kind: &str) -> Texts {
    let spelled = |(name, value): &(Arc<str>, Value)| match DataFile::read(name, value) {
        Some(file) => (format!("file {}", file.path), format!("{:.12}", file.blob)),
        None => (format!("{kind}{name}"), value.spelled().to_owned()),
    };
    values.iter().filter(|(name, _)| !OutputKind::of(name).is_log_only()).map(spelled).collect()
}

fn result(node: Option<&NodeRecord>) -> Texts {
    let Some(node) = node else { return Texts::new() };
    let mut texts = spelled(&node.outputs, "value ");
    for (output, value) in &node.outputs {
        // A returned metric is a value, too.
        let is_alone = |name: &str| !texts.contains_key(&format!("value {name}"));
        if let Some(name) = OutputKind::Metric.name_in(output).filter(|name| is_alone(name)) {
            texts.insert(format!("metric {name}"), value.spelled().to_owned());
        }
    }
    texts.insert("state".to_owned(), words::node_status(node.status).to_owned());
    texts
}

fn code(side: &ComparedRun) -> Texts {
    let mut texts = Texts::new();
    if let Some(code) = side.code.last() {
        texts.insert(code.kind.clone(), code.identifier.clone());
        if !code.message.is_empty() {
            texts.insert("files that are not committed".to_owned(), code.message.clone());
        }
    }
    texts
}

#[cfg(test)]
mod tests {
    use crate::graph::Section;
    use crate::ids::LogIndex;
    use crate::record::{AttemptRecord, NodeStatus, fixture};

    use super::*;

    fn side(region: &str, steps: &[(&str, u64, &str)]) -> ComparedRun {
        let mut record = fixture::record();
        record.parameters_at_start = vec![("region".into(), Value::text(region))];
        let graph = Graph { sections: vec![Section::default()], ..Graph::default() };
        let mut side = ComparedRun::new(record, graph, Vec::new());
        for (path, ended, output) in steps {
            let mut node =
                NodeRecord { status: NodeStatus::Succeeded, ..fixture::plain_node(path) };
            node.ended = Some(LogIndex(*ended));
            node.outputs = vec![("rows".into(), Value::text(output))];
            side.push(RunLogEntry::Node(node));
        }
        side
    }

    #[test]
    fn the_first_differing_step_is_listed_first() {
        let mut one = side("eu", &[("z", 3, "1"), ("load", 4, "120"), ("a", 9, "5")]);
        let other = side("us", &[("z", 3, "1"), ("load", 5, "118"), ("a", 8, "6")]);
        let found = compare(&one, &other);
        let names: Vec<&str> = found.given.iter().map(|change| &*change.what).collect();
        assert_eq!(names, ["parameter region"]);
        let steps: Vec<&str> = found.steps.iter().map(|(path, _)| &**path).collect();
        assert_eq!(steps, ["load", "a"]);
        let texts = [Some("\"120\"".to_owned()), Some("\"118\"".to_owned())];
        assert_eq!(found.steps[0].1, [Difference { what: "value rows".to_owned(), texts }]);
        assert_eq!(compare(&one, &one), Comparison::default());

        let mut elsewhere = other.clone();
        elsewhere.record = one.record.clone();
        for (side, worker) in [(&mut elsewhere, "w2"), (&mut one, "w1")] {
            let step = side.steps.get_mut("load").unwrap();
            step.attempts =
                vec![AttemptRecord { worker: worker.into(), ..fixture::attempt(1, None) }];
        }
        let found = compare(&one, &elsewhere);
        let texts = [Some("w1".to_owned()), Some("w2".to_owned())];
        let worker = Difference { what: "worker of load".to_owned(), texts };
        assert_eq!((found.given, found.around), (vec![], vec![worker]));
    }
}
