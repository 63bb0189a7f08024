//! Compiling the definition of a call: the section that it runs, without its arguments.
//!
//! A function sends each definition as a document. The leader compiles it as it does a generated
//! section, under the same checks and limits, and its answer adds the section to the run's graph.
//! A node can await only one such answer, so the definitions of a function take turns.
//!
//! `group` identifies the calls of one dynamic function, `frame` is the number of one call, and
//! `source` is the digest of a definition's document.

use dagmar_types::graph::NodeKind;
use dagmar_types::ids::{Digest, SectionNo};
use dagmar_types::value::Value;

use super::CallError;
use crate::rules::RunTurn;
use crate::rules::decisions::NodeDecision;
use crate::state::calls::UncompiledDefinition;
use crate::state::footprint;
use crate::state::run::RunRow;

impl RunRow {
    /// The section that a call runs, once its definition has been compiled.
    pub(super) fn call_body(&self, group: u32, frame: u32) -> Option<SectionNo> {
        self.compiled_definition(group, self.calls(group).row(frame).inputs.definition)
    }

    pub fn compiled_definition(&self, group: u32, source: Digest) -> Option<SectionNo> {
        self.composite(self.groups.get(group)).definition(source)
    }
}

impl RunTurn<'_> {
    /// Lets later calls of the function at `owner` refer to `document` by `name`.
    pub fn on_define(
        &mut self,
        owner: u32,
        name: Digest,
        document: Value,
    ) -> Result<(), CallError> {
        let group = self.ensure_calls_group(owner)?;
        let source = Digest::of(document.raw_json().as_bytes());
        let definitions = &mut self.run.calls_mut(group).definitions;
        if definitions.insert(name, source).is_none() {
            self.charge(footprint::ENTRY);
        }

        let is_known = self.run.compiled_definition(group, source).is_some()
            || self.run.calls(group).uncompiled.contains_key(&source);
        if !is_known {
            self.charge(footprint::of_value("", &document));
            let definition = UncompiledDefinition {
                document,
                calls: Vec::new(),
            };
            self.run
                .calls_mut(group)
                .uncompiled
                .insert(source, definition);
            self.compile_next_definition(group);
        }
        Ok(())
    }

    fn compile_next_definition(&mut self, group: u32) {
        let calls = self.run.calls_mut(group);
        if calls.compiling.is_some() {
            return;
        }
        calls.compiling = calls.uncompiled.keys().next().copied();
        if calls.compiling.is_some() {
            self.request_content(self.run.groups.get(group).node);
        }
    }

    /// Handles the leader's answer. If it was a section, that is in the graph already.
    pub fn on_definition_decided(&mut self, group: u32, decision: NodeDecision) {
        let Some(source) = self.run.calls_mut(group).compiling.take() else {
            return;
        };
        let started = match decision {
            NodeDecision::Error(error) => Err(CallError::InvalidDefinition(error)),
            _ => self.start_calls_of(group, source),
        };
        match started {
            Ok(()) => self.compile_next_definition(group),
            Err(error) => self.fail_owner(self.run.calls(group).owner, error.to_string()),
        }
    }

    /// Starts the calls that have waited for a definition.
    fn start_calls_of(&mut self, group: u32, source: Digest) -> Result<(), CallError> {
        // Another run can take a staged section first. The definition is then requested again.
        if self.run.compiled_definition(group, source).is_none() {
            return Ok(());
        }
        let Some(definition) = self.run.calls_mut(group).uncompiled.remove(&source) else {
            return Ok(());
        };
        for frame in definition.calls {
            let row = self.run.calls(group).row(frame);
            // If another function has had the same definition compiled first, the call may have
            // started and even ended.
            if row.is_wanted && row.end.is_none() {
                self.start_call(group, frame)?;
            }
        }
        Ok(())
    }

    /// Fails if a step in the section must not run twice. Equal arguments can be encoded
    /// differently by another process, so only a key that the user chose protects such a step.
    pub(super) fn require_idempotent(&mut self, body: SectionNo) -> Result<(), CallError> {
        let graph = &self.run.graph.graph;
        let mut sections = vec![body];
        while let Some(number) = sections.pop() {
            let section = graph.section(number);
            self.units += section.len() / self.ruleset.edges_per_unit;
            for node in section.nodes() {
                let kind = section.kind(node);
                if graph.runs_once(kind) {
                    let step = section.name(node).to_owned();
                    return Err(CallError::KeyRequired { step });
                }
                // What nested functions have generated so far is no part of the definition.
                if let NodeKind::Composite(composite) = kind
                    && !graph.composite(composite).is_dynamic()
                {
                    sections.extend(graph.composite(composite).sections());
                }
            }
        }
        Ok(())
    }
}
