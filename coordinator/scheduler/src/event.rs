//! What the scheduler tells the other parts of the state machine in the middle of an entry. Unlike
//! an effect, an event has to be handled before the entry goes on, and on every replica.

use dagmar_types::ids::{RunId, RunNo};
use dagmar_types::time::WallTime;

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum SchedulerEvent {
    /// The quota has room for the run. Answer with `RunCommand::Start` or `RunCommand::Hold`.
    Admitted(RunNo),
    /// A step of `run` has taken a stored result of the run `source`, instead of executing.
    ReusedResult {
        run: RunNo,
        source: RunId,
        started_at: WallTime,
    },
}
