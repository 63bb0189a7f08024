//! Backward lineage: from a file to the steps and raw inputs that it was made from.
//!
//! The search visits the steps from last to first, and keeps a set of *wanted* inputs, whose
//! producers it has yet to find. If `train` wrote the searched `model.pkl` and read `clean.csv`,
//! then `clean.csv` becomes wanted. The step that wrote `clean.csv` is listed next, and its inputs
//! become wanted in turn.

use std::collections::{BTreeSet, HashMap};
use std::path::PathBuf;

use dagmar_api::artifacts::describe_layer;
use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_proto::v1::{self, LineageItemKind as Kind};
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::LayerContent;

use super::step_io::{
    Data, Inputs, Origin, Parameter, hash_of, is_empty, step_reference, tasks_behind, value_item,
};
use super::{STEPS_MAX, Search, add_producer};
use crate::recorded_run::RecordedRun;

const WANTED_MAX: usize = 500_000;

/// The position of an input in the response.
#[derive(Clone, Copy)]
struct InputIndex {
    step: usize,
    input: usize,
}

struct WantedFile {
    input: InputIndex,
    run: RunId,
    path: PathBuf,
    /// A parameter of the run, which none of its steps can have produced.
    is_initial: bool,
}

struct Backward<'s, 'a> {
    search: &'s mut Search<'a>,
    files: HashMap<Digest, Vec<WantedFile>>,
    wanted_count: usize,
    /// The steps of the current run whose values are wanted, with the names of the values.
    values: HashMap<usize, Vec<(InputIndex, String)>>,
    /// The run whose copy of the searched content is followed, once it is known.
    origin: Option<RunId>,
}

/// `runs` has the newest first. `origin` may be empty.
pub(super) fn search(search: &mut Search<'_>, runs: &[RunId], origin: &str) -> Result<(), Error> {
    // Newer runs cannot have contributed, so they come last, as other producers only.
    let origin_index = runs
        .iter()
        .position(|run| run.as_str() == origin)
        .unwrap_or(0);
    let (newer, older) = runs.split_at(origin_index);
    let files = HashMap::new();
    let values = HashMap::new();
    let mut backward = Backward {
        search,
        files,
        wanted_count: 0,
        values,
        origin: None,
    };
    for run in older {
        backward.run(run)?;
    }
    backward.files.clear();
    for run in newer {
        backward.run(run)?;
    }
    Ok(())
}

impl Backward<'_, '_> {
    fn run(&mut self, run: &RunId) -> Result<(), Error> {
        if self.search.is_cut_short() {
            return Ok(());
        }
        let Some(run) = self.search.load(run)? else {
            return Ok(());
        };

        self.values.clear();
        let steps = run.steps()?;
        for (index, step) in steps.iter().enumerate().rev() {
            // A composite only repeats the outputs of its steps.
            if step.frame_count > 0 {
                continue;
            }
            if self.search.is_cut_short() {
                return Ok(());
            }
            self.step(&run, index)?;
        }

        // The searched file may also have entered the run as a `file` or `dir` parameter.
        let parameters = self
            .search
            .reader
            .outputs(&run.record.initial_parameters, None)?;
        let mut found = self.matching(parameters)?;
        found.retain(|data| self.search.is_searched(data.hash()));
        self.note_location(&found);

        // An older run may have produced it, so this is not the origin yet.
        if self.origin.is_none() && !found.is_empty() {
            let outputs = found
                .iter()
                .map(|data| data.to_item(run.credentials()))
                .collect();
            self.search.add_step(&run, None, false, Vec::new(), outputs);
        }
        Ok(())
    }

    fn step(&mut self, run: &RecordedRun<'_>, index: usize) -> Result<(), Error> {
        let step = &run.steps()?[index];
        let id = &run.record.run_id;
        let trace = self.search.reader.trace(run, step)?;
        let outputs = self.search.reader.outputs(&step.outputs, trace.as_ref())?;
        let found = self.matching(outputs)?;
        let values = self.values.remove(&index);
        if found.is_empty() && values.is_none() {
            return Ok(());
        }

        self.note_location(&found);
        let inputs = self.search.reader.inputs(run, index, trace.as_ref())?;
        let read = BTreeSet::from_iter(inputs.data.iter().map(Data::hash));
        let reference = step_reference(run, step);
        let mut outputs = Vec::new();
        for data in found {
            let mut is_needed = false;
            // Several runs may have produced the same content. Only the first one found is followed
            // further; the others are just named.
            if self.search.is_searched(data.hash()) {
                is_needed = self.origin.get_or_insert_with(|| id.clone()) == id;
                let others = &mut self.search.response.other_producers;
                if !is_needed && others.len() < STEPS_MAX && others.last() != Some(&reference) {
                    others.push(reference.clone());
                }
            }

            // Within a run, an output provides a wanted input only if the names match too. Between
            // runs a file may have been renamed, so the hash is enough, unless the file is empty or
            // this step has only copied it.
            let is_distinctive = !is_empty(data.hash()) && !read.contains(&data.hash());
            let is_provided = |wanted: &WantedFile| {
                if wanted.run == *id {
                    !wanted.is_initial && data.is_named_like(&wanted.path)
                } else {
                    is_distinctive || data.is_named_like(&wanted.path)
                }
            };

            let wanted = self.files.remove(&data.hash()).unwrap_or_default();
            self.search.reader.charge(wanted.len());
            let (provided, open): (Vec<_>, Vec<_>) = wanted.into_iter().partition(is_provided);
            for wanted in provided.iter() {
                self.link(wanted.input, &reference);
            }

            if !open.is_empty() {
                self.files.insert(data.hash(), open);
            }
            if is_needed || !provided.is_empty() {
                outputs.push(data.to_item(run.credentials()));
            }
        }

        let mut names = BTreeSet::new();
        for (input, name) in values.into_iter().flatten() {
            self.link(input, &reference);
            names.insert(name);
        }

        let returned = step
            .outputs
            .iter()
            .filter(|(name, _)| names.contains(&**name));
        outputs.extend(returned.map(|(name, value)| value_item(Kind::Value, name, Some(value))));
        if !outputs.is_empty() {
            let inputs = self.want(run, index, inputs, trace.as_ref())?;
            let is_traced = trace.is_some_and(|trace| trace.is_complete());
            self.search
                .add_step(run, Some(step), is_traced, inputs, outputs);
        }
        Ok(())
    }

    /// The outputs, and the files in them, whose content is searched or wanted.
    fn matching(&mut self, outputs: Vec<Data>) -> Result<Vec<Data>, Error> {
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
        self.search.is_searched(hash) || self.files.contains_key(&hash)
    }

    /// Remembers the first copy of the searched content, or else the first stored one.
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

    fn link(&mut self, InputIndex { step, input }: InputIndex, producer: &str) {
        let step = self.search.response.steps.get_mut(step);
        if let Some(item) = step.and_then(|step| step.inputs.get_mut(input)) {
            add_producer(item, producer);
        }
    }

    /// Describes the inputs of the step that is listed next, and looks for their producers.
    fn want(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        inputs: Inputs,
        trace: Option<&Trace>,
    ) -> Result<Vec<v1::LineageItem>, Error> {
        let listed = self.search.response.steps.len();
        let mut items = Vec::new();
        for (item, origin) in self.search.reader.describe(run, index, inputs, trace)? {
            let input = InputIndex {
                step: listed,
                input: items.len(),
            };
            items.push(item);
            match origin {
                Origin::Data(data) => self.want_file(run, input, &data),
                Origin::Parameter(Parameter {
                    name,
                    provider: Some(provider),
                    ..
                }) => {
                    let tasks = tasks_behind(run.steps()?, provider, &name);
                    for task in tasks.into_iter().take(STEPS_MAX) {
                        self.values
                            .entry(task)
                            .or_default()
                            .push((input, name.to_string()));
                    }
                }
                Origin::Parameter(_) | Origin::Outside => {}
            }
        }
        Ok(items)
    }

    fn want_file(&mut self, run: &RecordedRun<'_>, input: InputIndex, data: &Data) {
        self.wanted_count += 1;
        if self.wanted_count > WANTED_MAX {
            self.search.response.truncated = true;
            return;
        }

        let is_parameter = data.kind == Kind::Data;
        // The place of data in a value changes when a map collects it, so only its content counts.
        let is_returned = is_parameter && data.provider.is_some();
        self.files.entry(data.hash()).or_default().push(WantedFile {
            input,
            run: run.record.run_id.clone(),
            path: if is_returned {
                PathBuf::new()
            } else {
                data.layer.path.clone()
            },
            is_initial: is_parameter && !is_returned,
        });
    }
}
