//! Creating runs, and staging their large payloads.
//!
//! A submission is decoded, checked, and then becomes a run that is held (see `admission`). These
//! are separate methods, so that the caller can add checks of its own in between.
//!
//! A submission can import the results of earlier steps, as a retry does. A payload too large for
//! one log entry is sent ahead in chunks, and then named by its digest.

use std::sync::Arc;

use dagmar_interpreter::state::budget::Threshold;
use dagmar_interpreter::state::graph::{DecodedGraph, SharedGraph};
use dagmar_interpreter::state::imported::{ImportedSteps, decode_steps};
use dagmar_interpreter::state::run::{RunRow, StoredContext};
use dagmar_interpreter::state::staging::{ChunkError, GraphError};
use dagmar_state_types::effect::{ApplyOutput, Effect, EntryContext, RunEvent};
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart, decode_parameters};
use dagmar_state_types::reply::{Refusal, Reply};
use dagmar_types::context::RunContext;
use dagmar_types::ids::{Digest, RunId, RunNo};
use dagmar_types::namespace::Namespace;
use dagmar_types::value::Value;

use super::children::ParentStep;
use crate::command::{ImportRun, SubmitRun};
use crate::run_table::RunLocation;
use crate::state::SchedulerState;

/// A submission or an import whose context has been decoded.
pub struct Submission {
    pub namespace: Namespace,
    pub submit: SubmitRun,
    /// 0 unless the archived run of the same id is continued.
    pub generation: u32,
    context: StoredContext,
    imported_steps: Option<Payload>,
}

/// The result of the checks that a submission has passed.
pub struct AcceptedRun {
    id: RunId,
    /// The step that waits for the run, if it is a child run.
    parent: Option<ParentStep>,
}

impl Submission {
    pub fn context(&self) -> &RunContext {
        &self.context.fields
    }

    /// The payloads that were sent ahead.
    pub fn staged_payloads(&self) -> Vec<Digest> {
        let payloads = [&self.submit.graph, &self.submit.parameters];
        let payloads = payloads.into_iter().chain(&self.imported_steps);
        payloads.filter_map(Payload::staged).collect()
    }

    /// Tells a repeated request from another one that reuses its id.
    pub fn content_digest(&self) -> Digest {
        let mut bytes = b"submit\0".to_vec();
        bytes.extend_from_slice(&self.submit.graph.digest().0);
        bytes.extend_from_slice(&self.submit.parameters.digest().0);
        bytes.extend_from_slice(self.submit.run.as_str().as_bytes());
        let submitted = Digest::of(&bytes);
        let Some(steps) = &self.imported_steps else {
            return submitted;
        };

        let mut bytes = b"import\0".to_vec();
        bytes.extend_from_slice(&submitted.0);
        bytes.extend_from_slice(&steps.digest().0);
        bytes.extend_from_slice(&self.generation.to_le_bytes());
        Digest::of(&bytes)
    }
}

impl AcceptedRun {
    pub fn is_child(&self) -> bool {
        self.parent.is_some()
    }
}

impl SchedulerState {
    pub fn decode_submission(&self, submit: SubmitRun) -> Result<Submission, Refusal> {
        let invalid = |error| Refusal::InvalidParameters {
            reason: format!("invalid run context: {error}"),
        };
        let context = StoredContext::decode(&submit.context).map_err(invalid)?;
        let namespace = context.fields.namespace().map_err(invalid)?;
        self.require_namespace(&namespace)?;
        Ok(Submission {
            namespace,
            submit,
            generation: 0,
            context,
            imported_steps: None,
        })
    }

    pub fn decode_import(&self, import: ImportRun) -> Result<Submission, Refusal> {
        Ok(Submission {
            generation: import.generation,
            imported_steps: Some(import.steps),
            ..self.decode_submission(import.submit)?
        })
    }

    /// Whether the staged graph of a submission is still being validated.
    pub fn is_validating(&self, submission: &Submission) -> bool {
        self.staging[&submission.namespace].is_validating(&submission.submit.graph)
    }

    /// Runs the checks that need none of the payloads, and chooses the id of the run.
    pub fn check_submission(&self, submission: &Submission) -> Result<AcceptedRun, Refusal> {
        let Submission {
            namespace,
            submit,
            generation,
            ..
        } = submission;
        // The id must be unique among all archived runs. The proposer has searched the history up
        // to `position`, and the state remembers the runs archived after `forgotten`. If there is a
        // gap between the two, a run in that gap could have the id.
        if submit.history.position < self.runs.archived[namespace].forgotten {
            return Err(Refusal::StaleHistory);
        }

        let parent = self.find_parent(namespace, submission.context(), *generation)?;
        // Maintenance waits for the live runs to end, which a parent cannot do without its child.
        if self.is_in_maintenance && parent.is_none() {
            return Err(Refusal::Maintenance);
        }
        let id = self.free_run_id(namespace, submit, *generation)?;
        Ok(AcceptedRun { id, parent })
    }

    /// Takes the payloads of a submission, and adds its run to the state. The run is held.
    pub fn create_run(
        &mut self,
        entry: EntryContext,
        submission: Submission,
        AcceptedRun { id, parent }: AcceptedRun,
        out: &mut ApplyOutput,
    ) -> Result<(RunId, RunNo), Refusal> {
        let Submission {
            ref namespace,
            submit,
            generation,
            context,
            imported_steps,
        } = submission;

        self.require_staged(namespace, &submit.graph, StagedPart::Graph)?;
        self.require_staged(namespace, &submit.parameters, StagedPart::Parameters)?;
        if let Some(steps) = &imported_steps {
            self.require_staged(namespace, steps, StagedPart::Steps)?;
        }

        // A parent needs its child in order to end and free its memory, so a child may fill the
        // namespace further than other runs may.
        let threshold = if parent.is_some() {
            Threshold::RefuseAll
        } else {
            Threshold::RefuseRuns
        };

        let parameters = self.take_parameters(namespace, submit.parameters)?;
        let steps = match imported_steps {
            Some(steps) => Some(self.take_steps(namespace, steps)?),
            None => None,
        };
        let graph = self.shared_graph(namespace, submit.graph, threshold)?;

        let number = RunNo(self.last_run.0 + 1);
        let tag = submit.tag.into();
        let mut run = RunRow::new(
            number,
            namespace.clone(),
            id.clone(),
            tag,
            graph,
            context,
            entry,
        )
        .with_inputs(&parameters, generation, steps);
        // Frames are charged as they open and end. A run without room for them would only fail later.
        let bytes = run.footprint + run.graph.footprint_of_frames();
        self.check_room(namespace, bytes, threshold)?;
        let classes = self.intern_classes(namespace, &run.graph.graph, 0, entry.now)?;

        // Nothing can refuse the run from here on.
        self.last_run = number;
        run.add_queues(&classes);
        self.add_run(entry, run, out);
        if let Some(parent) = parent {
            self.turn(parent.run_index, entry, out)
                .on_child_started(parent.row, (number, id.clone()));
        }
        Ok((id, number))
    }

    /// Drops the payloads of a refused submission, which would count towards the state limit until
    /// they expire.
    pub fn drop_staged(&mut self, namespace: &Namespace, payloads: &[Digest]) {
        for digest in payloads {
            self.staging[namespace].discard(*digest);
        }
    }

    /// While on, only the children of live runs are accepted as new runs.
    pub fn on_maintenance(&mut self, enabled: bool) -> Reply {
        self.is_in_maintenance = enabled;
        Reply::Done
    }

    /// Adds a new run to the state, opens its root frame, and holds it.
    fn add_run(&mut self, entry: EntryContext, run: RunRow, out: &mut ApplyOutput) {
        // The attempts of a retry must get higher fences than those of earlier generations.
        self.leases.raise_epoch_to(run.generation);
        let started = RunEvent::RunStarted {
            run: run.number,
            index: entry.index,
        };
        let run_index = self.runs.add(run);
        self.add_to_classes(run_index);
        out.effects.push(Effect::Event(started));

        self.turn(run_index, entry, out).open_root_frame();
        self.runs.get_mut(run_index).await_admission();
    }

    fn take_parameters(
        &mut self,
        namespace: &Namespace,
        payload: Payload,
    ) -> Result<Vec<(Arc<str>, Value)>, Refusal> {
        let bytes = self.take_payload(namespace, payload)?;
        decode_parameters(&bytes).map_err(|error| Refusal::InvalidParameters {
            reason: error.to_string(),
        })
    }

    fn take_steps(
        &mut self,
        namespace: &Namespace,
        payload: Payload,
    ) -> Result<ImportedSteps, Refusal> {
        let bytes = self.take_payload(namespace, payload)?;
        decode_steps(&bytes).map_err(|error| Refusal::InvalidSteps {
            reason: error.to_string(),
        })
    }

    /// Returns the requested run id, or for a generated one that is taken, the id with a suffix.
    fn free_run_id(
        &self,
        namespace: &Namespace,
        submit: &SubmitRun,
        generation: u32,
    ) -> Result<RunId, Refusal> {
        let requested = &submit.run;
        let bytes_max = self.ruleset.run_id_bytes;
        if requested.as_str().len() > bytes_max as usize {
            let reason = format!("a run id must be at most {bytes_max} bytes");
            return Err(Refusal::InvalidParameters { reason });
        }

        // Only a retry may take over the id of an archived run.
        let is_free = match self.runs.by_id[namespace].get(requested) {
            None => generation > 0 || submit.history.run.is_none(),
            Some(RunLocation::Archived(_)) => generation > 0,
            Some(RunLocation::Live(_)) => false,
        };

        if is_free {
            return Ok(requested.clone());
        }
        if !submit.is_generated_id {
            return Err(Refusal::RunIdTaken {
                run: requested.clone(),
            });
        }

        // Suffixes start at `-2`, or after the highest one in the history.
        let first = submit.history.last_suffix.max(1).saturating_add(1);
        let end = first.saturating_add(self.ruleset.run_id_suffixes.into());
        // The last candidate is derived from the run counter, so it is free unless a user has
        // chosen that id.
        let suffixes = (first..end).chain([first.saturating_add(self.last_run.0)]);
        let suffixed = suffixes.map(|number| RunId::new(&format!("{requested}-{number}")));
        let mut free = suffixed.filter(|name| {
            name.as_str().len() <= bytes_max as usize
                && !self.runs.by_id[namespace].contains_key(name)
        });
        free.next().ok_or_else(|| Refusal::RunIdTaken {
            run: requested.clone(),
        })
    }

    /// Returns the graph, shared with live runs that use the same one. A staged payload is always
    /// validated and consumed before the lookup, because whether a shared graph is still in memory
    /// is not replicated state: a snapshot being written may hold it on one replica only.
    fn shared_graph(
        &mut self,
        namespace: &Namespace,
        payload: Payload,
        threshold: Threshold,
    ) -> Result<Arc<SharedGraph>, Refusal> {
        let decoded = match payload {
            // Bytes identical to those of a graph in memory need no second validation.
            Payload::Inline(bytes) => {
                if let Some(shared) = self.graph_in_memory(Digest::of(&bytes)) {
                    self.check_room(namespace, shared.footprint, threshold)?;
                    return Ok(shared);
                }
                DecodedGraph::decode(&bytes, self.ruleset.level).map_err(GraphError::Decode)
            }
            Payload::Staged(digest) => self.staging[namespace]
                .take_graph(digest)
                .ok_or(Refusal::NotStaged)?,
        };

        let decoded = decoded.map_err(|error| Refusal::InvalidGraph {
            reason: error.to_string(),
        })?;
        self.check_room(namespace, decoded.footprint, threshold)?;
        Ok(self
            .graph_in_memory(decoded.digest)
            .unwrap_or_else(|| Arc::new(SharedGraph::new(decoded))))
    }

    /// The submitted graph with this digest, if this replica still has it.
    fn graph_in_memory(&self, digest: Digest) -> Option<Arc<SharedGraph>> {
        let graph = self.runs.graphs.get(&digest)?.upgrade();
        graph.filter(|graph| !graph.is_extended())
    }

    /// Checked for all payloads up front, so that none is consumed unless all are available.
    fn require_staged(
        &self,
        namespace: &Namespace,
        payload: &Payload,
        part: StagedPart,
    ) -> Result<(), Refusal> {
        match payload {
            Payload::Staged(digest) if !self.staging[namespace].is_ready(*digest, part) => {
                Err(Refusal::NotStaged)
            }
            Payload::Staged(_) | Payload::Inline(_) => Ok(()),
        }
    }

    pub(super) fn take_payload(
        &mut self,
        namespace: &Namespace,
        payload: Payload,
    ) -> Result<Vec<u8>, Refusal> {
        match payload {
            Payload::Inline(bytes) => Ok(bytes),
            Payload::Staged(digest) => self.staging[namespace]
                .take(digest)
                .ok_or(Refusal::NotStaged),
        }
    }

    pub fn on_stage(&mut self, namespace: &Namespace, chunk: StagedChunk) -> Reply {
        let room = self.room(namespace, Threshold::RefuseAll);
        match self.staging[namespace].add(self.time, chunk, self.ruleset.level, room) {
            Ok(()) => {
                self.validating.insert(namespace.clone());
                Reply::Done
            }
            Err(ChunkError::Full { needed }) => Reply::Refused(
                self.lack_of_room(namespace, needed, Threshold::RefuseAll)
                    .into(),
            ),
            Err(ChunkError::Gap) => Reply::Refused(Refusal::NotStaged),
        }
    }

    /// Checks staged graphs for at most `units`, which namespaces share; returns the units left.
    pub(super) fn validate_staged(&mut self, units: u32) -> u32 {
        let edges_per_unit = u64::from(self.ruleset.edges_per_unit);
        let mut edges_left = u64::from(units) * edges_per_unit;
        // The commands of this entry may have staged other things than graphs, or dropped a graph.
        let mut pending = std::mem::take(&mut self.validating);
        pending.retain(|namespace| self.staging[namespace].has_pending_validation());
        while let Some(namespace) = pending.pop_last() {
            let staging = &mut self.staging[&namespace];
            // What one namespace leaves unused goes to the following ones.
            let share = edges_left / (pending.len() as u64 + 1);
            let unused = staging.validate(share);
            edges_left -= share - unused;
            if staging.has_pending_validation() {
                self.validating.insert(namespace);
            }
        }
        (edges_left / edges_per_unit) as u32
    }
}
