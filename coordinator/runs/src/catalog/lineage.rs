//! Lineage: which steps produced a file or directory, from which inputs, and which steps consumed it.

use std::collections::{BTreeMap, HashMap};
use std::fs::File;
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use dagmar_api::artifacts::describe_layer;
use dagmar_api::{RunLog, RunService};
use dagmar_common::artifact::{Artifact, PathPattern};
use dagmar_common::data::{DataRef, FileContent, FileLocation, TreeRef, display_path};
use dagmar_common::error::{Code, Error, sanitize};
use dagmar_common::graph::{Graph, NodeKind, is_inside};
use dagmar_common::ids::Digest;
use dagmar_common::output::OutputKind;
use dagmar_common::record::run_filter::ListRunsQuery;
use dagmar_common::record::{FrameRecord, NodeRecord, RunLogEntry, unfold};
use dagmar_common::step_path::format_step_path;
use dagmar_common::value::Value;
use dagmar_proto::v1;
use dagmar_storage::tree::{self, Entry, EntryKind, Found, Layer, LayerContent, Tree, Walk};
use dagmar_storage::{BlobSource, hash};

use super::namespace::{DataFinder, directory_name, layer_at, may_hold_data};
use crate::steps::task_at;

/// A shorter prefix would match unrelated files.
const PREFIX_DIGITS_MIN: usize = 6;
/// There is no index of artifacts, so a page bounds the number of run logs that one call reads.
const RUNS_PER_PAGE: usize = 200;
const STEPS_PER_PAGE: u64 = 10_000;
/// The copies of a file that are remembered for one tree.
const MATCHES_PER_TREE_MAX: usize = 1_000;
const INPUTS_MAX: usize = 100;

/// The directories of Dagmar and git, which a stored directory does not include.
pub(super) const CONTROL_DIRS: [&str; 2] = [".dagmar", ".git"];

type Values = [(Arc<str>, Value)];

/// The lineage in all runs, oldest first, and the number of steps that were omitted.
pub fn collect(
    service: &dyn RunService,
    sha256_prefix: &str,
) -> Result<(Vec<v1::RunLineage>, u64), Error> {
    let (mut runs, mut omitted, mut page_token) = (Vec::new(), 0, String::new());
    loop {
        let request = v1::GetLineageRequest { sha256_prefix: sha256_prefix.to_owned(), page_token };
        let page = service.lineage(request)?;
        runs.extend(page.runs);
        omitted += page.omitted_step_count;
        page_token = page.next_page_token;
        if page_token.is_empty() {
            runs.reverse();
            return Ok((runs, omitted));
        }
    }
}

/// The hash that a local file or directory would have in the catalog.
pub fn hash_local(path: &Path) -> Result<Digest, Error> {
    let content_of = |path: &Path| {
        let read = File::open(path).and_then(|file| Ok((file.metadata()?, hash(file)?)));
        let (metadata, hash) = read.map_err(|error| Error::storage("read", path, &error))?;
        let (size, is_executable) = (metadata.len(), metadata.mode() & 0o100 != 0);
        Ok::<_, Error>(FileContent { hash, size, is_executable, location: FileLocation::Unstored })
    };
    if !path.is_dir() {
        return Ok(content_of(path)?.hash);
    }
    let (mut walk, mut entries) = (Walk::new(path), Vec::new());
    walk.excluded = &CONTROL_DIRS;
    walk.may_follow = Box::new(|_| true);
    for found in walk {
        let (name, found) = found?;
        let kind = match found {
            Found::File => EntryKind::File(content_of(&path.join(&name))?),
            Found::Link(target) => EntryKind::Link(target.into()),
            Found::EmptyDir => EntryKind::EmptyDir,
            Found::Unsupported(reason) => return Err(reason.error(&name)),
        };
        entries.push(Entry { path: name.into(), kind });
    }
    Ok(Tree::new(entries)?.hash())
}

pub(crate) fn search(
    service: &dyn RunService,
    source: &dyn BlobSource,
    request: &v1::GetLineageRequest,
) -> Result<v1::GetLineageResponse, Error> {
    let mut search = Search {
        source,
        prefix: parse_prefix(&request.sha256_prefix)?,
        finder: DataFinder::new(source),
        trees: HashMap::new(),
        parameters: HashMap::new(),
        steps: 0,
    };
    let page_token = request.page_token.clone();
    let page =
        service.list(&ListRunsQuery { limit: RUNS_PER_PAGE, page_token, ..Default::default() })?;
    let mut runs = Vec::new();
    for run in page.runs.iter().map(|run| &run.run_id) {
        let lineage = match service.run_log(run) {
            // It was removed after it had been listed.
            Err(error) if error.code == Code::NotFound => continue,
            run_log => search.run(run_log?)?,
        };
        if !lineage.producers.is_empty() || !lineage.consumers.is_empty() {
            runs.push(lineage);
        }
    }
    let omitted_step_count = search.steps.saturating_sub(STEPS_PER_PAGE);
    Ok(v1::GetLineageResponse { runs, next_page_token: page.next_page_token, omitted_step_count })
}

struct Search<'a> {
    source: &'a dyn BlobSource,
    /// Hexadecimal digits, as numbers.
    prefix: Vec<u8>,
    finder: DataFinder<'a>,
    /// The matching files in each tree that has been read, by its root.
    trees: HashMap<Digest, Rc<[Entry]>>,
    /// The data in the parameters of the current run, which most of its steps repeat.
    parameters: HashMap<(Arc<str>, String), Rc<Data>>,
    /// The number of matching steps so far.
    steps: u64,
}

/// The files and directories in one artifact or parameter.
#[derive(Default)]
struct Data {
    /// The first [`INPUTS_MAX`].
    layers: Vec<Layer>,
    count: u64,
    /// Where the searched content is.
    matches: Vec<Layer>,
}

impl Search<'_> {
    fn run(&mut self, run_log: RunLog) -> Result<v1::RunLineage, Error> {
        self.parameters.clear();
        let (graph, initial) = (run_log.decode_graph()?, &run_log.record.initial_parameters);
        let initial: Vec<_> =
            initial.iter().filter(|(key, value)| may_hold_data(key, value)).cloned().collect();
        let run_id = run_log.record.run_id.to_string();
        let mut lineage = v1::RunLineage { run_id, ..Default::default() };
        if let artifact @ Some(_) = self.first_match(&initial)? {
            lineage.producers.push(v1::ArtifactProducer { artifact, ..Default::default() });
        }
        let mut frames: Vec<FrameRecord> = Vec::new();
        for entry in run_log.entries {
            unfold(entry?, &mut |entry| {
                match entry {
                    RunLogEntry::Frame(frame) => {
                        frames.retain(|outer| is_inside(&frame.path, &outer.path));
                        frames.push(frame);
                    }
                    // A composite repeats the outputs of its steps.
                    RunLogEntry::Node(step) if step.frame_count == 0 => {
                        frames.retain(|outer| is_inside(&step.path, &outer.path));
                        self.step(&graph, &initial, &frames, &step, &mut lineage)?;
                    }
                    RunLogEntry::Node(_) | RunLogEntry::Repeated(_) => {}
                }
                Ok::<(), Error>(())
            })?;
        }
        Ok(lineage)
    }

    fn step(
        &mut self,
        graph: &Graph,
        initial: &Values,
        frames: &[FrameRecord],
        step: &NodeRecord,
        lineage: &mut v1::RunLineage,
    ) -> Result<(), Error> {
        let (mut inputs, mut is_consumer) = (Vec::new(), false);
        for (key, value) in &received_values(graph, initial, step) {
            let Some(data) = self.data(key, value)? else { continue };
            if !data.matches.is_empty() {
                is_consumer |= if OutputKind::File.matches(key) {
                    gets_any(graph, step, &data.matches)
                } else {
                    receives_any(graph, frames, key, value, &data.matches)
                };
            }
            inputs.push(data);
        }
        let artifact = self.first_match(&step.outputs)?;
        self.steps += u64::from(artifact.is_some() || is_consumer);
        if self.steps > STEPS_PER_PAGE {
            return Ok(());
        }
        if is_consumer {
            lineage.consumers.push(format_step_path(&step.path));
        }
        if artifact.is_some() {
            let count: u64 = inputs.iter().map(|data| data.count).sum();
            let layers = inputs.iter().flat_map(|data| &data.layers).take(INPUTS_MAX);
            lineage.producers.push(v1::ArtifactProducer {
                step: format_step_path(&step.path),
                artifact,
                inputs: layers.map(describe_layer).collect(),
                omitted_input_count: count.saturating_sub(INPUTS_MAX as u64),
            });
        }
        Ok(())
    }

    fn first_match(&mut self, values: &Values) -> Result<Option<v1::Artifact>, Error> {
        for (key, value) in values {
            if let Some(found) = self.data(key, value)?.as_ref().and_then(|it| it.matches.first()) {
                return Ok(Some(describe_layer(found)));
            }
        }
        Ok(None)
    }

    fn data(&mut self, key: &Arc<str>, value: &Value) -> Result<Option<Rc<Data>>, Error> {
        if let Some(artifact) = Artifact::from_output(key, value) {
            return self.examine(vec![Layer::from(&artifact)]).map(Some);
        }
        if !may_hold_data(key, value) {
            return Ok(None);
        }
        let identity = (key.clone(), value.raw_json().to_owned());
        if let Some(data) = self.parameters.get(&identity) {
            return Ok(Some(data.clone()));
        }
        let mut layers = Vec::new();
        let mut add = |place: PathBuf, data| layers.push(layer_at(&place, &data));
        ignore_unreadable(self.finder.visit(directory_name(key), value, &mut add))?;
        let data = self.examine(layers)?;
        self.parameters.insert(identity, data.clone());
        Ok(Some(data))
    }

    fn examine(&mut self, mut layers: Vec<Layer>) -> Result<Rc<Data>, Error> {
        let mut matches = Vec::new();
        for layer in &layers {
            match &layer.content {
                LayerContent::File(FileContent { hash, .. })
                | LayerContent::Tree(TreeRef { hash, .. })
                    if has_prefix(*hash, &self.prefix) =>
                {
                    matches.push(layer.clone());
                }
                LayerContent::Tree(tree) if matches.len() < MATCHES_PER_TREE_MAX => {
                    matches.extend(self.files_in(tree.root)?.iter().filter_map(|entry| {
                        let content = LayerContent::File(entry.content()?.clone());
                        Some(Layer { path: layer.path.join(&entry.path), content })
                    }));
                }
                LayerContent::File(_) | LayerContent::Tree(_) => {}
            }
        }
        let count = layers.len() as u64;
        layers.truncate(INPUTS_MAX);
        layers.shrink_to_fit();
        Ok(Rc::new(Data { layers, count, matches }))
    }

    fn files_in(&mut self, root: Digest) -> Result<Rc<[Entry]>, Error> {
        if let Some(files) = self.trees.get(&root) {
            return Ok(files.clone());
        }
        let mut files = Vec::new();
        ignore_unreadable(tree::for_each_entry(self.source, root, Path::new(""), &mut |entry| {
            let is_match = entry.content().is_some_and(|it| has_prefix(it.hash, &self.prefix));
            if is_match && files.len() < MATCHES_PER_TREE_MAX {
                files.push(entry);
            }
            Ok(())
        }))?;
        Ok(self.trees.entry(root).or_insert(files.into()).clone())
    }
}

/// The artifacts and parameters of a step's last attempt.
fn received_values(
    graph: &Graph,
    initial: &Values,
    step: &NodeRecord,
) -> BTreeMap<Arc<str>, Value> {
    let Some(attempt) = step.attempts.last() else { return BTreeMap::new() };
    let has_arguments = task_at(graph, &step.path).is_some_and(|task| task.arguments.is_some());
    initial.iter().filter(|_| !has_arguments).chain(&attempt.parameters).cloned().collect()
}

/// Whether a step gets one of these files of a parameter. An item of a map over that parameter gets
/// only its own.
fn receives_any(
    graph: &Graph,
    frames: &[FrameRecord],
    name: &str,
    value: &Value,
    matches: &[Layer],
) -> bool {
    let Some((frame, index)) = frames.iter().find_map(|it| Some((it, item_of(graph, it, name)?)))
    else {
        return true;
    };
    let collection = directory_name(name);
    // A label has the name of the item's file, or a list of names for a batch.
    let batch = serde_json::from_str::<Vec<String>>(&frame.label).ok();
    let is_directory = DataRef::from_value(value).is_some();
    if batch.is_none() && !is_directory {
        let element = collection.join(index);
        return matches.iter().any(|layer| layer.path.starts_with(&element));
    }
    let names = batch.unwrap_or_else(|| vec![frame.label.to_string()]);
    matches.iter().any(|layer| {
        // Elements of a list have their index and a name, and files of a directory only a name.
        let skipped = if is_directory { 1 } else { 2 };
        let inner = display_path(&layer.path.iter().skip(skipped).collect::<PathBuf>());
        layer.path == collection || names.contains(&inner)
    })
}

/// The key of a frame, if it belongs to a map over this parameter.
fn item_of<'f>(graph: &Graph, frame: &'f FrameRecord, parameter: &str) -> Option<&'f str> {
    let (path, key) = frame.path.rsplit_once('.')?;
    let last = graph.resolve_path(path)?.pop()?;
    let NodeKind::Composite(node) = graph.section(last.section).kind(last.node) else {
        return None;
    };
    graph.composite(node).items()?.source_names().any(|name| name == parameter).then_some(key)
}

/// Whether the `get` patterns of a step select one of these files, or a part of a directory.
fn gets_any(graph: &Graph, step: &NodeRecord, matches: &[Layer]) -> bool {
    let recorded = |name: &str| step.attempts.last()?.parameter(name).cloned();
    let patterns = task_at(graph, &step.path).map(|task| task.recorded_input_patterns(&recorded));
    patterns.iter().flatten().filter_map(|text| PathPattern::new(text).ok()).any(|pattern| {
        matches.iter().any(|layer| match layer.content {
            LayerContent::File(_) => pattern.matches(&layer.path),
            LayerContent::Tree(_) => layer.overlaps(Path::new(pattern.base())),
        })
    })
}

/// One run with a missing or forged listing must not hide the lineage in all others.
fn ignore_unreadable(result: Result<(), Error>) -> Result<(), Error> {
    match result {
        Err(error) if matches!(error.code, Code::NotFound | Code::BadProject) => Ok(()),
        result => result,
    }
}

fn has_prefix(hash: Digest, prefix: &[u8]) -> bool {
    let digits = hash.0.into_iter().flat_map(|byte| [byte >> 4, byte & 0xf]);
    digits.take(prefix.len()).eq(prefix.iter().copied())
}

fn parse_prefix(text: &str) -> Result<Vec<u8>, Error> {
    let digits: Option<Vec<u8>> = text.chars().map(|it| Some(it.to_digit(16)? as u8)).collect();
    digits.filter(|digits| digits.len() >= PREFIX_DIGITS_MIN).ok_or_else(|| {
        let detail = format!("a hash prefix needs at least {PREFIX_DIGITS_MIN} hexadecimal digits");
        Error::new(Code::NotFound, format!("{} is neither a file nor a hash", sanitize(text)))
            .with_detail(detail)
            .with_help("dagmar catalog lineage RUN:PATH")
    })
}
