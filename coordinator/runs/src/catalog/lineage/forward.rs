//! Forward lineage: from a file to every result that depends on it.
//!
//! The search visits the steps from first to last, like a taint analysis. If `clean` read the
//! searched `raw.csv`, all outputs of `clean` are marked as *derived*, and so are the outputs of
//! any later step that read one of them.

use std::collections::{HashMap, HashSet};
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::Arc;

use dagmar_api::artifacts::describe_layer;
use dagmar_common::error::Error;
use dagmar_common::ids::{Digest, RunId};
use dagmar_common::record::NodeRecord;
use dagmar_common::step_path::format_step_path;
use dagmar_proto::v1::{self, LineageItemKind as Kind};
use dagmar_storage::trace::Trace;
use dagmar_storage::tree::{self, Layer, LayerContent};

use super::step_io::{
    Data, Parameter, hash_of, is_empty, returned_items, step_reference, value_item,
};
use super::{STEPS_MAX, Search, add_producer};
use crate::catalog::namespace::directory_name;
use crate::recorded_inputs::if_available;
use crate::recorded_run::{RecordedRun, Steps};

const DERIVED_MAX: usize = 1_000_000;

/// Content that comes from the searched file.
struct Derived {
    /// The last step that has produced it, as `RUN/STEP`.
    producer: Rc<str>,
    /// Where that step has only passed on content that it had read, or left an empty file, the
    /// content counts under this path only.
    path: Option<PathBuf>,
}

struct Forward<'s, 'a> {
    search: &'s mut Search<'a>,
    path: &'s Path,
    derived: HashMap<Digest, Derived>,
    /// The derived values of the current run by step and name. Composites pass them on.
    values: HashMap<(String, Arc<str>), Rc<str>>,
    /// The files of interest in trees and shared inputs, until more content is derived.
    matches: HashMap<Digest, Rc<[Layer]>>,
    /// The other versions of `path` that the current run has read.
    versions: HashSet<Digest>,
}

/// `runs` has the newest first. `path` may be empty.
pub(super) fn search(search: &mut Search<'_>, runs: &[RunId], path: &Path) -> Result<(), Error> {
    let mut forward = Forward {
        search,
        path,
        derived: HashMap::new(),
        values: HashMap::new(),
        matches: HashMap::new(),
        versions: HashSet::new(),
    };
    for run in runs.iter().rev() {
        forward.run(run)?;
    }
    Ok(())
}

impl Forward<'_, '_> {
    fn run(&mut self, run: &RunId) -> Result<(), Error> {
        if self.search.is_cut_short() {
            return Ok(());
        }
        let Some(run) = self.search.load(run)? else {
            return Ok(());
        };

        self.values.clear();
        self.versions.clear();
        self.matches.clear();
        let mut has_untraced_step = false;
        for (index, step) in run.steps()?.iter().enumerate() {
            let has_trace = Trace::named_in(&step.outputs).is_some();
            if step.deciding_attempt().is_none() && (!has_trace || step.frame_count > 0) {
                continue;
            }
            if self.search.is_cut_short() {
                return Ok(());
            }
            let trace = self.search.reader.trace(&run, step)?;
            has_untraced_step |= !trace.as_ref().is_some_and(Trace::is_complete);
            self.step(&run, index, trace.as_ref())?;
        }

        // A step without a complete trace may have read any project file unobserved, so report the
        // run as a possible user.
        if has_untraced_step && self.is_in_snapshot(&run)? {
            self.search
                .response
                .untraced_runs
                .push(run.record.run_id.to_string());
        }
        Ok(())
    }

    fn step(
        &mut self,
        run: &RecordedRun<'_>,
        index: usize,
        trace: Option<&Trace>,
    ) -> Result<(), Error> {
        let step = &run.steps()?[index];
        let inputs = self.search.reader.inputs(run, index, trace)?;
        let mut read = self.with_files(run, inputs.data)?;
        if let Some(blob) = trace.and_then(|trace| trace.shared_inputs) {
            let files = self.search.reader.shared_inputs(blob)?;
            read.extend(
                self.matching(blob, &files)
                    .iter()
                    .cloned()
                    .map(Data::traced),
            );
        }

        let mut items = self.derived_files(run, step, &read);
        items.extend(self.derived_values(run.steps()?, inputs.parameters));
        if items.is_empty() {
            return Ok(());
        }

        let hashes: HashSet<Digest> = read.iter().map(Data::hash).collect();
        let outputs = self.derive(run, step, trace, &hashes)?;
        let is_traced = trace.is_some_and(Trace::is_complete);
        self.search
            .add_step(run, Some(step), is_traced, items, outputs);
        Ok(())
    }

    /// Describes what a step has read of the searched file and of the content derived from it.
    fn derived_files(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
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

            let derived = self.derived.get(&hash).filter(|derived| {
                derived
                    .path
                    .as_ref()
                    .is_none_or(|path| data.kind == Kind::Data || data.is_named_like(path))
            });
            if (is_searched || derived.is_some()) && listed.insert((hash, &data.layer.path)) {
                let mut item = data.to_item(run.credentials());
                if let Some(derived) = derived {
                    add_producer(&mut item, &derived.producer);
                }
                items.push(item);
            }
        }
        items
    }

    fn add_other_version(&mut self, run: &RecordedRun<'_>, step: &NodeRecord, hash: Digest) {
        if !self.versions.insert(hash) {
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
    fn derived_values(&self, steps: &Steps, parameters: Vec<Parameter>) -> Vec<v1::LineageItem> {
        let mut items = Vec::new();
        for parameter in parameters {
            let Some(provider) = parameter.provider else {
                continue;
            };
            let key = (steps[provider].path.to_string(), parameter.name.clone());
            if let Some(producer) = self.values.get(&key) {
                let mut item = value_item(Kind::Value, &parameter.name, parameter.value.as_ref());
                add_producer(&mut item, producer);
                items.push(item);
            }
        }
        items
    }

    /// Adds the files of interest that the step has got from these directories.
    fn with_files(&mut self, run: &RecordedRun<'_>, inputs: Vec<Data>) -> Result<Vec<Data>, Error> {
        let mut all = Vec::new();
        for data in inputs {
            let mut files = Vec::new();
            if let LayerContent::Tree(tree) = &data.layer.content {
                let entries = self.search.reader.tree(tree.root)?;
                // A derived directory stands for its files, if the step has got all of them.
                if data.patterns.is_some() || !self.derived.contains_key(&tree.hash) {
                    let matches = self.matching(tree.root, &entries);
                    self.search.reader.charge(matches.len());
                    files.extend(matches.iter().filter_map(|file| data.file(file)));
                }

                if let Ok(inner) = self.path.strip_prefix(project_path(run, &data))
                    && let Ok(found) =
                        entries.binary_search_by(|file| file.path.as_path().cmp(inner))
                {
                    files.extend(data.file(&entries[found]));
                }
            }
            all.push(data);
            all.extend(files);
        }
        Ok(all)
    }

    fn matching(&mut self, key: Digest, files: &[Layer]) -> Rc<[Layer]> {
        if let Some(matches) = self.matches.get(&key) {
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
        self.matches.insert(key, matches.clone());
        matches
    }

    /// Marks the outputs of a step as derived, and describes them.
    fn derive(
        &mut self,
        run: &RecordedRun<'_>,
        step: &NodeRecord,
        trace: Option<&Trace>,
        read: &HashSet<Digest>,
    ) -> Result<Vec<v1::LineageItem>, Error> {
        let producer = Rc::<str>::from(step_reference(run, step));
        let outputs = self.search.reader.outputs(&step.outputs, trace)?;
        for data in &outputs {
            self.add_derived(data, &producer, read);
            if let LayerContent::Tree(tree) = &data.layer.content {
                let entries = self.search.reader.tree(tree.root)?;
                for file in entries.iter().filter_map(|entry| data.file(entry)) {
                    self.add_derived(&file, &producer, read);
                }
            }
        }

        // The cached matches were computed before these outputs counted as derived.
        if !outputs.is_empty() {
            self.matches.clear();
        }
        // A dot path alternates between steps and frames, so every second prefix is this step or a
        // composite around it.
        let ends = step
            .path
            .match_indices('.')
            .map(|(end, _)| end)
            .chain([step.path.len()]);
        for end in ends.step_by(2) {
            for (name, _) in &step.outputs {
                self.values.insert(
                    (step.path[..end].to_owned(), name.clone()),
                    producer.clone(),
                );
            }
        }
        let files = outputs.iter().map(|data| data.to_item(run.credentials()));
        Ok(returned_items(step).chain(files).collect())
    }

    fn add_derived(&mut self, data: &Data, producer: &Rc<str>, read: &HashSet<Digest>) {
        self.search.reader.charge(1);
        if self.derived.len() >= DERIVED_MAX {
            self.search.response.truncated = true;
            return;
        }

        let hash = data.hash();
        // A step that only copies derived content must not replace its real producer.
        if read.contains(&hash)
            && self
                .derived
                .get(&hash)
                .is_some_and(|known| known.path.is_none())
        {
            return;
        }
        let path = (is_empty(hash) || read.contains(&hash)).then(|| data.layer.path.clone());
        self.derived.insert(
            hash,
            Derived {
                producer: producer.clone(),
                path,
            },
        );
    }

    fn is_at_path(&self, run: &RecordedRun<'_>, data: &Data) -> bool {
        !self.path.as_os_str().is_empty() && project_path(run, data) == self.path
    }

    /// Whether the project of a run had the searched content at its path.
    fn is_in_snapshot(&self, run: &RecordedRun<'_>) -> Result<bool, Error> {
        let is_in_project = self.path.is_relative() && !self.path.as_os_str().is_empty();
        if !is_in_project {
            return Ok(false);
        }
        let Some(root) = run.last_snapshot() else {
            return Ok(false);
        };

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

/// The path of an input in the project. For a `file` or `dir` parameter, this is the path from
/// which the submitter read it.
fn project_path(run: &RecordedRun<'_>, data: &Data) -> PathBuf {
    if data.kind != Kind::Data {
        return data.layer.path.clone();
    }

    let mut origins = run.record.context.data_paths.iter();
    let found = origins.find_map(|(name, origin)| {
        let inner = data.layer.path.strip_prefix(directory_name(name)).ok()?;
        let origin = Path::new(origin);
        // A file has its own name below that of its parameter.
        Some(if origin.ends_with(inner) {
            origin.to_owned()
        } else {
            origin.join(inner)
        })
    });
    found.unwrap_or_else(|| data.layer.path.clone())
}
