//! Snapshots: freezing the state, writing it on another thread, and restoring it.
//!
//! `freeze` takes a copy that shares its memory with the original, so that `apply` can continue
//! while the copy is written. A snapshot is the parts of the state, one after the other.

use std::borrow::Cow;
use std::io;
use std::sync::Arc;

use dagmar_automation::deployment::Templates;
use dagmar_state_types::encoded;
use dagmar_state_types::stored::{Pack, Reader, RestoreError, Writer};
use dagmar_types::ids::{Digest, LogIndex, RunId};
use dagmar_types::namespace::Namespace;

use crate::audit::AuditBacklog;
use crate::members::MemberTable;
use crate::state::State;

/// A frozen copy of the state. Pages that were not written since are shared with the live state.
pub struct FrozenState(Box<State>);

impl State {
    /// Freezes the state at the cost of one pointer per page, without blocking the live state.
    pub fn freeze(&mut self) -> FrozenState {
        FrozenState(Box::new(State {
            scheduler: self.scheduler.freeze(),
            automation: self.automation.freeze(),
            members: self.members.clone(),
            audit: self.audit.clone(),
            requests: self.requests.freeze(),
        }))
    }

    /// Copies some live runs, to be read on another thread. The copy has nothing else, so it must
    /// never apply an entry.
    pub fn clone_runs(&mut self, namespace: &Namespace, runs: &[RunId]) -> State {
        State {
            scheduler: self.scheduler.clone_runs(namespace, runs),
            ..State::default()
        }
    }

    /// Restores a state from its chunks. It then behaves exactly like the original.
    pub fn restore<'a, C: Into<Cow<'a, [u8]>>>(
        chunks: impl IntoIterator<Item = C>,
    ) -> Result<State, RestoreError> {
        let mut chunks = chunks.into_iter();
        let mut next = || chunks.next().map(|chunk| chunk.into().into_owned());
        let mut reader = Reader::new(&mut next);
        let state = State::unpack(&mut reader)?;
        reader.finish()?;
        Ok(state)
    }
}

impl FrozenState {
    /// Writes the state in chunks of at most 1 MiB, each in its envelope, and returns the hash of
    /// them all. Replicas that know the rules of this state can read it.
    pub fn write(&self, sink: &mut dyn FnMut(&[u8]) -> io::Result<()>) -> io::Result<Digest> {
        let mut writer = Writer::new(self.0.level() as u16, sink);
        self.0.pack(&mut writer);
        writer.finish()
    }

    pub fn templates(&self) -> Templates {
        self.0.automation.templates()
    }

    /// Index of the last entry that is applied in this copy.
    pub fn last_applied(&self) -> LogIndex {
        self.0.last_applied()
    }
}

impl Pack for State {
    fn pack(&self, writer: &mut Writer<'_>) {
        self.scheduler.pack(writer);
        self.automation.pack(writer);
        self.members.pack(writer);
        self.audit.pack(writer);
        self.requests.pack(writer);
    }

    fn unpack(reader: &mut Reader<'_>) -> Result<Self, RestoreError> {
        let mut state = State {
            scheduler: Pack::unpack(reader)?,
            automation: Pack::unpack(reader)?,
            members: Arc::new(Pack::unpack(reader)?),
            audit: Pack::unpack(reader)?,
            requests: Pack::unpack(reader)?,
        };
        state.automation_turn().report_footprints();
        Ok(state)
    }
}

encoded!(AuditBacklog, MemberTable);
