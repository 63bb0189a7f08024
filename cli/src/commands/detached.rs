//! The hidden command of the background process that executes a detached run.

use dagmar_standalone::detached;

use crate::failure::Done;
use crate::follow::{self, Verbosity, View};
use crate::session::Session;

pub fn perform(session: &Session) -> Done {
    follow::to_end(session, detached::accept(&session.directory)?, View::of(Verbosity::Quiet))
}
