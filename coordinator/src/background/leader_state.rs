//! Notes that a leader leaves for its successors, so that nothing is decided or reported twice.
//!
//! The replicated state stores notes alongside the schedules. A note is separate from its schedule
//! because the scheduler would otherwise overwrite a user's concurrent change.

use dagmar_common::error::Error;
use dagmar_common::ids::RunNo;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use serde_json::Value as Json;

use crate::live_runs::propose_durably;
use crate::raft::handle::DriverHandle;

/// The prefix of note names. Schedule names cannot contain spaces.
const NOTE_PREFIX: &str = "note ";

pub fn is_note(name: &str) -> bool {
    name.starts_with(NOTE_PREFIX)
}

/// The key and the text of each note.
pub fn notes(state: &State) -> impl Iterator<Item = (&str, &[u8])> {
    state.schedules().filter_map(|(name, text)| Some((name.strip_prefix(NOTE_PREFIX)?, &**text)))
}

/// The note with this key; null if there is none.
pub fn read(driver: &DriverHandle, key: String) -> Result<Json, Error> {
    let lookup = move |state: &State| {
        let note = notes(state).find(|(existing, _)| *existing == key);
        note.and_then(|(_, text)| serde_json::from_slice(text).ok()).unwrap_or_default()
    };
    Ok(driver.read(lookup)?)
}

/// Returns when the note is durable.
pub fn write(driver: &DriverHandle, key: &str, note: &Json) -> Result<(), Error> {
    let (name, definition) = (format!("{NOTE_PREFIX}{key}"), Some(note.to_string().into_bytes()));
    propose_durably(driver, &Command::PutSchedule { name, definition })
}

pub fn delete_command(key: &str) -> Command {
    Command::PutSchedule { name: format!("{NOTE_PREFIX}{key}"), definition: None }
}

/// The commands that remove notes on runs that have left the state. Their keys start with `prefix`
/// and the number of the run.
pub fn cleanup_commands(state: &State, prefix: &str) -> Vec<Command> {
    let delete_if_stale = |(key, _): (&str, &[u8])| {
        let run = key.strip_prefix(prefix)?.split(' ').next()?;
        state.run(RunNo(run.parse().ok()?)).is_none().then(|| delete_command(key))
    };
    notes(state).filter_map(delete_if_stale).collect()
}
