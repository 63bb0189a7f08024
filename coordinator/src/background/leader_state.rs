//! Notes that a leader leaves for its successors, so that nothing is decided or reported twice.
//!
//! The replicated state stores notes alongside the schedules. A note is separate from its schedule
//! because the scheduler would otherwise overwrite a user's concurrent change.

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::RunNo;
use dagmar_coordinator_core::State;
use dagmar_coordinator_core::command::Command;
use serde_json::Value as Json;

use crate::grpc::schedules::keep;
use crate::raft::handle::Handle;

/// The prefix of note names. Schedule names cannot contain spaces.
const MARK: &str = "note ";

pub fn is_note(name: &str) -> bool {
    name.starts_with(MARK)
}

/// The subject and the text of each note.
pub fn all(state: &State) -> impl Iterator<Item = (&str, &[u8])> {
    state.recurring().filter_map(|(name, text)| Some((name.strip_prefix(MARK)?, &**text)))
}

/// The note on a subject; null if there is none.
pub fn read(driver: &Handle, subject: String) -> Result<Json, Error> {
    let look = move |state: &State| {
        let found = all(state).find(|(known, _)| *known == subject);
        found.and_then(|(_, text)| serde_json::from_slice(text).ok()).unwrap_or_default()
    };
    driver.read(look).map_err(|stopped| Error::new(Code::Interrupted, stopped.to_string()))
}

/// Returns when the note is durable.
pub fn write(driver: &Handle, subject: &str, note: &Json) -> Result<(), Error> {
    let kept = Some(note.to_string().into_bytes());
    keep(driver, &Command::PutSchedule { name: format!("{MARK}{subject}"), kept })
}

pub fn removal(subject: &str) -> Command {
    Command::PutSchedule { name: format!("{MARK}{subject}"), kept: None }
}

/// The commands that remove notes on runs that have left the state. Their subjects start with
/// `prefix` and the number of the run.
pub fn outdated(state: &State, prefix: &str) -> Vec<Command> {
    let outdated = |(subject, _): (&str, &[u8])| {
        let run = subject.strip_prefix(prefix)?.split(' ').next()?;
        state.run(RunNo(run.parse().ok()?)).is_none().then(|| removal(subject))
    };
    all(state).filter_map(outdated).collect()
}
