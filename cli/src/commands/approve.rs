//! `dagmar approve`: answers a step that waits for an approval.

use std::io::Write;

use dagmar_api::Approval;

use crate::arguments::ApproveArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::reference::bracketed;

use super::find::{find, interrupted};
use super::{Session, stdout};

pub fn perform(session: &Session, arguments: &ApproveArguments) -> Done {
    let ApproveArguments { step, refuse, message } = arguments;
    let found = find(session, step)?;
    if found.is_interrupted {
        return Err(interrupted(&found.run).into());
    }
    let (path, comment) = (found.path.clone(), message.clone());
    let answer = Approval { path, is_approved: !refuse, by: String::new(), comment };
    let path = found.runs.approve(&found.run, &answer)?;
    let mut out = stdout();
    let word = if *refuse { "refused" } else { "approved" };
    writeln!(out, "{}/{} is {word}", found.run, bracketed(&path))?;
    out.flush()?;
    Ok(Exit::Success)
}
