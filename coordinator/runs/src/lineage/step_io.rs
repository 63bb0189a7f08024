//! What each step of a run has read and written, from its record and its trace.
//!
//! Both directions of a lineage search read steps through `Reader`, which caches listings and
//! limits the total work. The record has the declared data: parameters and artifacts. The trace, if
//! there is one, adds the files that the process was observed to read and write.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use dagmar_api::RunLog;
use dagmar_api::artifacts::describe_layer;
use dagmar_diff::recorded_run::path_owner::PathOwner;
use dagmar_diff::recorded_run::recorded_inputs::{
    CredentialPaths, GivenValue, given_values, if_available,
};
use dagmar_diff::recorded_run::{RecordedRun, STEPS_IN_MEMORY_MAX, Steps, environments};
use dagmar_proto::v1::{self, LineageItemKind as Kind};
use dagmar_run_log::NodeRecord;
use dagmar_run_log::RunRecord;
use dagmar_run_log::display::{describe_references, shorten};
use dagmar_storage::BlobSource;
use dagmar_storage::trace::{FileState, Input, Observation, SharedInputs, Trace};
use dagmar_storage::tree::{Layer, LayerContent, Tree};
use dagmar_types::artifact::{Artifact, PathPattern};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::data::{FileContent, FileLocation, display_path};
use dagmar_types::error::Error;
use dagmar_types::formatting::format_count;
use dagmar_types::graph::{Graph, ItemSource, is_inside};
use dagmar_types::ids::Digest;
use dagmar_types::inputs::StepInput;
use dagmar_types::parameter::constant_hash;
use dagmar_types::step_path::format_step_reference;
use dagmar_types::value::Value;

use dagmar_catalog::namespace::{DataFinder, directory_name, layer_at, may_hold_data};

/// The work of one search, in units of about one comparison of a hash.
const WORK_MAX: usize = 100_000_000;
/// So a search reads at most 5,000 runs.
pub(super) const WORK_PER_RUN: usize = 20_000;
pub(super) const WORK_PER_BLOB: usize = 200;
pub(super) const WORK_PER_ENTRY: usize = 10;
/// The files of trees and shared inputs that stay in memory.
const CACHED_FILES_MAX: usize = 1_000_000;
/// How many writers of a parameter are searched for the one that a step got its value from.
const WRITERS_MAX: usize = 1_000;
const VALUE_CHARS_MAX: usize = 200;

/// A file or a directory that a step has read or written.
#[derive(Clone)]
pub(super) struct Data {
    pub(crate) kind: Kind,
    /// Its path and its content.
    pub(crate) layer: Layer,
    /// The patterns of the step's `get`, which select files from a directory. None selects all.
    pub(crate) patterns: Option<Rc<[PathPattern]>>,
    /// The index of the step that has returned it.
    pub(crate) provider: Option<usize>,
}

/// A parameter that a step was given.
pub(super) struct Parameter {
    pub(crate) name: Arc<str>,
    /// None if the step got only an item of it, and its value is not recorded.
    pub(crate) value: Option<Value>,
    /// The index of the step that has returned it; None for a parameter of the run.
    pub(crate) provider: Option<usize>,
}

#[derive(Default)]
pub(super) struct Inputs {
    pub(crate) data: Vec<Data>,
    pub(crate) parameters: Vec<Parameter>,
}

/// What a listed input stands for.
pub(super) enum Origin {
    Data(Data),
    Parameter(Parameter),
    /// Something that no step produces, such as a package.
    Outside,
}

/// A parameter that a map around a step iterates over.
struct Collection<'a> {
    name: &'a str,
    /// None if neither the step nor the run has recorded the value.
    value: Option<&'a Value>,
    /// The dot path of the frame that the step is in, which tells the item that it has got. None if
    /// the collection is a dimension of a matrix.
    item_frame: Option<&'a str>,
}

/// The files and directories in a value.
#[derive(Default)]
struct ValueData {
    layers: Vec<Layer>,
    /// Built when a map iterates over the value.
    items: Option<Items>,
}

/// The files and directories of a collection, grouped by item.
#[derive(Default)]
struct Items {
    /// By the position in a list, as it is written in a path.
    by_index: HashMap<String, Vec<Layer>>,
    /// By the name of a file in a list, or by its path in a directory.
    by_name: HashMap<String, Vec<Layer>>,
}

/// Reads blobs within a budget. A missing or forged blob counts as empty, so that it does not hide
/// all other lineage.
pub(super) struct Reader<'a> {
    pub(crate) source: &'a dyn BlobSource,
    finder: DataFinder<'a>,
    work: usize,
    work_before_run: usize,
    /// Whether a blob of the current run was unavailable.
    lacks_blobs: bool,
    /// Cached lists of files, by the root of a tree or by the blob of shared inputs.
    listings: HashMap<Digest, Rc<[Layer]>>,
    /// The size of `listings`. Each list counts as one more file, which also bounds empty lists.
    cached_files: usize,
    /// The data in the parameters of the current run, by name and value. It is cached because most
    /// steps get the same parameters.
    parameter_data: HashMap<(Arc<str>, Value), ValueData>,
    /// The labels of the current run's frames, by dot path. In a map, the label names the item.
    labels: HashMap<Arc<str>, Arc<str>>,
}

/// `RUN/STEP`
pub(super) fn step_reference(run: &RecordedRun<'_>, step: &NodeRecord) -> String {
    format_step_reference(&run.record.run_id, &step.path)
}

/// Whether an attempt or a trace tells what the step has read. A composite has no trace of its own:
/// it only repeats the outputs of its steps.
pub(super) fn has_recorded_inputs(step: &NodeRecord) -> bool {
    let has_own_trace = step.frame_count == 0 && step.metadata.trace.is_some();
    step.deciding_attempt().is_some() || has_own_trace
}

/// Whether the step has its result from `--use-cached`. Its attempts are then in the other run.
pub(super) fn is_taken_over(step: &NodeRecord) -> bool {
    step.frame_count == 0 && step.attempts.is_empty() && step.metadata.is_cache_hit()
}

/// The path of an input in the project. For a `file` or `dir` parameter, this is the path from
/// which the submitter read it.
pub(super) fn project_path(run: &RecordedRun<'_>, data: &Data) -> PathBuf {
    if data.kind != Kind::Data {
        return data.layer.path.clone();
    }

    let mut origins = run.record.context.data_paths.iter();
    let found = origins.find_map(|(name, origin)| {
        let inner = data.layer.path.strip_prefix(directory_name(name)).ok()?;
        let origin = Path::new(origin);
        // A `file` parameter is at `PARAMETER/NAME`, and its origin already ends with `NAME`. For a
        // `dir` parameter, `inner` is a path inside the origin.
        Some(if origin.ends_with(inner) {
            origin.to_owned()
        } else {
            origin.join(inner)
        })
    });
    found.unwrap_or_else(|| data.layer.path.clone())
}

/// The last step before `index` that has returned `name` with this value, or with any value if
/// `value` is None. The step may be a composite.
fn provider_of(steps: &Steps, index: usize, name: &str, value: Option<&Value>) -> Option<usize> {
    let writers = steps.returning(name);
    let earlier = &writers[..writers.partition_point(|writer| *writer < index)];
    let is_match = |writer: &usize| {
        let mut outputs = steps[*writer].outputs.iter();
        outputs.any(|(key, found)| **key == *name && value.is_none_or(|value| value == found))
    };
    earlier
        .iter()
        .rev()
        .take(WRITERS_MAX)
        .copied()
        .find(is_match)
}

/// Returns the parameters that the maps around a step iterate over, outermost first.
fn collections_around<'a>(
    run: &'a RecordedRun<'_>,
    index: usize,
    given: &'a SortedMap<Arc<str>, GivenValue>,
) -> Result<Vec<Collection<'a>>, Error> {
    let steps = run.steps()?;
    let path: &str = &steps[index].path;
    let composites = run.graph.composites_around(path);
    // A dot path alternates between steps and frames: `a.0.b.1.c` is in `a.0` and `a.0.b.1`.
    let frame_paths = path
        .match_indices('.')
        .skip(1)
        .step_by(2)
        .map(|(end, _)| &path[..end]);

    let mut collections = Vec::new();
    for (composite, frame) in composites.into_iter().zip(frame_paths) {
        let Some(items) = composite.items() else {
            continue;
        };
        for name in items.source_names() {
            let mut value = given.get(name).map(|parameter| &parameter.value);
            let is_returned = provider_of(steps, index, name, None).is_some();
            if value.is_none() && !is_returned {
                value = run.record.initial_value(name);
            }
            let item_frame = matches!(items.source, ItemSource::Parameter(_)).then_some(frame);
            collections.push(Collection {
                name,
                value,
                item_frame,
            });
        }
    }
    Ok(collections)
}

/// The last of these tasks that has put each artifact, by its path and its hash.
pub(super) fn artifact_producers(steps: &[NodeRecord]) -> HashMap<(PathBuf, Digest), usize> {
    let mut producers = HashMap::new();
    for (at, step) in steps.iter().enumerate() {
        if step.frame_count > 0 {
            continue;
        }
        for artifact in &step.artifacts {
            let layer = Layer::from(artifact);
            let hash = hash_of(&layer);
            producers.insert((layer.path, hash), at);
        }
    }
    producers
}

/// The tasks that have returned a parameter: a provider itself, or the steps inside it.
pub(super) fn tasks_behind(steps: &Steps, provider: usize, name: &str) -> Vec<usize> {
    let writers = steps.returning(name);
    let end = writers.partition_point(|writer| *writer <= provider);
    let outer = &steps[provider].path;
    // In `steps`, a composite directly follows the steps inside it.
    writers[..end]
        .iter()
        .rev()
        .copied()
        .take_while(|writer| is_inside(&steps[*writer].path, outer))
        .filter(|writer| steps[*writer].frame_count == 0)
        .collect()
}

/// Adds the tasks that the dynamic functions among `tasks` have called, up to `limit` in all.
pub(super) fn with_their_calls(
    run: &RecordedRun<'_>,
    mut tasks: Vec<usize>,
    limit: usize,
) -> Result<Vec<usize>, Error> {
    let steps = run.steps()?;
    let mut next = 0;
    while next < tasks.len() && tasks.len() < limit {
        let called = steps.called_by(&run.graph, &steps[tasks[next]].path).iter();
        tasks.extend(
            called
                .filter(|step| steps[**step].frame_count == 0)
                .take(limit),
        );
        next += 1;
    }
    tasks.truncate(limit);
    Ok(tasks)
}

/// Connects a step in a call to the dynamic function that has computed its arguments. The name of
/// the function's result stands for that function.
fn caller_as_input(run: &RecordedRun<'_>, steps: &Steps, step: &NodeRecord) -> Option<Parameter> {
    let function = run.graph.caller_of(&step.path)?;
    let result = run.graph.task_at(&function)?.returns.last()?;
    Some(Parameter {
        name: result.name.as_str().into(),
        value: None,
        provider: Some(steps.index_of(&function)?),
    })
}

/// The values that a step may have used, by the names that they had before `with` renamed them.
fn used_values<'a>(
    given: &'a SortedMap<Arc<str>, GivenValue>,
    trace: Option<&Trace>,
) -> SortedMap<Arc<str>, Option<&'a Value>> {
    // Without a complete trace, assume that the step has used every value that it was given.
    let complete_trace = trace.filter(|trace| trace.is_complete());
    let is_used = |name: &str| {
        complete_trace.is_none_or(|trace| {
            let part = StepInput::Parameter(name.to_owned());
            trace.key.parts.contains_key(&part)
        })
    };
    given
        .iter()
        .filter(|(name, _)| is_used(name))
        .map(|(_, parameter)| (parameter.source.clone(), Some(&parameter.value)))
        .collect()
}

impl Data {
    fn new(kind: Kind, layer: Layer) -> Data {
        Data {
            kind,
            layer,
            patterns: None,
            provider: None,
        }
    }

    /// A file that a trace has observed.
    pub fn traced(layer: Layer) -> Data {
        Data::new(
            if layer.path.is_relative() {
                Kind::ProjectFile
            } else {
                Kind::ExternalFile
            },
            layer,
        )
    }

    pub fn hash(&self) -> Digest {
        hash_of(&self.layer)
    }

    /// A file of this directory, if the step has got it.
    pub fn file(&self, inner: &Layer) -> Option<Data> {
        let layer = Layer {
            path: self.layer.path.join(&inner.path),
            content: inner.content.clone(),
        };
        let selects =
            |patterns: &[PathPattern]| patterns.iter().any(|pattern| pattern.matches(&layer.path));
        let is_selected = self.patterns.as_deref().is_none_or(selects);
        is_selected.then(|| Data {
            provider: self.provider,
            ..Data::new(self.kind, layer)
        })
    }

    /// Whether two paths can name one file. A suffix is enough, because the path of an artifact is
    /// relative to the directory of its step.
    pub fn is_named_like(&self, path: &Path) -> bool {
        self.layer.path.ends_with(path) || path.ends_with(&self.layer.path)
    }

    pub fn to_item(&self, credentials: &CredentialPaths) -> v1::LineageItem {
        let name = display_path(&self.layer.path);
        if matches!(self.layer.content, LayerContent::File(_))
            && credentials.contains(&self.layer.path)
        {
            return item(Kind::CredentialFile, name, String::new());
        }
        let artifact = Some(describe_layer(&self.layer));
        v1::LineageItem {
            artifact,
            ..item(self.kind, name, String::new())
        }
    }
}

pub(super) fn hash_of(layer: &Layer) -> Digest {
    match &layer.content {
        LayerContent::File(content) => content.hash,
        LayerContent::Tree(tree) => tree.hash,
    }
}

/// Empty files and directories are all equal, so their content connects no steps of different runs.
pub(super) fn is_empty(hash: Digest) -> bool {
    static EMPTY: std::sync::LazyLock<Digest> = std::sync::LazyLock::new(|| Digest::of(b""));
    hash == *EMPTY
}

pub(super) fn item(kind: Kind, name: String, value: String) -> v1::LineageItem {
    v1::LineageItem {
        kind: kind.into(),
        name,
        value,
        ..Default::default()
    }
}

pub(super) fn value_item(kind: Kind, name: &str, value: Option<&Value>) -> v1::LineageItem {
    let text = value
        .map(|value| describe_references(value).raw_json().to_owned())
        .unwrap_or_default();
    let name = constant_hash(name).map_or(name, |_| "constant");
    item(kind, name.to_owned(), shorten(text, VALUE_CHARS_MAX))
}

/// The returned values and the metrics of a step.
pub(super) fn returned_items(step: &NodeRecord) -> impl Iterator<Item = v1::LineageItem> {
    let outputs = step.outputs.iter();
    let values = outputs.map(|(name, value)| value_item(Kind::Value, name, Some(value)));
    let metrics = step
        .metadata
        .metrics
        .last_values
        .iter()
        .map(|(name, last)| {
            let value = Value::from_raw_json(last.json.as_str());
            value_item(Kind::Metric, name, Some(&value))
        });
    values.chain(metrics)
}

fn traced_file(path: &Path, state: &FileState) -> Option<Layer> {
    let FileState::File {
        hash,
        size,
        is_executable,
    } = *state
    else {
        return None;
    };

    let content = FileContent {
        hash,
        size,
        is_executable,
        location: FileLocation::Unstored,
    };
    Some(Layer {
        path: path.to_owned(),
        content: LayerContent::File(content),
    })
}

fn input_file(Input { path, observed }: &Input) -> Option<Layer> {
    match observed {
        Observation::State(state) => traced_file(path.as_path(), state),
        Observation::Module(hash) => traced_file(
            path.as_path(),
            &FileState::File {
                hash: *hash,
                size: 0,
                is_executable: false,
            },
        ),
        Observation::AbsentOrEmpty | Observation::AbsentOrOwn(_) | Observation::Listing(_) => None,
    }
}

fn credential_and_network_items(trace: &Trace) -> Vec<v1::LineageItem> {
    let mut items = Vec::new();
    for input in &trace.inputs {
        if matches!(input.observed, Observation::State(FileState::Credential(_))) {
            let name = display_path(input.path.as_path());
            items.push(item(Kind::CredentialFile, name, String::new()));
        }
    }
    for address in trace.connections.iter() {
        items.push(item(Kind::Network, address.clone(), String::new()));
    }
    items
}

/// Adds the files of a trace, unless the record has them already.
fn add_traced(data: &mut Vec<Data>, files: impl Iterator<Item = Layer>) {
    let key = |layer: &Layer| {
        (
            hash_of(layer),
            layer.path.file_name().map(ToOwned::to_owned),
        )
    };
    let declared: HashSet<_> = data.iter().map(|known| key(&known.layer)).collect();
    data.extend(
        files
            .filter(|file| !declared.contains(&key(file)))
            .map(Data::traced),
    );
}

impl<'a> Reader<'a> {
    pub fn new(source: &'a dyn BlobSource) -> Self {
        let finder = DataFinder::new(source);
        Reader {
            source,
            finder,
            work: 0,
            work_before_run: 0,
            lacks_blobs: false,
            listings: HashMap::new(),
            cached_files: 0,
            parameter_data: HashMap::new(),
            labels: HashMap::new(),
        }
    }

    pub fn charge(&mut self, work: usize) {
        self.work = self.work.saturating_add(work);
    }

    pub fn is_exhausted(&self) -> bool {
        self.work > WORK_MAX
    }

    /// Whether the current run alone has taken the whole budget.
    pub fn is_exhausted_by_run(&self) -> bool {
        self.work - self.work_before_run > WORK_MAX
    }

    pub fn lacks_blobs(&self) -> bool {
        self.lacks_blobs
    }

    /// Makes a run the current one. None if it is too large.
    pub fn load(&mut self, run_log: RunLog) -> Result<Option<RecordedRun<'a>>, Error> {
        self.work_before_run = self.work;
        self.lacks_blobs = false;
        self.parameter_data.clear();
        self.labels.clear();
        let labels = &mut self.labels;
        let run = RecordedRun::load_if_small(self.source, run_log, &mut |frame| {
            // One label over the limit is kept, so that the check below sees the overflow.
            if labels.len() <= STEPS_IN_MEMORY_MAX {
                labels.insert(frame.path, frame.label);
            }
        })?;
        let Some(run) = run else { return Ok(None) };
        if self.labels.len() > STEPS_IN_MEMORY_MAX {
            return Ok(None);
        }

        self.charge(run.steps()?.len() * WORK_PER_ENTRY);
        Ok(Some(run))
    }

    pub fn trace(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
    ) -> Result<Option<Trace>, Error> {
        if step.metadata.trace.is_none() {
            return Ok(None);
        }
        let trace = run.trace(step)?;
        self.lacks_blobs |= trace.is_none();
        let entries = trace
            .as_ref()
            .map_or(0, |trace| trace.inputs.len() + trace.writes.len());
        self.charge(WORK_PER_BLOB + entries * WORK_PER_ENTRY);
        Ok(trace)
    }

    /// The files of a tree, with paths relative to it, sorted by path.
    pub fn tree(&mut self, root: Digest) -> Result<Rc<[Layer]>, Error> {
        self.cached(root, |source| {
            let tree = Tree::load_root(source, root)?;
            let file = |(path, content): (&Path, &FileContent)| Layer {
                path: path.to_owned(),
                content: LayerContent::File(content.clone()),
            };
            Ok(tree.files().map(file).collect())
        })
    }

    /// The files in a blob of inputs that several traces have in common, such as those of a library.
    pub fn shared_inputs(&mut self, blob: Digest) -> Result<Rc<[Layer]>, Error> {
        self.cached(blob, |source| {
            Ok(SharedInputs::load(source, blob)?
                .inputs
                .iter()
                .filter_map(input_file)
                .collect())
        })
    }

    fn cached(
        &mut self,
        key: Digest,
        load: impl FnOnce(&dyn BlobSource) -> Result<Rc<[Layer]>, Error>,
    ) -> Result<Rc<[Layer]>, Error> {
        if let Some(files) = self.listings.get(&key) {
            return Ok(files.clone());
        }
        self.charge(WORK_PER_BLOB);
        let Some(files) = if_available(load(self.source))? else {
            self.lacks_blobs = true;
            return Ok(Rc::default());
        };
        self.charge(files.len() * WORK_PER_ENTRY);
        self.cached_files += files.len() + 1;
        if self.cached_files > CACHED_FILES_MAX {
            self.listings.clear();
            self.cached_files = files.len();
        }
        self.listings.insert(key, files.clone());
        Ok(files)
    }

    /// The inputs of a step, apart from the shared inputs of its trace.
    pub fn inputs(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        trace: Option<&Trace>,
    ) -> Result<Inputs, Error> {
        let mut inputs = self.inputs_from_parameters(run, index, trace)?;
        inputs
            .data
            .extend(artifacts_got(&run.graph, &run.steps()?[index]));
        if let Some(trace) = trace {
            add_traced(&mut inputs.data, trace.inputs.iter().filter_map(input_file));
        }
        Ok(inputs)
    }

    /// The parameters that a step may have used, and the files and directories in them.
    fn inputs_from_parameters(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        trace: Option<&Trace>,
    ) -> Result<Inputs, Error> {
        let steps = run.steps()?;
        let step = &steps[index];
        let given = given_values(&run.graph, &run.record, step);
        self.charge(given.len() * WORK_PER_ENTRY);

        let mut values = used_values(&given, trace);
        let mut item_frames = HashMap::new();
        for collection in collections_around(run, index, &given)? {
            values.insert(collection.name.into(), collection.value);
            if let Some(frame) = collection.item_frame {
                item_frames.insert(collection.name, frame);
            }
        }

        let mut inputs = Inputs::default();
        inputs.parameters.extend(caller_as_input(run, steps, step));
        for (name, value) in values {
            let provider = provider_of(steps, index, &name, value);
            let item_frame = item_frames.get(&*name).copied();
            let layers = match value {
                Some(value) => self.data_in_parameter(&name, value, item_frame)?,
                None => Vec::new(),
            };

            // A parameter with files is normally represented by those files. If another step has
            // returned it and this step has got all of it, the value connects the two steps as well.
            let is_whole_returned_value = provider.is_some() && item_frame.is_none();
            if layers.is_empty() || is_whole_returned_value {
                inputs.parameters.push(Parameter {
                    name,
                    value: value.cloned(),
                    provider,
                });
            }

            let data = layers.into_iter().map(|layer| Data {
                provider,
                ..Data::new(Kind::Data, layer)
            });
            inputs.data.extend(data);
        }
        Ok(inputs)
    }

    /// Lists all inputs of a step. The files of packages and of the system are summarized.
    pub fn describe(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        Inputs {
            mut data,
            parameters,
        }: Inputs,
        trace: Option<&Trace>,
    ) -> Result<Vec<(v1::LineageItem, Origin)>, Error> {
        if let Some(blob) = trace.and_then(|trace| trace.shared_inputs) {
            data.extend(self.shared_inputs(blob)?.iter().cloned().map(Data::traced));
        }
        self.charge(data.len());

        let mut seen = HashSet::new();
        let mut items = Vec::new();
        let mut packages = SortedSet::new();
        let mut system_files = 0;
        for data in data {
            // A resident process and its step can both have read a file.
            if !seen.insert((data.kind, data.layer.path.clone(), data.hash())) {
                continue;
            }
            let is_traced = matches!(data.kind, Kind::ProjectFile | Kind::ExternalFile);
            match PathOwner::of(&data.layer.path) {
                PathOwner::Package { name, .. } if is_traced => {
                    packages.insert(name);
                }
                PathOwner::PackageIndex | PathOwner::Python | PathOwner::System if is_traced => {
                    system_files += 1;
                }
                _ => items.push((data.to_item(run.credentials()), Origin::Data(data))),
            }
        }

        for parameter in parameters {
            let item = value_item(Kind::Value, &parameter.name, parameter.value.as_ref());
            items.push((item, Origin::Parameter(parameter)));
        }
        if let Some(trace) = trace {
            let mut outside = credential_and_network_items(trace);
            let step = &run.steps()?[index];
            outside.extend(self.environment_items(step, packages, system_files)?);
            items.extend(outside.into_iter().map(|item| (item, Origin::Outside)));
        }
        Ok(items)
    }

    /// One item for each package that a step has read, and one for all files of the system.
    fn environment_items(
        &self,
        step: &NodeRecord,
        packages: SortedSet<String>,
        system_files: u64,
    ) -> Result<Vec<v1::LineageItem>, Error> {
        let environment = environments::of_step(self.source, step);
        let environment = if_available(environment)?.flatten().unwrap_or_default();
        let mut items = Vec::new();
        for name in packages {
            let version = environment
                .python
                .as_ref()
                .and_then(|python| python.packages.get(&name).cloned());
            items.push(item(Kind::Package, name, version.unwrap_or_default()));
        }

        if system_files > 0 {
            let count = format_count(system_files, "file");
            items.push(item(Kind::System, environment.os, count));
        }
        Ok(items)
    }

    /// The files and directories that a step has stored, returned or written.
    pub fn outputs(
        &mut self,
        step: &NodeRecord,
        trace: Option<&Trace>,
    ) -> Result<Vec<Data>, Error> {
        let mut data = self.stored_data(&step.artifacts, &step.outputs)?;
        let writes = trace.iter().flat_map(|trace| &trace.writes);
        add_traced(
            &mut data,
            writes.filter_map(|write| traced_file(write.path.as_path(), &write.state)),
        );
        Ok(data)
    }

    /// The files and directories with which a run has started.
    pub fn initial_data(&mut self, record: &RunRecord) -> Result<Vec<Data>, Error> {
        self.stored_data(
            &record.context.initial_artifacts(),
            &record.initial_parameters,
        )
    }

    fn stored_data(
        &mut self,
        artifacts: &[Artifact],
        values: &[(Arc<str>, Value)],
    ) -> Result<Vec<Data>, Error> {
        let mut data = Vec::from_iter(
            artifacts
                .iter()
                .map(|artifact| Data::new(Kind::Artifact, artifact.into())),
        );
        for (name, value) in values {
            if !may_hold_data(value) {
                continue;
            }
            for layer in self.find_data(name, value)? {
                data.push(Data::new(Kind::Data, layer));
            }
        }
        Ok(data)
    }

    fn find_data(&mut self, name: &str, value: &Value) -> Result<Vec<Layer>, Error> {
        let mut layers = Vec::new();
        let mut add = |place: PathBuf, data| layers.push(layer_at(&place, &data));
        let visited = if_available(self.finder.visit(directory_name(name), value, &mut add))?;
        self.lacks_blobs |= visited.is_none();
        self.charge(layers.len() * WORK_PER_ENTRY);
        Ok(layers)
    }

    /// The files and directories in a parameter. With the dot path of a map's frame, only those in
    /// the item of that frame.
    fn data_in_parameter(
        &mut self,
        name: &Arc<str>,
        value: &Value,
        item_frame: Option<&str>,
    ) -> Result<Vec<Layer>, Error> {
        if !may_hold_data(value) {
            return Ok(Vec::new());
        }
        let key = (name.clone(), value.clone());
        // The entry leaves the cache while it is completed, because that needs `&mut self`.
        let mut data = match self.parameter_data.remove(&key) {
            Some(data) => data,
            None => ValueData {
                layers: self.find_data(name, value)?,
                items: None,
            },
        };

        let layers = match item_frame {
            None => data.layers.clone(),
            Some(frame) => {
                let items = match data.items.take() {
                    Some(items) => items,
                    None => self.group_by_item(&data.layers)?,
                };
                let label = self.labels.get(frame).map_or("", |label| &**label);
                let selected = items.select(frame, label);
                data.items = Some(items);
                selected
            }
        };

        self.charge(layers.len() * WORK_PER_ENTRY);
        self.parameter_data.insert(key, data);
        Ok(layers)
    }

    fn group_by_item(&mut self, layers: &[Layer]) -> Result<Items, Error> {
        let mut items = Items::default();
        for layer in layers {
            // The path is `PARAMETER` for a directory, and `PARAMETER/INDEX/NAME` in a list.
            let mut names = layer.path.iter();
            match (names.nth(1), &layer.content) {
                (Some(index), _) => {
                    let index = index.to_string_lossy();
                    let name = display_path(names.as_path());
                    items
                        .by_index
                        .entry(index.into_owned())
                        .or_default()
                        .push(layer.clone());
                    items.by_name.entry(name).or_default().push(layer.clone());
                }
                (None, LayerContent::Tree(tree)) => {
                    for Layer { path, content } in self.tree(tree.root)?.iter() {
                        let file = Layer {
                            path: layer.path.join(path),
                            content: content.clone(),
                        };
                        items.by_name.insert(display_path(path), vec![file]);
                    }
                }
                (None, LayerContent::File(_)) => {}
            }
        }
        Ok(items)
    }
}

impl Items {
    /// The data of the frame with this dot path, which ends with the index of the item. The label
    /// is the name of the item's file, or a JSON list of names if the frame has a batch of items.
    fn select(&self, frame: &str, label: &str) -> Vec<Layer> {
        let found: Vec<&Vec<Layer>> = match serde_json::from_str::<Vec<String>>(label) {
            Ok(batch) => batch
                .iter()
                .filter_map(|name| self.by_name.get(name))
                .collect(),
            Err(_) => {
                let index = frame.rsplit('.').next().unwrap_or_default();
                self.by_index
                    .get(index)
                    .or(self.by_name.get(label))
                    .into_iter()
                    .collect()
            }
        };
        found.into_iter().flatten().cloned().collect()
    }
}

/// The artifacts that were available to a step's last attempt and that its `get` may select.
fn artifacts_got(graph: &Graph, step: &NodeRecord) -> Vec<Data> {
    let artifacts = step.attempts.last().map(|attempt| &attempt.artifacts);
    let Some(artifacts) = artifacts.filter(|artifacts| !artifacts.is_empty()) else {
        return Vec::new();
    };

    let recorded = |name: &str| step.attempts.last()?.parameter(name).cloned();
    let texts = graph
        .task_at(&step.path)
        .map(|task| task.recorded_input_patterns(&recorded));
    let patterns: Rc<[PathPattern]> = texts
        .iter()
        .flatten()
        .filter_map(|text| PathPattern::new(text).ok())
        .collect();
    let got = artifacts
        .iter()
        .filter(|artifact| patterns.iter().any(|pattern| artifact.may_match(pattern)));
    got.map(|artifact| Data {
        patterns: Some(patterns.clone()),
        ..Data::new(Kind::Artifact, artifact.into())
    })
    .collect()
}
