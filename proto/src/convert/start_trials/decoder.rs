//! Decodes the messages with which the leader tells a worker to start trials (attempts of steps).
//!
//! The trials of a map share their task and most of their scope of parameters. The encoder
//! therefore defines each task and scope once, under a number to which later trials refer. It also
//! splits long tasks and values into parts, which arrive before the entry that they belong to.
//!
//! A task or a scope that cannot be decoded leaves its error under its number, for the trials that
//! use it.

use std::mem::{replace, take};
use std::sync::Arc;

use dagmar_types::graph::{ParameterKinds, Task, decode_kinds, decode_task};
use dagmar_types::ids::{Digest, Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_types::lease::{MapNames, Occurrence, PrecedingResults, Reuse, StartTrial, TrialName};
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::{FileEntry, Scope, ScopeEntry, ValueView};
use dagmar_types::time::{Span, WallTime};
use prost::Message;

use super::NAME_SEPARATOR;
use crate::convert::MalformedMessage;
use crate::convert::fields::WireField;
use crate::convert::payload::{PayloadError, parse_value};
use crate::convert::scalars::{digest, required};
use crate::convert::step_requests::added_work_from_wire;
use crate::v1;
use crate::v1::scope_entry::Content;
use crate::v1::start_entry::Entry;

/// A stream may define this many numbers of each kind.
const DEFINITIONS_MAX: usize = 1_024;

/// The receiving end of one stream. It keeps the definitions, and the unfinished batch of trials.
pub struct StartDecoder {
    tasks: Vec<Result<DefinedTask, PayloadError>>,
    scopes: Vec<Result<Arc<Scope>, PayloadError>>,
    /// The parts of the next task or value.
    parts: Vec<u8>,
    /// The values of the next scope or trial.
    values: Result<ValueView, PayloadError>,
    batch: Vec<StartTrial>,
    undecodable: Vec<UndecodableTrial>,
}

/// A trial that is missing from its batch. Its lease has to fail.
#[derive(Debug, PartialEq, Eq)]
pub struct UndecodableTrial {
    pub fence: Fence,
    pub error: PayloadError,
}

#[derive(Clone)]
struct DefinedTask {
    task: Arc<Task>,
    /// The declared parameter types of the task's graph.
    kinds: Arc<ParameterKinds>,
}

impl Default for StartDecoder {
    fn default() -> Self {
        StartDecoder {
            tasks: Vec::new(),
            scopes: Vec::new(),
            parts: Vec::new(),
            values: Ok(ValueView::default()),
            batch: Vec::new(),
            undecodable: Vec::new(),
        }
    }
}

impl StartDecoder {
    /// Decodes a batch that was stored in a file.
    pub fn decode_bytes(&mut self, bytes: &[u8]) -> Result<Vec<StartTrial>, MalformedMessage> {
        let message =
            v1::StartTrials::decode(bytes).map_err(|_| MalformedMessage("start message"))?;
        required(self.decode(message)?, "end of the start message")
    }

    /// Returns None until the last message of a batch has arrived.
    pub fn decode(
        &mut self,
        message: v1::StartTrials,
    ) -> Result<Option<Vec<StartTrial>>, MalformedMessage> {
        for entry in message.entries {
            match required(entry.entry, "start entry")? {
                Entry::Part(part) => self.parts.extend(part),
                Entry::ScopeEntry(entry) => self.add_entry(entry),
                Entry::Task(definition) => {
                    let number = definition.number;
                    let task = self.decode_definition(definition);
                    define(&mut self.tasks, number, task)?;
                }
                Entry::Scope(definition) => {
                    let scope = self.decode_scope(required(definition.scope, "scope")?);
                    define(&mut self.scopes, definition.number, scope.map(Arc::new))?;
                }
                Entry::Trial(trial) => {
                    let fence = Fence(trial.fence);
                    match self.decode_trial(trial) {
                        Ok(start) => self.batch.push(start),
                        Err(error) => self.undecodable.push(UndecodableTrial { fence, error }),
                    }
                }
            }
        }
        if message.has_more {
            return Ok(None);
        }
        Ok(Some(take(&mut self.batch)))
    }

    /// The trials that were left out since the last call.
    pub fn take_undecodable(&mut self) -> Vec<UndecodableTrial> {
        take(&mut self.undecodable)
    }

    fn decode_definition(
        &mut self,
        mut definition: v1::TaskDefinition,
    ) -> Result<DefinedTask, PayloadError> {
        // The fields of a long definition have arrived before it, in parts.
        definition
            .merge(take(&mut self.parts).as_slice())
            .map_err(|_| MalformedMessage("task definition"))?;
        let task = decode_task(&definition.task).map_err(|_| MalformedMessage("task"))?;
        let kinds = decode_kinds(&definition.declared_types)
            .map_err(|_| MalformedMessage("declared types"))?;
        Ok(DefinedTask {
            task: Arc::new(task),
            kinds: Arc::new(kinds),
        })
    }

    fn add_entry(&mut self, message: v1::ScopeEntry) {
        let parts = take(&mut self.parts);
        if let Ok(values) = &self.values {
            let rank = message.rank;
            self.values = decode_entry(message, parts).map(|entry| values.with_entry(entry, rank));
        }
    }

    fn decode_trial(&mut self, trial: v1::StartTrial) -> Result<StartTrial, PayloadError> {
        // First, because it takes the values that must not reach the next trial.
        let scope = self.decode_scope(trial.scope.unwrap_or_default())?;
        let DefinedTask { task, kinds } = look_up(&self.tasks, trial.task)?;
        let maps = decode_map_names(&trial.lists, &trial.items)?;
        let occurrence = optional_digest(&trial.exact_occurrence)?
            .zip(optional_digest(&trial.minimal_occurrence)?)
            .map(|(exact, minimal)| Occurrence { exact, minimal });

        Ok(StartTrial {
            fence: Fence(trial.fence),
            name: TrialName {
                run: RunNo(trial.run_number),
                namespace: Namespace::from_field(&trial.namespace)
                    .map_err(|_| MalformedMessage("namespace"))?,
                run_id: RunId::new(&trial.run_id),
                origin: WallTime(trial.origin_micros),
                tag: trial.tag.into(),
                scheduled_time: trial.scheduled_micros.map(WallTime),
                tracker_variables: trial.tracker_variables.into_iter().collect(),
                path: trial.path.into(),
                node: NodeNo(trial.node),
                attempt: trial.attempt,
                indices: trial.indices.into(),
                maps,
                granted: LogIndex(trial.grant_index),
                call_identity: optional_digest(&trial.call_identity)?,
                is_in_stream: trial.is_in_stream,
            },
            task,
            scope,
            kinds,
            code_snapshot: optional_digest(&trial.code_snapshot)?,
            // The default avoids an allocation for each trial.
            project: if trial.project.is_empty() {
                Arc::default()
            } else {
                trial.project.into()
            },
            in_place_snapshot: optional_digest(&trial.in_place_snapshot)?,
            surroundings: Default::default(),
            has_namespaces: trial.has_namespaces,
            may_have_checkpoint: trial.may_have_checkpoint,
            shared_gpu: trial.shared_gpu,
            added_work: added_work_from_wire(trial.added_work)?,
            rank: WireField::from_wire(trial.rank)?,
            process: trial.process.map(Fence),
            start_spacing: trial.start_spacing_micros.map(Span),
            outdated_checkpoint: optional_digest(&trial.outdated_checkpoint)?,
            build_inputs: optional_digest(&trial.build_inputs)?,
            occurrence,
            reuse: decode_reuse(trial.reuse, optional_digest(&trial.reusable_trace)?),
            preceding_steps: trial.preceding_steps.map(|preceding| {
                let state = preceding.state.into();
                let failures = preceding.failures_json.into();
                Arc::new(PrecedingResults { state, failures })
            }),
        })
    }

    fn decode_scope(&mut self, message: v1::Scope) -> Result<Scope, PayloadError> {
        for entry in message.entries {
            self.add_entry(entry);
        }
        let overlay = replace(&mut self.values, Ok(ValueView::default()))?;

        let base = match message.base {
            Some(number) => Some(look_up(&self.scopes, number)?),
            None => None,
        };
        Ok(Scope { overlay, base })
    }
}

/// The text of a long value is in `parts`.
fn decode_entry(message: v1::ScopeEntry, parts: Vec<u8>) -> Result<ScopeEntry, PayloadError> {
    Ok(match required(message.content, "scope entry")? {
        Content::Value(mut named) => {
            if !parts.is_empty() {
                named.json = String::from_utf8(parts).map_err(|_| MalformedMessage("json"))?;
            }
            let value = parse_value(&named.name, &named.json)?;
            ScopeEntry::Value(named.name.into(), value)
        }
        Content::Artifact(record) => ScopeEntry::from(FileEntry::Artifact {
            artifact: WireField::from_wire(record)?,
            position: message.position,
        }),
        Content::ChangedFiles(files) => FileEntry::Changed(WireField::from_wire(files)?).into(),
    })
}

fn decode_reuse(mode: i32, trace: Option<Digest>) -> Reuse {
    match v1::Reuse::try_from(mode) {
        Ok(v1::Reuse::Unspecified) => trace.map_or(Reuse::Cache, Reuse::ResultWithTrace),
        Ok(v1::Reuse::OwnResult) => Reuse::OwnResult,
        // For an unknown mode, running the step is safer than reusing a result.
        Ok(v1::Reuse::Nothing) | Err(_) => Reuse::Nothing,
    }
}

/// Pairs up `lists` and `items`, which have one element for each map around the trial.
fn decode_map_names(
    lists: &[String],
    items: &[String],
) -> Result<Arc<[MapNames]>, MalformedMessage> {
    if items.len() != lists.len() {
        return Err(MalformedMessage("map names"));
    }
    let maps = lists.iter().zip(items).map(|(lists, items)| MapNames {
        lists: split_names(lists),
        items: split_names(items),
    });
    Ok(maps.collect())
}

fn split_names(names: &str) -> Vec<Arc<str>> {
    names
        .split_terminator(NAME_SEPARATOR)
        .map(Arc::from)
        .collect()
}

fn optional_digest(bytes: &[u8]) -> Result<Option<Digest>, MalformedMessage> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(digest(bytes)?))
}

fn look_up<T: Clone>(table: &[Result<T, PayloadError>], number: u32) -> Result<T, PayloadError> {
    required(table.get(number as usize), "number")?.clone()
}

/// Defines the next free number, or redefines an existing one.
fn define<T>(table: &mut Vec<T>, number: u32, value: T) -> Result<(), MalformedMessage> {
    let number = number as usize;
    if number == table.len() && number < DEFINITIONS_MAX {
        table.push(value);
    } else {
        *table.get_mut(number).ok_or(MalformedMessage("number"))? = value;
    }
    Ok(())
}
