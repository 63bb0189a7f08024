//! Encoding of trials to start. Shared tasks and parameters are sent once per stream.
//!
//! The items of a map usually share their task and most of their *scope* (the values that they
//! see). The leader defines each in a numbered *slot*, and trials refer to that number. It may
//! redefine a slot later, so the worker must decode every message of the stream, in order.

use std::collections::HashMap;
use std::sync::Arc;

use dagmar_common::context::PrecedingSteps;
use dagmar_common::graph::{
    ParameterKinds, Task, decode_kinds, decode_task, encode_kinds, encode_task,
};
use dagmar_common::ids::{Digest, Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_common::lease::{MapNames, PrecedingResults, Reuse, StartTrial, TrialName};
use dagmar_common::namespace::Namespace;
use dagmar_common::scope::{Scope, ValueView};
use dagmar_common::time::WallTime;
use prost::Message;

use super::MalformedMessage;
use super::scalars::{digest, named_value, output_key, required};
use super::worker::parse_canonical_json;
use crate::v1;

/// A matrix has several names of items and of lists, which are sent joined with this separator. It
/// cannot occur in the name of a parameter.
const NAME_SEPARATOR: &str = " ";

/// Slots of each kind that both ends of a stream remember.
const SLOTS: usize = 1_024;

/// The leader's end: which shared values this stream has defined.
#[derive(Default)]
pub struct StartEncoder {
    tasks: Slots<Task>,
    scopes: Slots<Scope>,
}

impl StartEncoder {
    /// Encodes to bytes, for storing in a file.
    pub fn encode_bytes(&mut self, starts: &[StartTrial]) -> Vec<u8> {
        self.encode(starts).encode_to_vec()
    }

    pub fn encode(&mut self, starts: &[StartTrial]) -> v1::StartTrials {
        let mut entries = Vec::with_capacity(starts.len() + 1);
        for start in starts {
            let task_slot = self.intern_task(start, &mut entries);
            let base_slot = start
                .scope
                .base
                .as_ref()
                .map(|base| self.intern_scope(base, &mut entries));
            let trial = trial_to_wire(start, task_slot, base_slot);
            entries.push(entry(v1::start_entry::Entry::Trial(trial)));
        }
        v1::StartTrials { entries }
    }

    /// Returns the slot of the trial's task, and appends its definition to `entries` if it is new.
    /// The declared parameter types of the graph share the slot, since a task has only one graph.
    fn intern_task(&mut self, start: &StartTrial, entries: &mut Vec<v1::StartEntry>) -> u32 {
        if let Some(slot) = self.tasks.find(&start.task) {
            return slot;
        }
        let slot = self.tasks.allocate(&start.task);
        let definition = v1::TaskDefinition {
            slot,
            task: encode_task(&start.task),
            declared_types: encode_kinds(&start.kinds),
        };
        entries.push(entry(v1::start_entry::Entry::Task(definition)));
        slot
    }

    /// Returns the slot of a scope, and appends its definition to `entries` if it is new. Its base
    /// is defined first, because a definition can refer only to earlier ones.
    fn intern_scope(&mut self, scope: &Arc<Scope>, entries: &mut Vec<v1::StartEntry>) -> u32 {
        if let Some(slot) = self.scopes.find(scope) {
            return slot;
        }
        let base = scope
            .base
            .as_ref()
            .map(|base| self.intern_scope(base, entries));
        let slot = self.scopes.allocate(scope);
        let scope = scope_to_wire(&scope.overlay, base);
        let definition = v1::ScopeDefinition {
            slot,
            scope: Some(scope),
        };
        entries.push(entry(v1::start_entry::Entry::Scope(definition)));
        slot
    }
}

/// Assigns slots to values by their addresses. An entry keeps its value alive, so its address is
/// not reused. When all slots are taken, the clock (second chance) algorithm evicts one.
struct Slots<T> {
    by_address: HashMap<usize, u32>,
    entries: Vec<Slot<T>>,
    /// The clock hand: the next candidate for eviction.
    hand: usize,
}

struct Slot<T> {
    value: Arc<T>,
    /// Whether the value was found since the clock hand last passed it.
    was_used: bool,
}

impl<T> Default for Slots<T> {
    fn default() -> Self {
        Slots {
            by_address: HashMap::new(),
            entries: Vec::new(),
            hand: 0,
        }
    }
}

impl<T> Slots<T> {
    fn find(&mut self, value: &Arc<T>) -> Option<u32> {
        let slot = *self.by_address.get(&address(value))?;
        self.entries[slot as usize].was_used = true;
        Some(slot)
    }

    /// Puts a value into a free slot, or else into one that was not used since the hand passed it.
    fn allocate(&mut self, value: &Arc<T>) -> u32 {
        let new = Slot {
            value: value.clone(),
            was_used: false,
        };
        let slot = if self.entries.len() < SLOTS {
            self.entries.push(new);
            self.entries.len() - 1
        } else {
            while self.entries[self.hand].was_used {
                self.entries[self.hand].was_used = false;
                self.hand = (self.hand + 1) % SLOTS;
            }
            let slot = self.hand;
            self.hand = (slot + 1) % SLOTS;
            let evicted = std::mem::replace(&mut self.entries[slot], new);
            self.by_address.remove(&address(&evicted.value));
            slot
        };
        self.by_address.insert(address(value), slot as u32);
        slot as u32
    }
}

fn address<T>(value: &Arc<T>) -> usize {
    Arc::as_ptr(value) as usize
}

fn entry(entry: v1::start_entry::Entry) -> v1::StartEntry {
    v1::StartEntry { entry: Some(entry) }
}

/// `base_slot` is the slot of the scope that underlies the trial's own values.
fn trial_to_wire(start: &StartTrial, task_slot: u32, base_slot: Option<u32>) -> v1::StartTrial {
    let name = &start.name;
    v1::StartTrial {
        fence: start.fence.0,
        task: task_slot,
        scope: Some(scope_to_wire(&start.scope.overlay, base_slot)),
        run_number: name.run.0,
        namespace: name.namespace.to_field(),
        run_id: name.run_id.as_str().to_owned(),
        origin_micros: name.origin.0,
        tag: name.tag.to_string(),
        scheduled_micros: name.scheduled_time.map(|time| time.0),
        tracker_variables: name.tracker_variables.iter().cloned().collect(),
        path: name.path.to_string(),
        node: name.node.0,
        attempt: name.attempt,
        indices: name.indices.to_vec(),
        items: name
            .maps
            .iter()
            .map(|map| map.items.join(NAME_SEPARATOR))
            .collect(),
        grant_index: name.granted.0,
        lists: name
            .maps
            .iter()
            .map(|map| map.lists.join(NAME_SEPARATOR))
            .collect(),
        code_snapshot: optional_digest_bytes(start.code_snapshot),
        project: start.project.to_string(),
        has_namespaces: start.has_namespaces,
        may_have_checkpoint: start.may_have_checkpoint,
        shared_gpu: start.shared_gpu,
        outdated_checkpoint: optional_digest_bytes(start.outdated_checkpoint),
        build_inputs: optional_digest_bytes(start.build_inputs),
        reuse: i32::from(match start.reuse {
            Reuse::Cache => v1::Reuse::Unspecified,
            Reuse::OwnResult => v1::Reuse::OwnResult,
            Reuse::Nothing => v1::Reuse::Nothing,
        }),
        in_place_snapshot: optional_digest_bytes(start.in_place_snapshot),
        preceding_steps: start
            .preceding_steps
            .as_deref()
            .map(|preceding| PrecedingSteps {
                state: preceding.state.to_string(),
                failures_json: preceding.failures.to_string(),
            }),
    }
}

fn scope_to_wire(view: &ValueView, base: Option<u32>) -> v1::Scope {
    let mut values = Vec::new();
    let mut ranks = Vec::new();
    view.for_each(&mut |name, rank, value| {
        values.push(named_value(name, value));
        ranks.push(rank);
    });
    v1::Scope {
        values,
        ranks,
        base,
    }
}

/// The worker's end: what this stream has defined, by slot.
#[derive(Default)]
pub struct StartDecoder {
    tasks: Vec<(Arc<Task>, Arc<ParameterKinds>)>,
    scopes: Vec<Arc<Scope>>,
}

impl StartDecoder {
    pub fn decode_bytes(&mut self, bytes: &[u8]) -> Result<Vec<StartTrial>, MalformedMessage> {
        let message =
            v1::StartTrials::decode(bytes).map_err(|_| MalformedMessage("start message"))?;
        self.decode(message)
    }

    pub fn decode(
        &mut self,
        message: v1::StartTrials,
    ) -> Result<Vec<StartTrial>, MalformedMessage> {
        let mut starts = Vec::with_capacity(message.entries.len());
        for entry in message.entries {
            match required(entry.entry, "start entry")? {
                v1::start_entry::Entry::Task(definition) => {
                    let task =
                        decode_task(&definition.task).map_err(|_| MalformedMessage("task"))?;
                    let kinds = decode_kinds(&definition.declared_types)
                        .map_err(|_| MalformedMessage("declared types"))?;
                    define_slot(
                        &mut self.tasks,
                        definition.slot,
                        (Arc::new(task), Arc::new(kinds)),
                    )?;
                }
                v1::start_entry::Entry::Scope(definition) => {
                    let scope = self.decode_scope(required(definition.scope, "scope")?)?;
                    define_slot(&mut self.scopes, definition.slot, Arc::new(scope))?;
                }
                v1::start_entry::Entry::Trial(trial) => starts.push(self.decode_trial(trial)?),
            }
        }
        Ok(starts)
    }

    fn decode_trial(&self, trial: v1::StartTrial) -> Result<StartTrial, MalformedMessage> {
        let (task, kinds) = self
            .tasks
            .get(trial.task as usize)
            .ok_or(MalformedMessage("task slot"))?
            .clone();
        if trial.items.len() != trial.lists.len() {
            return Err(MalformedMessage("map names"));
        }

        let names = trial.lists.into_iter().zip(trial.items);
        let maps = names.map(|(lists, items)| MapNames {
            lists: split_names(&lists),
            items: split_names(&items),
        });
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
                maps: maps.collect(),
                granted: LogIndex(trial.grant_index),
            },
            task,
            scope: self.decode_scope(required(trial.scope, "scope")?)?,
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
            outdated_checkpoint: optional_digest(&trial.outdated_checkpoint)?,
            build_inputs: optional_digest(&trial.build_inputs)?,
            reuse: match v1::Reuse::try_from(trial.reuse) {
                Ok(v1::Reuse::Unspecified) => Reuse::Cache,
                Ok(v1::Reuse::OwnResult) => Reuse::OwnResult,
                // For an unknown mode, running the step is safer than reusing a result.
                Ok(v1::Reuse::Nothing) | Err(_) => Reuse::Nothing,
            },
            preceding_steps: trial.preceding_steps.map(|preceding| {
                let state = preceding.state.into();
                let failures = preceding.failures_json.into();
                Arc::new(PrecedingResults { state, failures })
            }),
        })
    }

    fn decode_scope(&self, message: v1::Scope) -> Result<Scope, MalformedMessage> {
        let base = match message.base {
            Some(slot) => Some(
                self.scopes
                    .get(slot as usize)
                    .ok_or(MalformedMessage("scope slot"))?
                    .clone(),
            ),
            None => None,
        };

        let mut overlay = ValueView::default();
        if message.ranks.len() != message.values.len() {
            return Err(MalformedMessage("ranks"));
        }
        for (value, rank) in message.values.into_iter().zip(message.ranks) {
            overlay = overlay.with(
                &output_key(value.kind, &value.name)?,
                rank,
                parse_canonical_json(&value.json)?,
            );
        }
        Ok(Scope { overlay, base })
    }
}

fn split_names(names: &str) -> Vec<Arc<str>> {
    names
        .split_terminator(NAME_SEPARATOR)
        .map(Arc::from)
        .collect()
}

fn optional_digest_bytes(digest: Option<Digest>) -> Vec<u8> {
    digest.map_or_else(Vec::new, |digest| digest.0.to_vec())
}

fn optional_digest(bytes: &[u8]) -> Result<Option<Digest>, MalformedMessage> {
    if bytes.is_empty() {
        return Ok(None);
    }
    Ok(Some(digest(bytes)?))
}

/// Defines the next free slot, or redefines an existing one.
fn define_slot<T>(slots: &mut Vec<T>, slot: u32, value: T) -> Result<(), MalformedMessage> {
    let slot = slot as usize;
    if slot == slots.len() && slot < SLOTS {
        slots.push(value);
    } else {
        *slots.get_mut(slot).ok_or(MalformedMessage("slot"))? = value;
    }
    Ok(())
}
