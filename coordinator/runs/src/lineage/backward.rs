//! Backward lineage: from a file to the steps and raw inputs that it was made from.
//!
//! The search visits the steps from last to first, and keeps a set of wanted inputs, whose
//! producers it has yet to find. If `train` wrote the searched `model.pkl` and read `clean.csv`,
//! then `clean.csv` joins the set. The step that wrote `clean.csv` is listed next, and its inputs
//! are added in turn.
//!
//! Runs are visited from the newest submission to the oldest. Where their steps have run in another
//! order, a run is visited again once something is wanted that it may have written.

use std::collections::{HashMap, HashSet};
use std::path::PathBuf;

use dagmar_api::artifacts::describe_layer;
use dagmar_diff::recorded_run::RecordedRun;
use dagmar_history::store::index::SortKey;
use dagmar_history::store::lineage_index::{Link, Relation};
use dagmar_proto::v1::{self, LineageItemKind as Kind};
use dagmar_run_log::NodeRecord;
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::LayerContent;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::Error;
use dagmar_types::ids::{Digest, RunId};
use dagmar_types::time::WallTime;

use super::file_links::content_key;
use super::references::ReferencedResult;
use super::step_io::{
    Data, Inputs, Origin, Parameter, hash_of, is_empty, step_reference, tasks_behind, value_item,
    with_their_calls,
};
use super::step_order::StepTime;
use super::{ALL_TIME, START_OF_TIME, STEPS_MAX, Search, add_producer};

const WANTED_MAX: usize = 500_000;

/// The position of an input in the response.
#[derive(Clone, Copy)]
struct InputIndex {
    step: usize,
    input: usize,
}

struct WantedFile {
    input: InputIndex,
    reader: StepTime,
    /// None if the file may have had any name at its producer.
    path: Option<PathBuf>,
    /// A parameter of the run, which none of its steps can have produced.
    is_initial: bool,
}

struct WantedValue {
    input: InputIndex,
    name: String,
}

struct WantedResult {
    input: InputIndex,
    result: ReferencedResult,
}

/// A step whose outputs are compared with the wanted files.
struct Producer {
    time: StepTime,
    /// `RUN/STEP`
    reference: String,
    input_hashes: SortedSet<Digest>,
}

impl Producer {
    /// Whether an output with the hash of a wanted file is where that file came from.
    ///
    /// Within a run, the names must match too. Between runs a file may have been renamed, so the
    /// hash is enough, unless the file is empty or this step has only copied it.
    fn provides(&self, output: &Data, wanted: &WantedFile) -> bool {
        if !self.time.precedes(&wanted.reader) {
            return false;
        }

        let names_match = wanted
            .path
            .as_deref()
            .is_none_or(|path| output.is_named_like(path));
        if wanted.reader.run == self.time.run {
            return names_match && !wanted.is_initial;
        }
        let hash = output.hash();
        let is_new_content = !is_empty(hash) && !self.input_hashes.contains(&hash);
        names_match || is_new_content
    }
}

/// Why a run may have to be visited.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    /// It is not indexed, or a result of it is wanted.
    Always,
    HasSearchedContent,
    HasWantedFile(Digest),
}

struct Backward<'s, 'a> {
    search: &'s mut Search<'a>,
    /// The runs that have yet to be visited.
    pending: SortedSet<(SortKey, Reason)>,
    visited: HashSet<RunId>,
    /// The steps in the response, as `RUN/STEP`.
    listed: HashSet<String>,
    /// The keys in the index of what has become wanted in the current run, each with the latest time
    /// at which it was read.
    new_keys: SortedMap<(Digest, Reason), WallTime>,
    /// By the hash of their content.
    wanted_files: HashMap<Digest, Vec<WantedFile>>,
    /// How many files were ever wanted, including those whose producer was found since.
    wanted_count: usize,
    /// By the index of the step in the current run that has returned them.
    wanted_values: HashMap<usize, Vec<WantedValue>>,
    /// The targets of references, by the uid of their run.
    wanted_results: HashMap<String, Vec<WantedResult>>,
    /// Several runs may have produced the searched content. Only the first one found is followed
    /// further; the others are just named in the response.
    followed_run: Option<RunId>,
}

/// The search starts at the run `start`, or else at the newest.
pub(super) fn search(
    search: &mut Search<'_>,
    unindexed: Vec<SortKey>,
    start: Option<SortKey>,
) -> Result<(), Error> {
    let unindexed = Vec::from_iter(unindexed.into_iter().map(|run| (run, Reason::Always)));
    let mut runs = unindexed.clone();
    let mut producers = search.find_searched(Relation::Wrote, ALL_TIME)?;
    if let Some(start) = &start {
        // The first answer may have had only newer runs.
        producers
            .extend(search.find_searched(Relation::Wrote, START_OF_TIME..=start.submitted_at)?);
    }
    runs.extend(
        producers
            .into_iter()
            .map(|run| (run, Reason::HasSearchedContent)),
    );
    let (newer, start_and_older): (Vec<_>, Vec<_>) = runs
        .into_iter()
        .partition(|(run, _)| start.as_ref().is_some_and(|start| run > start));

    let mut backward = Backward {
        search,
        pending: SortedSet::new(),
        visited: HashSet::new(),
        listed: HashSet::new(),
        new_keys: SortedMap::new(),
        wanted_files: HashMap::new(),
        wanted_count: 0,
        wanted_values: HashMap::new(),
        wanted_results: HashMap::new(),
        followed_run: None,
    };
    backward.visit_all(start_and_older)?;
    // Newer runs may be other producers of the searched content.
    backward.visit_all(newer)?;

    // Any unindexed run may have written what a later visit has found to be wanted.
    let mut wanted_count = 0;
    while wanted_count < backward.wanted_count {
        wanted_count = backward.wanted_count;
        backward.visit_all(unindexed.clone())?;
    }
    Ok(())
}

impl Backward<'_, '_> {
    /// Visits runs from the newest to the oldest, and the indexed producers of their inputs.
    fn visit_all(&mut self, runs: Vec<(SortKey, Reason)>) -> Result<(), Error> {
        self.pending.extend(runs);
        let mut last = None;
        while let Some((run, reason)) = self.pending.pop_last() {
            if last.as_ref() == Some(&run) || !self.still_applies(&run.run_id, reason) {
                continue;
            }

            self.visit_run(&run.run_id)?;
            self.visited.insert(run.run_id.clone());
            for ((key, reason), until) in std::mem::take(&mut self.new_keys) {
                if self.still_applies(&run.run_id, reason) {
                    let runs = self.search.find_runs(
                        Relation::Wrote,
                        &(key..=key),
                        START_OF_TIME..=until,
                    )?;
                    let others = runs.into_iter().filter(|other| other.run_id != run.run_id);
                    self.pending.extend(others.map(|other| (other, reason)));
                }
            }
            last = Some(run);
        }
        Ok(())
    }

    fn still_applies(&self, run: &RunId, reason: Reason) -> bool {
        let response = &self.search.response;
        match reason {
            Reason::Always => true,
            Reason::HasSearchedContent if self.visited.contains(run) => false,
            Reason::HasSearchedContent => {
                let is_stored = response
                    .artifact
                    .as_ref()
                    .is_some_and(|found| !found.hash_only);
                response.other_producers.len() < STEPS_MAX || !is_stored
            }
            Reason::HasWantedFile(hash) => self.wanted_files.contains_key(&hash),
        }
    }

    fn visit_run(&mut self, run: &RunId) -> Result<(), Error> {
        if self.search.stop_if_over_limit() {
            return Ok(());
        }
        let Some(run) = self.search.load(run)? else {
            return Ok(());
        };

        self.wanted_values.clear();
        self.want_referenced_values(&run)?;
        let steps = run.steps()?;
        for (index, step) in steps.iter().enumerate().rev() {
            // A composite only repeats the outputs of its steps.
            if step.frame_count > 0 {
                continue;
            }
            if self.search.stop_if_over_limit() {
                return Ok(());
            }
            self.visit_step(&run, index)?;
        }
        if self.visited.contains(&run.record.run_id) {
            return Ok(());
        }
        self.visit_parameters(&run)
    }

    /// Looks for the searched file among the `file` and `dir` parameters of a run.
    fn visit_parameters(&mut self, run: &RecordedRun<'_>) -> Result<(), Error> {
        let parameters = self.search.reader.initial_data(&run.record)?;
        let mut found = self.outputs_of_interest(parameters)?;
        found.retain(|data| self.search.is_searched(data.hash()));
        self.note_location(&found);

        // `followed_run` stays unset, because a step of an older run may have produced the file.
        if self.followed_run.is_none() && !found.is_empty() {
            let outputs = found
                .iter()
                .map(|data| data.to_item(run.credentials()))
                .collect();
            self.search.add_step(run, None, None, Vec::new(), outputs);
        }
        Ok(())
    }

    /// Lists a step if it has produced something that is searched or wanted.
    fn visit_step(&mut self, run: &RecordedRun<'_>, index: usize) -> Result<(), Error> {
        let step = &run.steps()?[index];
        let trace = self.search.reader.trace(run, step)?;
        let outputs = self.search.reader.outputs(step, trace.as_ref())?;
        let found = self.outputs_of_interest(outputs)?;
        let values = self.wanted_values.remove(&index).unwrap_or_default();
        if found.is_empty() && values.is_empty() {
            return Ok(());
        }

        self.note_location(&found);
        let inputs = self.search.reader.inputs(run, index, trace.as_ref())?;
        let producer = Producer {
            time: StepTime::of(run, index)?,
            reference: step_reference(run, step),
            input_hashes: inputs.data.iter().map(Data::hash).collect(),
        };

        let is_first_visit = !self.visited.contains(&run.record.run_id);
        let mut output_items = Vec::new();
        for output in found {
            let is_searched = is_first_visit && self.search.is_searched(output.hash());
            if is_searched {
                self.note_producer_of_searched(&producer);
            }
            let is_followed = is_searched && self.followed_run.as_ref() == Some(&producer.time.run);
            let was_wanted = self.resolve_wanted_files(&producer, &output);
            if is_followed || was_wanted {
                output_items.push(output.to_item(run.credentials()));
            }
        }
        output_items.extend(self.resolve_wanted_values(&producer, step, values));

        if !output_items.is_empty() && self.listed.insert(producer.reference) {
            let input_items = self.want_inputs(run, index, inputs, trace.as_ref())?;
            self.search
                .add_step(run, Some(step), trace.as_ref(), input_items, output_items);
        }
        Ok(())
    }

    fn note_producer_of_searched(&mut self, producer: &Producer) {
        let followed_run = self
            .followed_run
            .get_or_insert_with(|| producer.time.run.clone());
        if *followed_run == producer.time.run {
            return;
        }
        let others = &mut self.search.response.other_producers;
        if others.len() < STEPS_MAX && others.last() != Some(&producer.reference) {
            others.push(producer.reference.clone());
        }
    }

    /// Links the wanted files that came from `output` to their producer, after which they are no
    /// longer wanted. Returns whether there were any.
    fn resolve_wanted_files(&mut self, producer: &Producer, output: &Data) -> bool {
        let candidates = self.wanted_files.remove(&output.hash()).unwrap_or_default();
        self.search.reader.charge(candidates.len());
        let (provided, still_wanted): (Vec<_>, Vec<_>) = candidates
            .into_iter()
            .partition(|wanted| producer.provides(output, wanted));
        for wanted in &provided {
            self.link(wanted.input, &producer.reference);
        }
        if !still_wanted.is_empty() {
            self.wanted_files.insert(output.hash(), still_wanted);
        }
        !provided.is_empty()
    }

    /// Links wanted values to the step that has returned them, and describes them as its outputs.
    fn resolve_wanted_values(
        &mut self,
        producer: &Producer,
        step: &NodeRecord,
        values: Vec<WantedValue>,
    ) -> Vec<v1::LineageItem> {
        let mut names = SortedSet::new();
        for WantedValue { input, name } in values {
            self.link(input, &producer.reference);
            names.insert(name);
        }
        // A call is wanted under the name of its function's result, to which all of its values
        // may have contributed.
        let is_call = !names.is_empty()
            && step
                .outputs
                .iter()
                .all(|(name, _)| !names.contains(&**name));
        step.outputs
            .iter()
            .filter(|(name, _)| names.contains(&**name) || is_call)
            .map(|(name, value)| value_item(Kind::Value, name, Some(value)))
            .collect()
    }

    /// The outputs, and the files in them, whose content is searched or wanted.
    fn outputs_of_interest(&mut self, outputs: Vec<Data>) -> Result<Vec<Data>, Error> {
        let mut found = Vec::new();
        for data in outputs {
            if let LayerContent::Tree(tree) = &data.layer.content {
                let files = self.search.reader.tree(tree.root)?;
                self.search.reader.charge(files.len());
                let wanted = files
                    .iter()
                    .filter(|file| self.is_of_interest(hash_of(file)));
                found.extend(wanted.filter_map(|file| data.file(file)));
            }
            if self.is_of_interest(data.hash()) {
                found.push(data);
            }
        }
        Ok(found)
    }

    fn is_of_interest(&self, hash: Digest) -> bool {
        self.search.is_searched(hash) || self.wanted_files.contains_key(&hash)
    }

    /// Puts the first copy of the searched content into the response. A copy whose bytes are stored
    /// replaces one of which only the hash is known.
    fn note_location(&mut self, found: &[Data]) {
        for data in found {
            let known = self.search.response.artifact.as_ref();
            if self.search.is_searched(data.hash()) && known.is_none_or(|known| known.hash_only) {
                let artifact = describe_layer(&data.layer);
                if known.is_none() || !artifact.hash_only {
                    self.search.response.artifact = Some(artifact);
                }
            }
        }
    }

    /// Names the producer of an input, unless the input was left out of the response.
    fn link(&mut self, InputIndex { step, input }: InputIndex, producer: &str) {
        let step = self.search.response.steps.get_mut(step);
        if let Some(item) = step.and_then(|step| step.inputs.get_mut(input)) {
            add_producer(item, producer);
        }
    }

    /// Describes the inputs of a step, and makes them wanted. The caller must add this step to the
    /// response next, because the wanted inputs refer to that position.
    fn want_inputs(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        inputs: Inputs,
        trace: Option<&Trace>,
    ) -> Result<Vec<v1::LineageItem>, Error> {
        let reader = StepTime::of(run, index)?;
        let position_in_response = self.search.response.steps.len();
        let mut items = Vec::new();
        for (item, origin) in self.search.reader.describe(run, index, inputs, trace)? {
            let input = InputIndex {
                step: position_in_response,
                input: items.len(),
            };
            items.push(item);
            match origin {
                Origin::Data(data) => self.want_file(&reader, input, &data),
                Origin::Parameter(Parameter {
                    name,
                    provider: Some(provider),
                    ..
                }) => self.want_value(run, run.record.generation, provider, input, &name)?,
                Origin::Parameter(parameter) => {
                    self.want_results(run, &reader, input, &parameter.name)
                }
                Origin::Outside => {}
            }
        }
        Ok(items)
    }

    /// If a parameter of a run is a reference, makes the results of its targets wanted.
    fn want_results(
        &mut self,
        run: &RecordedRun<'_>,
        reader: &StepTime,
        input: InputIndex,
        parameter: &str,
    ) {
        for result in ReferencedResult::of_parameter(&run.record, parameter) {
            self.wanted_count += 1;
            if self.wanted_count > WANTED_MAX {
                self.search.response.truncated = true;
                return;
            }
            let Link(_, key) = Link::to_name(Relation::Wrote, &result.target.uid);
            self.add_key(key, Reason::Always, reader);
            let wanted = self
                .wanted_results
                .entry(result.target.uid.clone())
                .or_default();
            wanted.push(WantedResult { input, result });
        }
    }

    /// Finds the tasks of a run that have returned what later runs have referred to.
    fn want_referenced_values(&mut self, run: &RecordedRun<'_>) -> Result<(), Error> {
        let wanted = self
            .wanted_results
            .remove(&run.record.uid())
            .unwrap_or_default();
        let steps = run.steps()?;
        for WantedResult { input, result } in wanted {
            self.search.reader.charge(steps.len());
            if self.search.stop_if_over_limit() {
                break;
            }
            for (index, step) in steps.iter().enumerate() {
                let names =
                    step.outputs.iter().map(|(name, _)| &**name).filter(|name| {
                        result.includes(&step.path, name, run.graph.result.as_ref())
                    });
                for name in names {
                    self.want_value(run, result.target.generation, index, input, name)?;
                }
            }
        }
        Ok(())
    }

    /// `provider` is the index of the step that has returned the value in `generation`. It may be a
    /// composite.
    fn want_value(
        &mut self,
        run: &RecordedRun<'_>,
        generation: u32,
        provider: usize,
        input: InputIndex,
        name: &str,
    ) -> Result<(), Error> {
        let steps = run.steps()?;
        let mut tasks = tasks_behind(steps, provider, name);
        // The search sees only the last result of a task, and an earlier one may have differed.
        tasks.retain(|task| self.search.generation_of(run, &steps[*task]) <= generation);
        for task in with_their_calls(run, tasks, STEPS_MAX)? {
            let name = name.to_owned();
            self.wanted_values
                .entry(task)
                .or_default()
                .push(WantedValue { input, name });
        }
        Ok(())
    }

    fn want_file(&mut self, reader: &StepTime, input: InputIndex, data: &Data) {
        self.wanted_count += 1;
        if self.wanted_count > WANTED_MAX {
            self.search.response.truncated = true;
            return;
        }

        self.add_key(
            content_key(&data.layer),
            Reason::HasWantedFile(data.hash()),
            reader,
        );
        let is_parameter = data.kind == Kind::Data;
        // The place of data in a value changes when a map collects it, so only its content counts.
        let is_returned = is_parameter && data.provider.is_some();
        self.wanted_files
            .entry(data.hash())
            .or_default()
            .push(WantedFile {
                input,
                reader: reader.clone(),
                path: (!is_returned).then(|| data.layer.path.clone()),
                is_initial: is_parameter && !is_returned,
            });
    }

    fn add_key(&mut self, key: Digest, reason: Reason, reader: &StepTime) {
        let until = self
            .new_keys
            .entry((key, reason))
            .or_insert(reader.read_until);
        *until = reader.read_until.max(*until);
    }
}
