//! Forward lineage: from a file to every result that depends on it.
//!
//! The search visits the steps from first to last, like a taint analysis. If `clean` read the
//! searched `raw.csv`, all outputs of `clean` are marked as derived, and so are the outputs of
//! any later step that read one of them.
//!
//! Runs are visited in the order of their submission. That is usually the order of their steps too.
//! If it is not, a run is visited again once something is derived that it may have read.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use dagmar_api::artifacts::describe_layer;
use dagmar_diff::recorded_run::recorded_inputs::if_available;
use dagmar_diff::recorded_run::{RecordedRun, Steps};
use dagmar_history::store::index::SortKey;
use dagmar_history::store::lineage_index::{Link, Relation};
use dagmar_proto::v1::{self, LineageItemKind as Kind};
use dagmar_run_log::NodeRecord;
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::{self, Layer, LayerContent};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::Digest;
use dagmar_types::step_path::format_step_path;
use dagmar_types::time::WallTime;
use dagmar_types::value::Value;

use super::file_links::{content_key, path_key};
use super::references::ReferencedResult;
use super::step_io::{
    Data, Parameter, WORK_PER_BLOB, has_recorded_inputs, hash_of, is_empty, is_taken_over,
    project_path, returned_items, step_reference, value_item,
};
use super::step_order::StepTime;
use super::{ALL_TIME, END_OF_TIME, ITEMS_PER_LIST_MAX, STEPS_MAX, Search, add_producer};

const DERIVED_MAX: usize = 1_000_000;
/// How many producers of the same content are remembered: the first, and the latest ones.
const ORIGINS_MAX: usize = 4;

/// A step whose outputs are derived.
struct Producer {
    /// `RUN/STEP`
    reference: String,
    time: StepTime,
    /// The generation of its run in which it got its result.
    generation: u32,
    /// What it has read of the searched file and of the content derived from it.
    inputs: Vec<v1::LineageItem>,
}

/// Content that comes from the searched file.
struct Derived {
    producer: Rc<Producer>,
    /// Set if that step has only copied the content, or if the content is empty. The hash then says
    /// nothing about where a file came from, so a file counts as derived only under this path.
    required_path: Option<PathBuf>,
}

impl Derived {
    /// Whether an input that has the hash of this content counts as derived.
    fn applies_to(&self, input: &Data) -> bool {
        // The path of data in a value is its place in that value, which changes between steps.
        self.required_path
            .as_ref()
            .is_none_or(|path| input.kind == Kind::Data || input.is_named_like(path))
    }
}

#[derive(PartialEq, Eq, Hash)]
struct ReturnedValue {
    step_path: String,
    name: Arc<str>,
}

/// The derived values of a run that has been visited. Later runs can refer to them.
struct DerivedResults {
    /// The `result` of its pipeline.
    result: Option<Value>,
    values: HashMap<ReturnedValue, Rc<Producer>>,
}

struct Forward<'s, 'a> {
    search: &'s mut Search<'a>,
    /// The path of the searched file. It is empty if the request has only a hash.
    path: &'s Path,
    /// By the hash of the content, the earliest producer first.
    derived: HashMap<Digest, Vec<Derived>>,
    /// The listed steps, by `RUN/STEP`.
    producers: HashMap<String, Rc<Producer>>,
    /// The derived values of the current run.
    derived_values: HashMap<ReturnedValue, Rc<Producer>>,
    /// By the uid of their run.
    derived_results: HashMap<String, DerivedResults>,
    /// The results of `files_of_interest`. They are valid until more content is derived.
    cached_matches: HashMap<Digest, Rc<[Layer]>>,
    /// The hashes of the other versions of `path` that the current run has read.
    other_versions: HashSet<Digest>,
    /// The keys in the index of all that is derived, each with the time from which it existed.
    keys: HashMap<Digest, WallTime>,
    /// Those of them whose users have yet to be looked up.
    new_keys: SortedMap<Digest, WallTime>,
    /// The runs in which a step without a complete trace may have read the file unobserved.
    untraced_runs: SortedSet<SortKey>,
}

/// `path` may be empty.
pub(super) fn search(
    search: &mut Search<'_>,
    unindexed: Vec<SortKey>,
    path: &Path,
) -> Result<(), Error> {
    let mut pending = SortedSet::from_iter(search.find_searched(Relation::Read, ALL_TIME)?);
    if !path.as_os_str().is_empty() {
        // A run may have read another version, alone or as a part of a directory.
        for key in path.ancestors().map(path_key) {
            pending.extend(search.find_runs(Relation::Read, &(key..=key), ALL_TIME)?);
        }
    }

    let mut forward = Forward {
        search,
        path,
        derived: HashMap::new(),
        producers: HashMap::new(),
        derived_values: HashMap::new(),
        derived_results: HashMap::new(),
        cached_matches: HashMap::new(),
        other_versions: HashSet::new(),
        keys: HashMap::new(),
        new_keys: SortedMap::new(),
        untraced_runs: SortedSet::new(),
    };
    // Any unindexed run may have read what a later visit finds to be derived.
    let mut has_derived_more = true;
    while has_derived_more {
        pending.extend(unindexed.iter().cloned());
        has_derived_more = forward.visit_all(&mut pending)?;
    }
    forward.sort_runs();
    forward.list_untraced_runs()
}

impl Forward<'_, '_> {
    /// Visits runs, and the indexed users of their outputs. Returns whether more has become derived.
    fn visit_all(&mut self, pending: &mut SortedSet<SortKey>) -> Result<bool, Error> {
        let mut has_derived_more = false;
        while let Some(run) = pending.pop_first() {
            self.visit_run(&run)?;
            for (key, since) in std::mem::take(&mut self.new_keys) {
                has_derived_more = true;
                let users =
                    self.search
                        .find_runs(Relation::Read, &(key..=key), since..=END_OF_TIME)?;
                pending.extend(users.into_iter().filter(|user| user.run_id != run.run_id));
            }
        }
        Ok(has_derived_more)
    }

    /// Orders the listed runs by their first derived step, whenever they were visited.
    fn sort_runs(&mut self) {
        let mut starts = HashMap::new();
        for Producer { time, .. } in self.producers.values().map(Rc::as_ref) {
            let start = starts.entry(time.run.as_str()).or_insert(time.wrote_from);
            *start = time.wrote_from.min(*start);
        }
        let steps = &mut self.search.response.steps;
        steps.sort_by_key(|step| starts.get(step.run_id.as_str()).copied());
    }

    fn visit_run(&mut self, key: &SortKey) -> Result<(), Error> {
        if self.search.stop_if_over_limit() {
            return Ok(());
        }
        let Some(run) = self.search.load(&key.run_id)? else {
            return Ok(());
        };

        // This visit replaces an earlier one.
        let response = &mut self.search.response;
        response
            .steps
            .retain(|step| step.run_id != key.run_id.as_str());
        response
            .other_versions
            .retain(|version| version.run_id != key.run_id.as_str());

        self.derived_values.clear();
        self.other_versions.clear();
        self.cached_matches.clear();
        let mut has_untraced_step = false;
        for (index, step) in run.steps()?.iter().enumerate() {
            if !has_recorded_inputs(step) && !is_taken_over(step) {
                continue;
            }
            if self.search.stop_if_over_limit() {
                return Ok(());
            }
            let trace = self.search.reader.trace(&run, step)?;
            has_untraced_step |=
                has_recorded_inputs(step) && !trace.as_ref().is_some_and(Trace::is_complete);
            self.visit_step(&run, index, trace.as_ref())?;
        }

        if !self.derived_values.is_empty() {
            let results = DerivedResults {
                result: run.graph.result.clone(),
                values: std::mem::take(&mut self.derived_values),
            };
            self.derived_results.insert(run.record.uid(), results);
        }

        if has_untraced_step
            && self.search.unindexed_ids.contains(&key.run_id)
            && let Some(snapshot) = run.last_snapshot()
            && self.is_in_snapshot(snapshot)?
        {
            self.untraced_runs.insert(key.clone());
        }
        Ok(())
    }

    /// Adds the untraced runs that the index knows, without reading them, and lists the newest.
    fn list_untraced_runs(&mut self) -> Result<(), Error> {
        for root in self.search.index.project_snapshots()? {
            if self.search.stop_if_over_limit() {
                break;
            }
            if self.is_in_snapshot(root)? {
                let runs = self
                    .search
                    .find_runs(Relation::HadProject, &(root..=root), ALL_TIME)?;
                self.untraced_runs.extend(runs);
            }
        }
        let omitted = self.untraced_runs.len().saturating_sub(STEPS_MAX);
        let listed = self.untraced_runs.iter().skip(omitted);
        self.search.response.untraced_runs = listed.map(|run| run.run_id.to_string()).collect();
        Ok(())
    }

    /// If a step has read anything searched or derived, lists it and marks its outputs as derived.
    fn visit_step(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        trace: Option<&Trace>,
    ) -> Result<(), Error> {
        let step = &run.steps()?[index];
        let time = StepTime::of(run, index)?;
        let inputs = self.search.reader.inputs(run, index, trace)?;
        let mut read = self.expand_directories(run, &time, inputs.data)?;
        if let Some(blob) = trace.and_then(|trace| trace.shared_inputs) {
            let files = self.search.reader.shared_inputs(blob)?;
            read.extend(
                self.files_of_interest(blob, &files)
                    .iter()
                    .cloned()
                    .map(Data::traced),
            );
        }

        let mut items = self.describe_derived_files(run, step, &time, &read);
        for parameter in &inputs.parameters {
            items.extend(self.describe_derived_reference(run, parameter));
        }
        items.extend(self.describe_derived_values(run.steps()?, inputs.parameters));
        if items.is_empty() && is_taken_over(step) {
            items = self.inputs_of_original(step, &time);
        }
        if items.is_empty() {
            return Ok(());
        }

        let input_hashes: HashSet<Digest> = read.iter().map(Data::hash).collect();
        let producer = Rc::new(Producer {
            reference: step_reference(run, step),
            time,
            generation: self.search.generation_of(run, step),
            inputs: items.iter().take(ITEMS_PER_LIST_MAX).cloned().collect(),
        });
        let outputs = self.derive_outputs(run, step, trace, &producer, &input_hashes)?;
        self.producers.insert(producer.reference.clone(), producer);
        self.search.add_step(run, Some(step), trace, items, outputs);
        Ok(())
    }

    /// The derived inputs of the step from which `--use-cached` has taken a result.
    fn inputs_of_original(&self, step: &NodeRecord, time: &StepTime) -> Vec<v1::LineageItem> {
        match step
            .metadata
            .cached_from()
            .and_then(|from| self.producers.get(from))
        {
            Some(original) if original.time.precedes(time) => original.inputs.clone(),
            _ => Vec::new(),
        }
    }

    /// The step from which a reader has got an input, if that is derived: one of its own run, or
    /// else the latest.
    fn producer_of(&self, input: &Data, reader: &StepTime) -> Option<&Producer> {
        let known = self.derived.get(&input.hash())?.iter();
        known
            .filter(|derived| derived.applies_to(input) && derived.producer.time.precedes(reader))
            .map(|derived| &*derived.producer)
            .max_by_key(|producer| producer.time.run == reader.run)
    }

    /// Describes what a step has read of the searched file and of the content derived from it.
    fn describe_derived_files(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
        time: &StepTime,
        read: &[Data],
    ) -> Vec<v1::LineageItem> {
        let mut items = Vec::new();
        let mut listed = HashSet::new();
        for data in read {
            let hash = data.hash();
            let is_searched = self.search.is_searched(hash);
            if is_searched {
                self.search
                    .response
                    .artifact
                    .get_or_insert_with(|| describe_layer(&data.layer));
            } else if self.is_at_path(run, data) {
                self.add_other_version(run, step, hash);
            }

            let producer = self.producer_of(data, time);
            if (is_searched || producer.is_some()) && listed.insert((hash, &data.layer.path)) {
                let mut item = data.to_item(run.credentials());
                if let Some(producer) = producer {
                    add_producer(&mut item, &producer.reference);
                }
                items.push(item);
            }
        }
        items
    }

    /// Reports that a step has read other content at the searched path, once per run and version.
    fn add_other_version(&mut self, run: &RecordedRun<'_>, step: &NodeRecord, hash: Digest) {
        if !self.other_versions.insert(hash) {
            return;
        }
        let versions = &mut self.search.response.other_versions;
        if versions.len() < STEPS_MAX && !run.credentials().contains(self.path) {
            versions.push(v1::FileVersion {
                run_id: run.record.run_id.to_string(),
                step: format_step_path(&step.path),
                sha256: hash.to_string(),
            });
        }
    }

    /// Describes those parameters of a step that are derived from the searched file.
    fn describe_derived_values(
        &self,
        steps: &Steps,
        parameters: Vec<Parameter>,
    ) -> Vec<v1::LineageItem> {
        let mut items = Vec::new();
        for parameter in parameters {
            let Some(provider) = parameter.provider else {
                continue;
            };
            let key = ReturnedValue {
                step_path: steps[provider].path.to_string(),
                name: parameter.name.clone(),
            };
            if let Some(producer) = self.derived_values.get(&key) {
                let mut item = value_item(Kind::Value, &parameter.name, parameter.value.as_ref());
                add_producer(&mut item, &producer.reference);
                items.push(item);
            }
        }
        items
    }

    /// Describes a parameter if it is a reference to derived values of earlier runs.
    fn describe_derived_reference(
        &self,
        run: &RecordedRun<'_>,
        parameter: &Parameter,
    ) -> Option<v1::LineageItem> {
        if parameter.provider.is_some() || self.derived_results.is_empty() {
            return None;
        }
        let mut item = value_item(Kind::Value, &parameter.name, parameter.value.as_ref());
        for referenced in ReferencedResult::of_parameter(&run.record, &parameter.name) {
            let Some(derived) = self.derived_results.get(&referenced.target.uid) else {
                continue;
            };
            for (value, producer) in &derived.values {
                if producer.generation <= referenced.target.generation
                    && referenced.includes(&value.step_path, &value.name, derived.result.as_ref())
                {
                    add_producer(&mut item, &producer.reference);
                }
            }
        }
        item.producers.sort();
        (!item.producers.is_empty()).then_some(item)
    }

    /// Returns the inputs, with each directory followed by the files of interest in it.
    fn expand_directories(
        &mut self,
        run: &RecordedRun<'_>,
        time: &StepTime,
        inputs: Vec<Data>,
    ) -> Result<Vec<Data>, Error> {
        let mut all = Vec::new();
        for input in inputs {
            let files = self.files_got_from(run, time, &input)?;
            all.push(input);
            all.extend(files);
        }
        Ok(all)
    }

    /// The files of interest that a step has got from an input, if that is a directory.
    fn files_got_from(
        &mut self,
        run: &RecordedRun<'_>,
        time: &StepTime,
        input: &Data,
    ) -> Result<Vec<Data>, Error> {
        let LayerContent::Tree(tree) = &input.layer.content else {
            return Ok(Vec::new());
        };
        let entries = self.search.reader.tree(tree.root)?;
        let mut files = Vec::new();

        // If the step has got the whole of a derived directory, the directory is listed instead of
        // its files.
        let is_listed_whole = input.patterns.is_none() && self.producer_of(input, time).is_some();
        if !is_listed_whole {
            let matches = self.files_of_interest(tree.root, &entries);
            self.search.reader.charge(matches.len());
            files.extend(matches.iter().filter_map(|file| input.file(file)));
        }

        // The directory may have another version of the searched file.
        if let Ok(inner) = self.path.strip_prefix(project_path(run, input))
            && let Ok(found) = entries.binary_search_by(|file| file.path.as_path().cmp(inner))
        {
            files.extend(input.file(&entries[found]));
        }
        Ok(files)
    }

    /// The files that have searched or derived content, or the searched path. `listing` is the blob
    /// from which `files` were read.
    fn files_of_interest(&mut self, listing: Digest, files: &[Layer]) -> Rc<[Layer]> {
        if let Some(matches) = self.cached_matches.get(&listing) {
            return matches.clone();
        }
        self.search.reader.charge(files.len());
        let is_match = |file: &&Layer| {
            let hash = hash_of(file);
            self.search.is_searched(hash)
                || self.derived.contains_key(&hash)
                || file.path == self.path
        };

        let matches: Rc<[Layer]> = files.iter().filter(is_match).cloned().collect();
        self.cached_matches.insert(listing, matches.clone());
        matches
    }

    /// Marks the outputs of a step as derived, and describes them.
    fn derive_outputs(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
        trace: Option<&Trace>,
        producer: &Rc<Producer>,
        input_hashes: &HashSet<Digest>,
    ) -> Result<Vec<v1::LineageItem>, Error> {
        // Other runs name this one when they refer to its values, or take over its steps.
        for name in [&run.record.uid(), run.record.run_id.as_str()] {
            self.add_key(Link::to_name(Relation::Read, name).1, producer);
        }

        let outputs = self.search.reader.outputs(step, trace)?;
        for data in &outputs {
            self.add_derived(data, producer, input_hashes);
            if let LayerContent::Tree(tree) = &data.layer.content {
                let entries = self.search.reader.tree(tree.root)?;
                for file in entries.iter().filter_map(|entry| data.file(entry)) {
                    self.add_derived(&file, producer, input_hashes);
                }
            }
        }

        // The cached matches were computed before these outputs counted as derived.
        if !outputs.is_empty() {
            self.cached_matches.clear();
        }
        self.add_derived_values(step, producer);
        // A dynamic function computes its result from those of its calls.
        let mut called = step;
        while let Some(path) = run.graph.caller_of(&called.path)
            && let Some(function) = run.steps()?.at(&path)
        {
            self.add_derived_values(function, producer);
            called = function;
        }

        let files = outputs.iter().map(|data| data.to_item(run.credentials()));
        Ok(returned_items(step).chain(files).collect())
    }

    /// Marks the values of a step as derived, also at the composites around it, which pass them on.
    fn add_derived_values(&mut self, step: &NodeRecord, producer: &Rc<Producer>) {
        // A dot path alternates between steps and frames. So every second prefix of `a.0.b.1.c` is a
        // step: `a`, `a.0.b` and `a.0.b.1.c`.
        let prefix_ends = step
            .path
            .match_indices('.')
            .map(|(end, _)| end)
            .chain([step.path.len()]);
        for end in prefix_ends.step_by(2) {
            for (name, _) in &step.outputs {
                let value = ReturnedValue {
                    step_path: step.path[..end].to_owned(),
                    name: name.clone(),
                };
                self.derived_values.insert(value, producer.clone());
            }
        }
    }

    fn add_derived(
        &mut self,
        data: &Data,
        producer: &Rc<Producer>,
        input_hashes: &HashSet<Digest>,
    ) {
        self.search.reader.charge(1);
        if self.derived.len() >= DERIVED_MAX {
            self.search.response.truncated = true;
            return;
        }

        self.add_key(content_key(&data.layer), producer);
        let hash = data.hash();
        let is_copy = input_hashes.contains(&hash);
        let known = self.derived.entry(hash).or_default();
        // A step that only copies derived content must not replace its real producer.
        if is_copy && known.iter().any(|derived| derived.required_path.is_none()) {
            return;
        }

        let derived = Derived {
            producer: producer.clone(),
            required_path: (is_empty(hash) || is_copy).then(|| data.layer.path.clone()),
        };
        let position = known
            .partition_point(|other| other.producer.time.wrote_from <= producer.time.wrote_from);
        known.insert(position, derived);
        if known.len() > ORIGINS_MAX {
            known.remove(1);
        }
    }

    /// Has the users of a key looked up, unless an earlier producer has led to them.
    fn add_key(&mut self, key: Digest, producer: &Producer) {
        let since = producer.time.wrote_from;
        if self.keys.get(&key).is_none_or(|known| since < *known) {
            self.keys.insert(key, since);
            self.new_keys.insert(key, since);
        }
    }

    fn is_at_path(&self, run: &RecordedRun<'_>, data: &Data) -> bool {
        !self.path.as_os_str().is_empty() && project_path(run, data) == self.path
    }

    /// Whether the snapshot of a project has the searched content at its path.
    fn is_in_snapshot(&mut self, root: Digest) -> Result<bool, Error> {
        let is_in_project = self.path.is_relative() && !self.path.as_os_str().is_empty();
        if !is_in_project {
            return Ok(false);
        }

        self.search.reader.charge(WORK_PER_BLOB);
        let mut is_found = false;
        if_available(tree::for_each_entry(
            self.search.reader.source,
            root,
            self.path,
            &mut |entry| {
                is_found |= entry
                    .content()
                    .is_some_and(|content| self.search.is_searched(content.hash));
                Ok(())
            },
        ))?;
        Ok(is_found)
    }
}
