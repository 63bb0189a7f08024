//! The one directory in which users see the data of a run or a step.
//!
//! Artifacts are at their own paths, overlaid as a later step would see them. Data in parameters
//! lies beneath them: a directory or an object at the parameter's name, a file in a directory of
//! that name, and the elements of a list at their indices. The scratch files of the failed step
//! `each.3.fit` are in `scratch/each/3/fit`.
//!
//! Files and trees are stacked in layers, and later ones hide earlier ones. An element of the
//! parameter `models` has a place such as `models/3`. This namespace of paths is unrelated to the
//! namespaces that teams own in a cluster.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use dagmar_api::{RunLog, StepFilter};
use dagmar_run_log::{NodeRecord, RunLogEntry, ShownFile};
use dagmar_storage::BlobSource;
use dagmar_storage::tree::{Layer, LayerContent};
use dagmar_types::artifact::Artifact;
use dagmar_types::collections::SortedMap;
use dagmar_types::data::{self, DataRef, TreeRef};
use dagmar_types::error::{Code, Error};
use dagmar_types::graph::{Graph, NodeKind, REDUCER_FRAME, is_inside};
use dagmar_types::ids::Digest;
use dagmar_types::json_scan::{self, Token};
use dagmar_types::large_value;
use dagmar_types::limits::{PIPELINE_DEPTH_MAX, TREE_PATH_BYTES_MAX};
use dagmar_types::parameter::constant_hash;
use dagmar_types::scope::Scope;
use dagmar_types::scratch_files;
use dagmar_types::tagged::Tag;
use dagmar_types::value::Value;

/// The limit for one query on the text of large values plus the paths of the references found.
const EXPANDED_BYTES_MAX: usize = 128 << 20;
/// The nesting of lists and objects that [`Value::parse`] accepts.
const NESTING_MAX: usize = 128;

#[derive(Default)]
pub(super) struct Namespace {
    /// The lowest precedence first.
    pub(crate) layers: Vec<Layer>,
    /// The scratch files of failed steps. They are no results, so they are not among the `layers`.
    pub(crate) scratch_layers: Vec<Layer>,
    /// From the place of each file parameter to the path of its file: `data` to `data/input.csv`.
    pub(crate) file_parameters: HashMap<PathBuf, PathBuf>,
    /// The contents that are Python objects.
    pub(crate) objects: HashSet<Digest>,
}

/// What one step has stored.
struct StepData {
    /// A dot path; empty for the parameters of the run.
    step: Arc<str>,
    position: StepPosition,
    outputs: Vec<(Arc<str>, Value)>,
    artifacts: Vec<Artifact>,
    scratch_files: Option<TreeRef>,
}

/// Where a step is in its run, which decides the precedence and the places of its outputs.
#[derive(Default)]
struct StepPosition {
    /// For `each.3.fit`: the rank of `each` in its section, 3, and the rank of `fit`. Of two steps,
    /// the one with the greater `order` has precedence.
    order: Vec<u32>,
    /// The indices of the enclosing map items as directories: `3/0` for `each.3.folds.0.fit`.
    items: PathBuf,
    /// The length of the prefix of `order` that identifies the outermost of those maps. None if
    /// `items` is empty.
    map_prefix_len: Option<usize>,
}

/// The values that make up a parameter: one, or one for each item of a map.
#[derive(Default)]
struct Parameter {
    /// The [`StepPosition::order`] of the step or map that wrote the parameter.
    writer: Vec<u32>,
    is_from_items: bool,
    /// By the [`StepPosition::items`] of the step that returned the value.
    values: SortedMap<PathBuf, Value>,
}

impl Namespace {
    /// Loads what is at, above or below `path`. `step` is a dot path.
    pub fn load(
        source: &dyn BlobSource,
        run_log: RunLog,
        step: Option<&str>,
        path: &Path,
    ) -> Result<Namespace, Error> {
        let mut steps = Vec::new();
        if step.is_none() {
            steps.push(StepData {
                step: Arc::default(),
                position: StepPosition::default(),
                outputs: run_log.record.initial_parameters.clone(),
                artifacts: run_log.record.context.initial_artifacts(),
                scratch_files: None,
            });
        }
        steps.extend(steps_with_data(run_log, step)?);
        steps.sort_by(|a, b| a.position.order.cmp(&b.position.order));

        // Apply the outputs in order of precedence, so that the last writer of a parameter wins.
        let mut namespace = Namespace::default();
        let mut artifacts = Vec::new();
        let mut parameters = SortedMap::<_, Parameter>::new();
        for data in steps {
            let scratch = data
                .scratch_files
                .map(|tree| scratch_layer(&data.step, tree));
            namespace
                .scratch_layers
                .extend(scratch.filter(|layer| layer.overlaps(path)));
            for artifact in &data.artifacts {
                if artifact.overlaps(path) {
                    artifacts.push(Layer::from(artifact));
                }
            }
            for (name, value) in data.outputs {
                if may_hold_data(&value) {
                    parameters
                        .entry(name)
                        .or_default()
                        .write(&data.position, value);
                }
            }
        }

        let mut finder = DataFinder::new(source);
        for (name, parameter) in parameters {
            for (items, value) in parameter.values {
                let place: PathBuf = directory_name(&name).iter().chain(&items).collect();
                if place.starts_with(path) || path.starts_with(&place) {
                    finder.visit(place, &value, &mut |place, data| {
                        namespace.add(place, &data)
                    })?;
                }
            }
        }

        // Artifacts come last, so that they hide parameter data at the same path.
        namespace.layers.extend(artifacts);
        namespace.remove_repeated_trees();
        Ok(namespace)
    }

    /// Adds the scratch files of failed steps, beneath everything else.
    pub fn with_scratch_files(mut self) -> Namespace {
        self.layers.splice(..0, self.scratch_layers.drain(..));
        self
    }

    /// Loads what a step with this scope sees at, above or below any of `paths`.
    pub fn of_scope(
        source: &dyn BlobSource,
        scope: &Scope,
        paths: &[&Path],
    ) -> Result<Namespace, Error> {
        let is_wanted = |place: &Path| {
            paths
                .iter()
                .any(|path| place.starts_with(path) || path.starts_with(place))
        };

        let mut namespace = Namespace::default();
        let mut finder = DataFinder::new(source);
        for (name, value) in scope.flatten() {
            let place = directory_name(&name);
            if is_wanted(&place) && may_hold_data(&value) {
                finder.visit(place, &value, &mut |place, data| {
                    namespace.add(place, &data)
                })?;
            }
        }

        let artifacts = scope.artifacts_where(&|artifact| is_wanted(Path::new(artifact.path())));
        namespace.layers.extend(artifacts.iter().map(Layer::from));
        Ok(namespace)
    }

    pub fn of_shown_files(files: Vec<ShownFile>) -> Namespace {
        let mut namespace = Namespace::default();
        for ShownFile {
            path,
            content,
            is_object,
        } in files
        {
            if is_object {
                namespace.objects.insert(content.hash);
            }
            namespace.layers.push(Layer {
                path,
                content: LayerContent::File(content),
            });
        }
        namespace
    }

    fn add(&mut self, place: PathBuf, data: &DataRef) {
        let layer = layer_at(&place, data);
        match data {
            DataRef::File { .. } => {
                self.file_parameters.insert(place, layer.path.clone());
            }
            DataRef::Object { blob, .. } => {
                self.objects.insert(*blob);
            }
            DataRef::Dir { .. } => {}
        }
        self.layers.push(layer);
    }

    /// A composite repeats the trees of its steps, and only the last occurrence matters.
    fn remove_repeated_trees(&mut self) {
        let mut seen = HashSet::new();
        self.layers.reverse();
        self.layers.retain(|layer| match layer.content {
            LayerContent::Tree(tree) => seen.insert((layer.path.clone(), tree.root)),
            LayerContent::File(_) => true,
        });
        self.layers.reverse();
    }
}

impl Parameter {
    /// Must be called in ascending [`StepPosition::order`].
    fn write(&mut self, position: &StepPosition, value: Value) {
        let is_item = position.map_prefix_len.is_some();
        let writer = match position.map_prefix_len {
            Some(length) => &position.order[..length],
            None => position.order.as_slice(),
        };

        // The items of one map each add a value. Any other writer replaces the whole parameter.
        if self.writer != writer || self.is_from_items != is_item {
            *self = Parameter {
                writer: writer.to_vec(),
                is_from_items: is_item,
                values: SortedMap::new(),
            };
        }

        // The value replaces those above and below it. For example, the value of item `1/0`
        // replaces the list that the inner map has returned at `1`.
        for above in position.items.ancestors() {
            self.values.remove(above);
        }
        let below: Vec<PathBuf> = self
            .values
            .range(position.items.clone()..)
            .map(|(items, _)| items.clone())
            .take_while(|items| items.starts_with(&position.items))
            .collect();
        for items in below.iter() {
            self.values.remove(items);
        }
        self.values.insert(position.items.clone(), value);
    }
}

/// The steps at or inside `selected` that have artifacts, or data in their outputs. Steps inside
/// maps are included, so that finished items show their data while the map runs or after it fails.
fn steps_with_data(run_log: RunLog, selected: Option<&str>) -> Result<Vec<StepData>, Error> {
    let graph = run_log.decode_graph()?;
    let mut steps = Vec::new();
    let mut filter = StepFilter::new(selected.map(str::to_owned), None);

    // The number of frames around the selected step. A dot path alternates between steps and
    // frames.
    let selected_depth = selected.map_or(0, |path| path.split('.').count() / 2);
    let mut add = |mut node: NodeRecord| {
        if has_data(&node) && selected.is_none_or(|selected| is_inside(&node.path, selected)) {
            node.outputs.retain(|(_, value)| may_hold_data(value));
            steps.push(StepData {
                position: StepPosition::of(&graph, &node.path, selected_depth),
                step: node.path,
                outputs: node.outputs,
                artifacts: node.artifacts,
                scratch_files: node.metadata.kept_scratch_files(),
            });
        }
    };

    for entry in run_log.entries {
        filter.apply(entry?, &mut |entry| {
            match entry {
                RunLogEntry::Node(node) => add(node),
                RunLogEntry::Repeated(folded) if folded.nodes.iter().any(has_data) => {
                    for node in folded.unfold().flat_map(|(_, nodes)| nodes) {
                        add(node);
                    }
                }
                RunLogEntry::Repeated(_) | RunLogEntry::Frame(_) => {}
            }
            Ok::<(), Error>(())
        })?;
    }
    filter.check_found(&run_log.record.run_id)?;
    Ok(steps)
}

fn has_data(node: &NodeRecord) -> bool {
    node.outputs.iter().any(|(_, value)| may_hold_data(value))
        || !node.artifacts.is_empty()
        || node.metadata.kept_scratch_files().is_some()
}

impl StepPosition {
    /// The outermost `selected_depth` frames add nothing to `items`: a user who selects
    /// `each.3.fit` sees its output at `model`, not at `model/3`.
    fn of(graph: &Graph, path: &str, selected_depth: usize) -> StepPosition {
        // The graph may lack a generated step, so use the longest prefix of the path that it has.
        let parents = path.rmatch_indices('.').map(|(end, _)| &path[..end]);
        let components = std::iter::once(path)
            .chain(parents)
            .find_map(|prefix| graph.resolve_path(prefix))
            .unwrap_or_default();

        let mut position = StepPosition::default();
        for (depth, component) in components.iter().enumerate() {
            let section = graph.section(component.section);
            position.order.push(section.rank(component.node));
            let NodeKind::Composite(composite) = section.kind(component.node) else {
                break;
            };
            if depth + 1 == components.len() {
                break;
            }

            let is_item = graph.composite(composite).is_map() && component.frame != REDUCER_FRAME;
            if is_item && depth >= selected_depth {
                position.map_prefix_len.get_or_insert(position.order.len());
                position.items.push(component.frame.to_string());
            }
            position.order.push(component.frame);
        }
        position
    }
}

fn scratch_layer(step: &str, tree: TreeRef) -> Layer {
    let content = LayerContent::Tree(tree);
    let mut path = PathBuf::from(scratch_files::DIRECTORY);
    path.extend(step.split('.').map(directory_name));
    Layer { path, content }
}

/// Whether an output may refer to files or directories. Any large value may, since its text is in a
/// blob that is not read here.
pub fn may_hold_data(value: &Value) -> bool {
    data::references_in(value).next().is_some() || large_value::has_references(value)
}

/// A name or a key as one component of a path. Constants share a directory.
pub fn directory_name(name: &str) -> PathBuf {
    if let Some(hash) = constant_hash(name) {
        return Path::new("constants").join(hash);
    }
    match name {
        "" | "." | ".." => format!("_{name}").into(),
        _ => name.replace(['/', '\0'], "_").into(),
    }
}

/// The data of a parameter or of an element of a list, given its place.
pub fn layer_at(place: &Path, data: &DataRef) -> Layer {
    let path = match data {
        DataRef::File { name, .. } => place.join(name),
        DataRef::Dir { .. } | DataRef::Object { .. } => place.to_owned(),
    };
    Layer {
        path,
        content: data.into(),
    }
}

/// Finds the references in values, also behind large values.
pub struct DataFinder<'a> {
    source: &'a dyn BlobSource,
    /// Large values that hold no references.
    without_references: HashSet<Digest>,
    expanded_bytes: usize,
}

impl<'a> DataFinder<'a> {
    pub fn new(source: &'a dyn BlobSource) -> Self {
        DataFinder {
            source,
            without_references: HashSet::new(),
            expanded_bytes: 0,
        }
    }

    /// Visits each reference with its place, which starts with that of the value.
    pub fn visit(
        &mut self,
        place: PathBuf,
        value: &Value,
        visit: &mut dyn FnMut(PathBuf, DataRef),
    ) -> Result<(), Error> {
        self.visit_nested(place, value, 0, visit)
    }

    /// `depth` is the number of large values around this one.
    fn visit_nested(
        &mut self,
        place: PathBuf,
        value: &Value,
        depth: usize,
        visit: &mut dyn FnMut(PathBuf, DataRef),
    ) -> Result<(), Error> {
        for_each_reference(&place, value.raw_json(), &mut |own_place, object| {
            self.charge(own_place.as_os_str().len(), &place)?;
            let object = Value::from_raw_json(object);
            if let Some(reference) = DataRef::from_value(&object) {
                visit(own_place, reference);
            } else if depth < PIPELINE_DEPTH_MAX
                && let Some(blob) = large_value::as_reference(&object)
                && let Some(stored) = self.read_large_value(blob)?
            {
                self.charge(stored.raw_json().len(), &place)?;
                self.visit_nested(own_place, &stored, depth + 1, visit)?;
            }
            Ok(())
        })
    }

    fn charge(&mut self, bytes: usize, place: &Path) -> Result<(), Error> {
        self.expanded_bytes += bytes;
        if self.expanded_bytes <= EXPANDED_BYTES_MAX {
            return Ok(());
        }
        let message = format!(
            "the lists of files up to `{}` exceed the limit of {} MiB",
            data::display_path(place),
            EXPANDED_BYTES_MAX >> 20
        );
        Err(Error::new(Code::BadProject, message)
            .with_help("return a directory instead of a list of files"))
    }

    /// None if the value holds no references, has been deleted, or is forged.
    fn read_large_value(&mut self, blob: Digest) -> Result<Option<Value>, Error> {
        if self.without_references.contains(&blob) {
            return Ok(None);
        }
        let text = match self.source.read_blob(blob) {
            Err(error) if matches!(error.code, Code::NotFound | Code::BadProject) => Vec::new(),
            text => text?,
        };
        let value = Value::from_raw_json(String::from_utf8(text).unwrap_or_default());
        if may_hold_data(&value) {
            return Ok(Some(value));
        }
        self.without_references.insert(blob);
        Ok(None)
    }
}

/// Where a scan is in one list or object.
enum JsonPosition<'a> {
    Index(usize),
    /// The JSON of the key; None before it.
    Key(Option<&'a str>),
}

/// Visits the text of each object that starts like a reference to data or to a large value, with its
/// place below `root`. It builds no tree of the value, which would be many times larger.
fn for_each_reference(
    root: &Path,
    json: &str,
    visit: &mut dyn FnMut(PathBuf, &str) -> Result<(), Error>,
) -> Result<(), Error> {
    let mut positions = Vec::new();
    let mut visited_end = 0;
    for (token, range) in json_scan::tokens(json) {
        // Skip the tokens inside the reference that was just visited.
        if range.start < visited_end {
            continue;
        }
        let rest = &json[range.start..];
        match (token, positions.last_mut()) {
            (Token::ObjectStart, _)
                if matches!(Tag::of(rest), Some(Tag::Data | Tag::LargeValue)) =>
            {
                let Some(length) = json_scan::collection_length(rest) else {
                    break;
                };
                visited_end = range.start + length;
                if let Some(place) = place_of(root, &positions) {
                    visit(place, &rest[..length])?;
                }
            }
            (Token::ObjectStart, _) => positions.push(JsonPosition::Key(None)),
            (Token::ListStart, _) => positions.push(JsonPosition::Index(0)),
            (Token::End, _) => positions.truncate(positions.len().saturating_sub(1)),
            (Token::Comma, Some(JsonPosition::Index(index))) => *index += 1,
            (Token::Comma, Some(JsonPosition::Key(key))) => *key = None,
            (Token::Text, Some(JsonPosition::Key(key @ None))) => *key = Some(&json[range]),
            (Token::Comma | Token::Text, _) => {}
        }

        // Only a forged value is this deep.
        if positions.len() > NESTING_MAX {
            break;
        }
    }
    Ok(())
}

/// None if the place is not a valid path.
fn place_of(root: &Path, positions: &[JsonPosition<'_>]) -> Option<PathBuf> {
    // A JSON escape such as `\u0001` takes six bytes for one byte of the key.
    const KEY_BYTES_MAX: usize = 6 * TREE_PATH_BYTES_MAX;

    let mut place = root.to_owned();
    for position in positions {
        match position {
            JsonPosition::Index(index) => place.push(index.to_string()),
            JsonPosition::Key(key) => {
                let key = key.filter(|key| key.len() <= KEY_BYTES_MAX)?;
                place.push(directory_name(&serde_json::from_str::<String>(key).ok()?));
            }
        }
        if place.as_os_str().len() > TREE_PATH_BYTES_MAX {
            return None;
        }
    }
    data::is_plain_path(&place).then_some(place)
}

#[cfg(test)]
mod tests {
    use dagmar_storage::BlobStore;
    use dagmar_storage::tree::BlobSink as _;
    use serde_json::json;

    use super::*;

    #[test]
    fn references_are_placed_by_index_and_key_also_behind_large_values() {
        let dir = tempfile::tempdir().unwrap();
        let store = BlobStore::open(dir.path()).unwrap();
        let object = DataRef::Object {
            type_name: "set".into(),
            blob: Digest::of(b"x"),
            size: 1,
        };
        let object = object.to_value().to_json();
        let text = Value::from_json(&json!([1, object])).raw_json().to_owned();
        let blob = Digest::of(text.as_bytes());
        let mut writer = store.writer().unwrap();
        writer.put_bytes(blob, text.clone().into_bytes()).unwrap();
        writer.commit().unwrap();
        let large = large_value::reference(blob, text.len()).to_json();
        let value = Value::from_json(&json!([object, { "..": object, "a/b": large }]));

        let mut places = Vec::new();
        let mut finder = DataFinder::new(&store);
        finder
            .visit("x".into(), &value, &mut |place, _| places.push(place))
            .unwrap();
        assert_eq!(places, ["x/0", "x/1/_..", "x/1/a_b/1"].map(PathBuf::from));
    }

    #[test]
    fn items_of_a_map_add_to_a_parameter_and_other_writers_replace_it() {
        let mut parameter = Parameter::default();
        let mut write = |order: &[u32], items: &str| {
            let position = StepPosition {
                order: order.to_vec(),
                items: items.into(),
                map_prefix_len: (!items.is_empty()).then_some(1),
            };
            parameter.write(&position, Value::text(""));
            parameter
                .values
                .keys()
                .map(|path| data::display_path(path))
                .collect::<Vec<_>>()
        };

        assert_eq!(write(&[1], ""), [""]);
        assert_eq!(write(&[1, 0, 1], "0"), ["0"]);
        assert_eq!(write(&[1, 1, 1], "1"), ["0", "1"]);
        assert_eq!(write(&[1, 1, 1, 0, 1], "1/0"), ["0", "1/0"]);
        assert_eq!(write(&[1, 1, 2], "1"), ["0", "1"]);
        assert_eq!(write(&[2, 0, 1], "0"), ["0"]);
    }
}
