//! Encodes a batch of trials (attempts of steps) as a series of small messages for one worker.
//!
//! The trials of a map share their task and most of their scope, which is an `overlay` of its own
//! parameters on a shared `base`. Each task and base is sent once and gets a number, to which later
//! trials refer.
//!
//! Encoding is lazy, so that the leader does not hold a copy of large values for every worker. The
//! queue only points to the values, and its front is broken down when a message is needed.

use std::collections::{HashSet, VecDeque};
use std::sync::Arc;

use dagmar_types::context::PrecedingSteps;
use dagmar_types::graph::{Task, encode_kinds, encode_task};
use dagmar_types::ids::{Digest, RunNo};
use dagmar_types::large_value;
use dagmar_types::lease::{Reuse, StartTrial};
use dagmar_types::scope::{FileEntry, Rank, Scope, ScopeEntry, ValueView};
use dagmar_types::value::Value;
use prost::Message;

use super::numbering::Numbering;
use super::{NAME_SEPARATOR, long_tasks};
use crate::convert::fields::WireField;
use crate::convert::scalars::named_value;
use crate::convert::step_requests::added_work_to_wire;
use crate::v1;
use crate::v1::scope_entry::Content;
use crate::v1::start_entry::Entry;

/// A message ends once it has this size, and anything longer is split.
pub(super) const PART_BYTES: usize = 8 << 10;

/// A long value that all items of a map see, and that a stream has yet to send.
pub struct LongValue<'a> {
    /// One of the trials that see it.
    pub trial: &'a StartTrial,
    pub(super) name: Arc<str>,
    pub value: Value,
}

/// A reference to send in place of a [`LongValue`].
pub struct Replacement {
    run: RunNo,
    name: Arc<str>,
    value: Value,
    reference: Value,
}

impl LongValue<'_> {
    pub fn replaced_by(self, reference: Value) -> Replacement {
        Replacement {
            run: self.trial.name.run,
            name: self.name,
            value: self.value,
            reference,
        }
    }
}

/// The sending end of one stream. It keeps the assigned numbers, and the rest of the current batch.
#[derive(Default)]
pub struct StartEncoder {
    tasks: Numbering<Task>,
    scopes: Numbering<Scope>,
    /// The trials of the current batch that have not been queued yet.
    batch: VecDeque<StartTrial>,
    /// What remains to be sent for the current trial.
    queue: VecDeque<Pending>,
    replacements: Vec<Replacement>,
    /// A record in a file can have any length, so nothing is split for it.
    is_for_file: bool,
}

/// An element of the queue: a finished entry, or data that has yet to be split into entries.
enum Pending {
    Entry(Box<Entry>),
    /// The values of a scope that is too large for one entry.
    Values {
        view: ValueView,
        owner: Owner,
    },
    /// The part of a long text that starts at `offset`.
    Text {
        text: LongText,
        offset: usize,
    },
}

/// Whose values a scope holds. Only those that the trials of a run share are ever replaced.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Owner {
    Trial,
    Run(RunNo),
}

enum LongText {
    Value(Value),
    Task(Arc<Vec<u8>>),
}

impl LongText {
    fn as_bytes(&self) -> &[u8] {
        match self {
            LongText::Value(value) => value.raw_json().as_bytes(),
            LongText::Task(bytes) => bytes,
        }
    }
}

impl StartEncoder {
    /// Encodes a batch as a single message, for storing in a file.
    pub fn encode_bytes(&mut self, starts: &[StartTrial]) -> Vec<u8> {
        self.is_for_file = true;
        self.begin(starts.to_vec());
        self.next_message().encode_to_vec()
    }

    /// Finds the values of a batch for which a reference could be sent.
    pub fn long_values<'a>(&mut self, starts: &'a [StartTrial]) -> Vec<LongValue<'a>> {
        let mut found = Vec::new();
        let mut visited = HashSet::new();
        for trial in starts {
            let maps = &trial.name.maps;
            if maps.iter().all(|map| map.items.is_empty()) {
                continue;
            }
            // An item identifies its steps, so it must always arrive in the same form.
            let is_item = |name: &Arc<str>| maps.iter().any(|map| map.items.contains(name));

            // The first base holds the trial's own item. The scopes below it are shared.
            let mut next = trial
                .scope
                .base
                .as_ref()
                .and_then(|item| item.base.as_ref());
            while let Some(scope) = next
                && self.scopes.find(scope).is_none()
                && visited.insert(Arc::as_ptr(scope))
            {
                scope.overlay.for_each_value(&mut |name, _, value| {
                    if large_value::is_long(value) && !is_item(name) {
                        found.push(LongValue {
                            trial,
                            name: name.clone(),
                            value: value.clone(),
                        });
                    }
                });
                next = scope.base.as_ref();
            }
        }
        found
    }

    /// Sets the replacements for the next batch.
    pub fn replace(&mut self, replacements: Vec<Replacement>) {
        self.replacements = replacements;
    }

    /// Starts a batch. Call [`Self::next_message`] until its result has no `has_more`.
    pub fn begin(&mut self, starts: Vec<StartTrial>) {
        assert!(!self.has_more(), "the previous batch is unfinished");
        self.tasks.free_dropped();
        self.scopes.free_dropped();
        self.batch = starts.into();
    }

    pub fn has_more(&self) -> bool {
        !self.queue.is_empty() || !self.batch.is_empty()
    }

    pub fn next_message(&mut self) -> v1::StartTrials {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while (self.is_for_file || bytes < PART_BYTES)
            && let Some(entry) = self.next_entry()
        {
            bytes += entry.encoded_len();
            entries.push(v1::StartEntry { entry: Some(entry) });
        }

        let has_more = self.has_more();
        if !has_more {
            // Release the memory too, because the stream may now be idle for a long time.
            self.batch = VecDeque::new();
            self.replacements = Vec::new();
        }
        v1::StartTrials { entries, has_more }
    }

    fn next_entry(&mut self) -> Option<Entry> {
        loop {
            match self.queue.pop_front() {
                Some(Pending::Entry(entry)) => return Some(*entry),
                Some(Pending::Text { text, offset }) => return Some(self.take_part(text, offset)),
                Some(Pending::Values { view, owner }) => self.split_values(&view, owner),
                None => {
                    let start = self.batch.pop_front()?;
                    self.queue_trial(&start);
                }
            }
        }
    }

    /// Returns the next part of a text, and puts the rest back at the front of the queue.
    fn take_part(&mut self, text: LongText, offset: usize) -> Entry {
        let length = text.as_bytes().len();
        let end = length.min(offset + PART_BYTES);
        let part = text.as_bytes()[offset..end].to_vec();
        if end < length {
            self.queue.push_front(Pending::Text { text, offset: end });
        }
        Entry::Part(part)
    }

    /// A view is a binary tree. This puts its root and its subtrees at the front of the queue.
    fn split_values(&mut self, view: &ValueView, owner: Owner) {
        let Some((entry, rank, left, right)) = view.parts() else {
            return;
        };
        for view in [right.clone(), left.clone()] {
            self.queue.push_front(Pending::Values { view, owner });
        }

        let ScopeEntry::Value(name, value) = entry else {
            return self.queue.push_front(pending_entry(entry, rank));
        };
        let replacement = self.replacements.iter().find(|replacement| {
            owner == Owner::Run(replacement.run)
                && replacement.name == *name
                && replacement.value.ptr_eq(value)
        });
        let value = replacement.map_or(value, |replacement| &replacement.reference);
        if value.raw_json().len() <= PART_BYTES {
            self.queue.push_front(value_entry(name, rank, value));
        } else {
            // The text is sent first, and then an entry without a text that gives it its name.
            let text = LongText::Value(value.clone());
            self.queue
                .push_front(value_entry(name, rank, &Value::from_raw_json("")));
            self.queue.push_front(Pending::Text { text, offset: 0 });
        }
    }

    fn queue_entry(&mut self, entry: Entry) {
        self.queue.push_back(Pending::Entry(Box::new(entry)));
    }

    fn queue_trial(&mut self, start: &StartTrial) {
        let task_number = self.intern_task(start);
        let base = self.intern_base(&start.scope, start.name.run);
        let scope = self.encode_scope(&start.scope.overlay, base, Owner::Trial);
        self.queue_entry(Entry::Trial(trial_to_wire(start, task_number, scope)));
    }

    /// Returns the number of the trial's task, and queues its definition if it is new. The declared
    /// parameter types of the graph share the number, since a task has only one graph.
    fn intern_task(&mut self, start: &StartTrial) -> u32 {
        if let Some(number) = self.tasks.find(&start.task) {
            return number;
        }
        let number = self.tasks.allocate(&start.task);
        let definition = self.encode_definition(start);
        self.queue_entry(Entry::Task(v1::TaskDefinition {
            number,
            ..definition
        }));
        number
    }

    /// Returns the definition of a task without its number. A long one is queued in parts instead,
    /// and the result is then empty.
    fn encode_definition(&mut self, start: &StartTrial) -> v1::TaskDefinition {
        let bytes = match long_tasks::find(&start.task) {
            Some(bytes) if !self.is_for_file => bytes,
            _ => {
                let definition = v1::TaskDefinition {
                    task: encode_task(&start.task),
                    declared_types: encode_kinds(&start.kinds),
                    ..v1::TaskDefinition::default()
                };
                if self.is_for_file || definition.encoded_len() <= PART_BYTES {
                    return definition;
                }
                long_tasks::share(&start.task, definition.encode_to_vec())
            }
        };
        let text = LongText::Task(bytes);
        self.queue.push_back(Pending::Text { text, offset: 0 });
        v1::TaskDefinition::default()
    }

    /// Returns the number of a scope's base, and queues its definition if it is new. Outer scopes
    /// are defined first, because a definition can refer only to earlier ones.
    fn intern_base(&mut self, scope: &Scope, run: RunNo) -> Option<u32> {
        let base = scope.base.as_ref()?;
        if let Some(number) = self.scopes.find(base) {
            return Some(number);
        }
        let outer = self.intern_base(base, run);
        let number = self.scopes.allocate(base);
        let scope = Some(self.encode_scope(&base.overlay, outer, Owner::Run(run)));
        self.queue_entry(Entry::Scope(v1::ScopeDefinition { number, scope }));
        Some(number)
    }

    /// Encodes a scope. If its values do not fit into one entry, they are queued separately, and
    /// the returned message has none.
    fn encode_scope(&mut self, view: &ValueView, base: Option<u32>, owner: Owner) -> v1::Scope {
        let mut scope = v1::Scope {
            base,
            ..v1::Scope::default()
        };
        if self.is_for_file || room_after(view, PART_BYTES).is_some() {
            view.for_each_entry(&mut |entry, rank| scope.entries.push(entry_to_wire(entry, rank)));
        } else {
            let view = view.clone();
            self.queue.push_back(Pending::Values { view, owner });
        }
        scope
    }
}

/// Subtracts the size of a view's entries from `room`. Returns None if they do not fit.
fn room_after(view: &ValueView, room: usize) -> Option<usize> {
    let Some((entry, _, left, right)) = view.parts() else {
        return Some(room);
    };
    let room = room.checked_sub(entry.bytes())?;
    room_after(right, room_after(left, room)?)
}

fn value_entry(name: &Arc<str>, rank: Rank, value: &Value) -> Pending {
    pending_entry(&ScopeEntry::Value(name.clone(), value.clone()), rank)
}

fn pending_entry(entry: &ScopeEntry, rank: Rank) -> Pending {
    Pending::Entry(Box::new(Entry::ScopeEntry(entry_to_wire(entry, rank))))
}

fn entry_to_wire(entry: &ScopeEntry, rank: Rank) -> v1::ScopeEntry {
    let (content, position) = match entry {
        ScopeEntry::Value(name, value) => (Content::Value(named_value(name, value)), Vec::new()),
        ScopeEntry::File(file) => match &**file {
            FileEntry::Artifact { artifact, position } => {
                (Content::Artifact(artifact.to_wire()), position.clone())
            }
            FileEntry::Changed(files) => (Content::ChangedFiles(files.to_wire()), Vec::new()),
        },
    };
    v1::ScopeEntry {
        content: Some(content),
        rank,
        position,
    }
}

fn trial_to_wire(start: &StartTrial, task_number: u32, scope: v1::Scope) -> v1::StartTrial {
    let name = &start.name;
    v1::StartTrial {
        fence: start.fence.0,
        task: task_number,
        scope: Some(scope),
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
        added_work: added_work_to_wire(start.added_work),
        call_identity: optional_digest_bytes(start.name.call_identity),
        is_in_stream: name.is_in_stream,
        rank: start.rank.to_wire(),
        process: start.process.map(|fence| fence.0),
        start_spacing_micros: start.start_spacing.map(|spacing| spacing.0),
        outdated_checkpoint: optional_digest_bytes(start.outdated_checkpoint),
        build_inputs: optional_digest_bytes(start.build_inputs),
        exact_occurrence: optional_digest_bytes(start.occurrence.map(|call| call.exact)),
        minimal_occurrence: optional_digest_bytes(start.occurrence.map(|call| call.minimal)),
        reuse: i32::from(match start.reuse {
            Reuse::Cache | Reuse::ResultWithTrace(_) => v1::Reuse::Unspecified,
            Reuse::OwnResult => v1::Reuse::OwnResult,
            Reuse::Nothing => v1::Reuse::Nothing,
        }),
        reusable_trace: optional_digest_bytes(match start.reuse {
            Reuse::ResultWithTrace(trace) => Some(trace),
            _ => None,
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

fn optional_digest_bytes(digest: Option<Digest>) -> Vec<u8> {
    digest.map_or_else(Vec::new, |digest| digest.0.to_vec())
}
