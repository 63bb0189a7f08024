//! `dagmar config`: shows what a configuration selects.

use std::io::Write;

use crate::arguments::ConfigAction;
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::{configuration, pipeline};

use super::{Session, stdout};

pub fn perform(session: &Session, action: &ConfigAction) -> Done {
    let ConfigAction::Check { file } = action;
    let source = configuration::choose(session, file.as_deref());
    let services = pipeline::services(&source, session.err.has_color).map_err(Failure::Rejected)?;
    let files: Vec<String> = source.files.iter().map(|file| file.display().to_string()).collect();
    let files = match files.is_empty() {
        true => "none here: these services are Dagmar's own".to_owned(),
        false => files.join(", then "),
    };
    let mut out = stdout();
    for (name, text) in [("files", files)].into_iter().chain(services) {
        writeln!(out, "{name:<10}{text}")?;
    }
    out.flush()?;
    Ok(Exit::Success)
}
