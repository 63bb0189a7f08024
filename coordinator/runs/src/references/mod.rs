//! Replaces the references among a run's parameters by the results of other runs.
//!
//! A reference, such as `train@latest`, resolves to one or more runs. It can name the latest
//! success of the run's own pipeline, as the watermark from which an incremental pipeline
//! continues.
//!
//! `targets` finds the runs that a reference means, and `values` reads their results. A value names
//! its files and objects by their hashes, so no data is copied. A backend sees only one namespace or
//! one directory, and therefore so does a reference.
//!
//! References are resolved when a run is submitted, which reports mistakes at once and lets a retry
//! plan with the values. A run on a cluster may then wait in a queue, so the leader resolves them
//! again when the run leaves it.

mod expressions;
mod targets;
mod values;

use dagmar_automation::deployment::BuildSource;
use dagmar_run_log::{RunRecord, RunStatus, Submission};
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::context::{InheritedSource, ReferenceTarget, RunContext, RunReference};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Graph, Parameter};
use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::limits::{REFERENCE_TARGETS_MAX, REFERENCED_VALUES_BYTES_MAX, REFERENCES_MAX};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::reference::{self, ReferenceSource, ResultReference};
use dagmar_types::value::Value;
use dagmar_types::{large_value, parameter, python_objects};

pub use self::targets::latest_success;
use self::targets::{Selection, Target, TargetFinder};
pub use self::values::{plain_result, value_of};
use crate::RunBackend;
use crate::results::marks;

/// Prepares the references of a new run.
pub(crate) fn prepare(backend: &impl RunBackend, submission: &mut Submission) -> Result<(), Error> {
    if submission.context.deployment.is_none() {
        return prepare_with_values(backend, submission);
    }

    // The targets of a deployed pipeline may be built while its run is queued. If they are not, the
    // run fails and raises an alert, whereas nobody would see the refusal of an automatic start.
    reset(submission)?;
    submission.context.awaits_references = !submission.context.references.is_empty();
    if submission.context.awaits_references && would_replace_data(backend, &submission.context)? {
        resolve(backend, &mut submission.clone())?;
    }
    Ok(())
}

/// Whether somebody asks for a run of a partition that has data, which its failure would turn into
/// a failed one. The reconciler checks the runs that the leader starts.
fn would_replace_data(backend: &impl RunBackend, context: &RunContext) -> Result<bool, Error> {
    let Some(partition) = &context.partition else {
        return Ok(false);
    };
    if context.is_triggered() {
        return Ok(false);
    }
    let pipeline = backend.deployed_pipeline(context.pipeline())?;
    let mut ids = partition.range().ids();
    Ok(pipeline.is_some_and(|pipeline| ids.any(|id| pipeline.has_data(&id))))
}

/// Like [`prepare`], but fails unless the references can be resolved now. A retry needs their values
/// to tell which steps it can keep.
pub(crate) fn prepare_with_values(
    backend: &impl RunBackend,
    submission: &mut Submission,
) -> Result<(), Error> {
    reset(submission)?;
    resolve(backend, submission)?;
    let has_queue = backend.working_tree().is_none();
    submission.context.awaits_references = has_queue && !submission.context.references.is_empty();
    Ok(())
}

/// Gives a reproduction the values that the original run had. Only references that the original did
/// not have are resolved.
pub(crate) fn prepare_reproduction(
    backend: &impl RunBackend,
    submission: &mut Submission,
    original: &RunRecord,
) -> Result<(), Error> {
    if original.context.awaits_references {
        let run = &original.run_id;
        let message = format!("{run} ended before its references were resolved");
        return Err(Error::new(Code::Usage, message).with_help(format!("dagmar retry {run}")));
    }

    reset(submission)?;
    let mut kept = Vec::new();
    for reference in std::mem::take(&mut submission.context.references) {
        let name = reference.parameter.as_str();
        let value = values::find(&original.initial_parameters, name);
        match original.context.reference_in(name).zip(value) {
            Some((recorded, value)) if recorded.definition == reference.definition => {
                set_parameter(submission, name, value);
                kept.push(recorded.clone());
            }
            _ => submission.context.references.push(reference),
        }
    }
    resolve(backend, submission)?;
    submission.context.references.extend(kept);
    submission
        .context
        .inherited_sources
        .clone_from(&original.context.inherited_sources);
    Ok(())
}

/// Returns the label of the first reference whose targets differ from those in an earlier run or
/// generation. Even if its value is the same, such as the name of a table, the data behind that
/// value may not be.
pub(crate) fn first_moved(earlier: &RunContext, current: &RunContext) -> Option<String> {
    let moved = current.references.iter().find(|reference| {
        let before = earlier.reference_in(&reference.parameter);
        before.is_some_and(|before| before.targets != reference.targets)
    });
    moved.map(RunReference::label)
}

/// Refuses a retry that would continue from the wrong watermark.
pub(crate) fn check_retry(earlier: &RunRecord, retry: &RunContext) -> Result<(), Error> {
    for reference in &retry.references {
        let before = earlier.context.reference_in(&reference.parameter);
        let Some(before) = before.filter(|before| before.definition == reference.definition) else {
            continue;
        };
        let label = reference.label();
        let old_target = before.targets.first();

        let Some(target) = reference.targets.first() else {
            // A watermark must not start again from its default because its source has expired.
            if old_target.is_some() {
                let message = format!("the result that this run took from {label} is gone");
                return Err(Error::new(Code::NotFound, message).with_help("start a new run"));
            }
            continue;
        };

        // Later runs have continued from where this one ended. With their watermark, the retry
        // would process other data, and then pass for a repair of its own.
        if earlier.status == RunStatus::Succeeded
            && is_watermark(retry, reference)
            && old_target.is_none_or(|old| old.run_id != target.run_id)
        {
            let message = format!(
                "a retry of {} would not repeat its work, because {label} now means {}",
                earlier.run_id, target.run_id
            );
            // A deployed pipeline ignores a run with other parameters, so its watermark would stay.
            let help = if retry.deployment.is_some() {
                "deploy the value to start from with `-p`, run it once, and deploy with `--unset`"
            } else {
                "start a new run, and pass the value to start from with `-p`"
            };
            return Err(Error::new(Code::Usage, message).with_help(help));
        }
    }
    Ok(())
}

/// Whether a run without a partition refers to the latest success of its own pipeline.
pub(crate) fn is_watermark(context: &RunContext, reference: &RunReference) -> bool {
    let Ok(parsed) = ResultReference::from_value(&Value::infer(&reference.definition)) else {
        return false;
    };
    match &parsed.source {
        ReferenceSource::LatestSuccess(pipeline) | ReferenceSource::Upstream(pipeline) => {
            context.partition.is_none() && context.is_of_pipeline(pipeline)
        }
        ReferenceSource::Alias(_) => false,
    }
}

/// Lists the references of a submission in its context, without targets. Any targets and values that
/// it had are dropped: they belong to an earlier generation, or a client has made them up.
fn reset(submission: &mut Submission) -> Result<(), Error> {
    let context = &mut submission.context;
    check_count(context.references.len())?;
    submission.parameters = context.with_references(&submission.parameters);
    context.references.clear();
    context.inherited_sources.clear();
    context.awaits_references = false;

    for (name, value) in &submission.parameters {
        if reference::is_reference(value) {
            ResultReference::from_value(value)?;
            context.references.push(RunReference {
                parameter: name.to_string(),
                definition: value.raw_json().to_owned(),
                targets: Vec::new(),
            });
            check_count(context.references.len())?;
        }
    }
    Ok(())
}

fn check_count(references: usize) -> Result<(), Error> {
    if references <= REFERENCES_MAX {
        return Ok(());
    }
    let message = format!("a run can have at most {REFERENCES_MAX} references");
    Err(Error::new(Code::BadPipeline, message).with_help("use `window` for several partitions"))
}

/// Sets the value and the targets of each reference that the context of the submission lists.
/// Returns the sources of those targets.
pub fn resolve(
    backend: &impl RunBackend,
    submission: &mut Submission,
) -> Result<Vec<InheritedSource>, Error> {
    if submission.context.references.is_empty() {
        return Ok(Vec::new());
    }
    let graph = submission.decode_graph()?;
    let mut reader = ResultReader {
        backend,
        targets: Vec::new(),
        sources: SortedSet::new(),
        total_targets: 0,
        total_bytes: 0,
    };

    let mut references = submission.context.references.clone();
    for recorded in &mut references {
        let name = &recorded.parameter;
        let reference = ResultReference::from_value(&Value::infer(&recorded.definition))?;
        let value = reader
            .read_parameter(submission, &graph, name, &reference)
            .map_err(|error| with_reference_context(error, name, &reference))?;
        set_parameter(submission, name, &value);
        recorded.targets = std::mem::take(&mut reader.targets);
    }
    submission.context.references = references;
    submission.context.validate()?;
    Ok(reader.sources.iter().map(BuildSource::to_message).collect())
}

/// The result that a child run hands to the step that has started it. It is null if the child's
/// pipeline has no `result`.
pub fn result_of_child(
    backend: &impl RunBackend,
    child: &RunId,
    parent: RunNo,
    parent_is_all_python: bool,
) -> Result<Value, Error> {
    // A step waits only for the first generation of its child.
    let run_log = targets::open_valid(backend, child, 0)?;
    let deployment = run_log.record.context.deployment.as_ref();
    let link = deployment.and_then(|deployment| deployment.parent.as_ref());
    if link.is_none_or(|link| link.run_number != parent.0) {
        return Err(targets::removed_error(child));
    }

    let value = values::result_of(&run_log)?.unwrap_or_else(|| Value::from_raw_json("null"));
    values::check_readable(&value, parent_is_all_python)?;
    Ok(value)
}

fn set_parameter(submission: &mut Submission, name: &str, value: &Value) {
    for (other, current) in &mut submission.parameters {
        if **other == *name {
            current.clone_from(value);
        }
    }
}

fn with_reference_context(mut error: Error, name: &str, reference: &ResultReference) -> Error {
    // A `dg.ref` in the body of a pipeline has a generated name, which would tell the user nothing.
    let purpose = if parameter::is_hidden(name) {
        String::new()
    } else {
        format!(" for parameter {}", sanitize(name))
    };
    error.message = format!("cannot resolve {reference}{purpose}: {}", error.message);
    error
}

/// Reads the results that one run refers to, within the limits for all of them together.
struct ResultReader<'a, B> {
    backend: &'a B,
    /// The runs that have been read for the current reference.
    targets: Vec<ReferenceTarget>,
    /// Of all runs that have been read.
    sources: SortedSet<BuildSource>,
    total_targets: usize,
    total_bytes: usize,
}

impl<B: RunBackend> ResultReader<'_, B> {
    fn read_parameter(
        &mut self,
        submission: &Submission,
        graph: &Graph,
        name: &str,
        reference: &ResultReference,
    ) -> Result<Value, Error> {
        let finder = TargetFinder {
            backend: self.backend,
            submission,
            settings: &graph.settings,
        };
        let value = self.read(finder.select(name, reference)?, reference)?;

        values::check_readable(&value, graph.is_all_python())?;
        if let Some(declared) = graph.parameters.iter().find(|other| other.name == name) {
            check_declaration(declared, &value)?;
        }
        Ok(value)
    }

    fn read(&mut self, selection: Selection, reference: &ResultReference) -> Result<Value, Error> {
        match selection {
            Selection::Nothing(reason) => reference.default.clone().ok_or_else(|| {
                Error::new(Code::NotFound, reason)
                    .with_help("give the reference a `default`, or pass a value with `-p`")
            }),
            Selection::One(target) => self.read_target(&target, reference),
            Selection::Periods(periods) => {
                let mut items = Vec::new();
                for period in periods {
                    items.push(self.read(period, reference)?.raw_json().to_owned());
                }
                Ok(Value::from_raw_json(format!("[{}]", items.join(", "))))
            }
            Selection::Keys(keys) => {
                let mut fields = SortedMap::new();
                for (key, selection) in keys {
                    fields.insert(key, self.read(selection, reference)?);
                }
                Ok(values::object_of(&fields))
            }
        }
    }

    fn read_target(
        &mut self,
        target: &Target,
        reference: &ResultReference,
    ) -> Result<Value, Error> {
        self.total_targets += 1;
        if self.total_targets > REFERENCE_TARGETS_MAX {
            return Err(targets::too_many_error());
        }

        let run_log = target.open(self.backend)?;
        let step = reference.step.as_deref().or(target.step.as_deref());
        let mut output = reference.output.as_deref();
        // The output that an alias names belongs to the alias's own step.
        if output.is_none() && reference.step.is_none() {
            output = target.output.as_deref();
        }

        let record = &run_log.record;
        let partition = record.context.partition.as_ref();
        self.targets.push(ReferenceTarget {
            run_id: record.run_id.to_string(),
            uid: record.uid(),
            generation: record.generation,
            partition: partition.map(|found| found.name()).unwrap_or_default(),
            step: step.unwrap_or_default().to_owned(),
        });

        let sources = match &target.sources {
            Some(sources) => sources.clone(),
            None => marks::sources_of(self.backend, record)?,
        };
        let through = reference.source.to_string();
        self.sources.extend(
            sources
                .into_iter()
                .map(|source| source.inherited_through(&through)),
        );

        let value = values::select(run_log, step, output)?;
        self.total_bytes += value.raw_json().len();
        if self.total_bytes > REFERENCED_VALUES_BYTES_MAX {
            return Err(expressions::too_large_error());
        }
        Ok(value)
    }
}

/// Checks a result as the compiler checks a value that a user gives.
fn check_declaration(declared: &Parameter, value: &Value) -> Result<(), Error> {
    // The text of a large value is in the catalog. Only a string or a collection can be that long.
    let has_type = if large_value::as_reference(value).is_some() {
        use ParameterKind::{Any, List, Object, Text};
        matches!(declared.kind, Any | List | Object | Text)
    } else {
        declared.kind.accepts(value)
    };

    // A Python step pickles the member of an enum, whose JSON form is its text.
    let view = python_objects::with_views(value);
    let expected = if !has_type {
        format!("of type {}", declared.kind.as_str())
    } else if !declared.choices.is_empty() && !declared.choices.contains(&view) {
        "one of the `choices`".to_owned()
    } else {
        return Ok(());
    };
    let message = format!("the value {} is not {expected}", sanitize(value.raw_json()));
    Err(Error::new(Code::BadPipeline, message)
        .with_help("change the declaration, or select one output by adding `:NAME`"))
}
