//! The hidden command of the background process that executes a detached run.
//!
//! A local run has no daemon, so `dagmar run --detach` starts a second `dagmar` process with this
//! command and hands the run over to it.

use dagmar_standalone::detached;

use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions, Verbosity};
use crate::session::Session;

pub fn execute(session: &Session) -> CommandResult {
    follow::to_end(
        session,
        detached::accept(session.directory()?)?,
        FollowOptions::new(Verbosity::Quiet),
    )
}
