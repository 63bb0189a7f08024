//! `dagmar cancel`: cancels a run; returns once the cancel is durable.

use std::io::Write;

use dagmar_common::error::{Code, Error};
use dagmar_common::ids::{RequestId, RunId};

use crate::arguments::CancelArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::Reference;
use dagmar_standalone::live::Live;

use super::find::{find, taken_over};
use super::follow::{Verbosity, View};
use super::own::{self, First};
use super::{Session, stdout};

pub fn perform(session: &Session, arguments: &CancelArguments) -> Done {
    Reference::parse_run("cancel", &arguments.run)?;
    let found = find(session, &arguments.run)?;
    let reason = arguments.reason.clone().unwrap_or_else(by_whom);
    if found.is_interrupted {
        return cancel_interrupted(session, &found.run, reason);
    }
    found.runs.cancel(&found.run, request()?, &reason)?;
    let mut out = stdout();
    writeln!(out, "{} is being cancelled", found.run)?;
    out.flush()?;
    Ok(Exit::Success)
}

/// Takes over an interrupted run, to record its end. No step starts.
fn cancel_interrupted(session: &Session, run: &RunId, reason: String) -> Done {
    let live = Live::adopt(&session.project, run)?.ok_or_else(|| taken_over(run))?;
    let view = View::of(Verbosity::Normal);
    match own::run_to_end(session, live, First::Cancel { reason }, view)? {
        Exit::Cancelled => Ok(Exit::Success),
        exit => Ok(exit),
    }
}

/// Default reason: `cancelled by anna`, if the user is known.
pub fn by_whom() -> String {
    match std::env::var("USER") {
        Ok(user) if !user.is_empty() => format!("cancelled by {user}"),
        _ => "cancelled".to_owned(),
    }
}

/// Generates a random id for one changing request.
pub fn request() -> Result<RequestId, Error> {
    let mut bytes = [0; 16];
    match getrandom::fill(&mut bytes) {
        Ok(()) => Ok(RequestId(u128::from_be_bytes(bytes))),
        Err(error) => {
            Err(Error::new(Code::Internal, format!("the system gives no random bytes: {error}")))
        }
    }
}
