//! `dagmar export`: writes an ended run to a bundle.

use std::path::PathBuf;

use dagmar_standalone::bundle;

use crate::arguments::ExportArguments;
use crate::exit::Exit;
use crate::failure::Done;
use crate::session::{Session, print_line};

pub fn perform(session: &Session, arguments: &ExportArguments) -> Done {
    let run = session.resolve_run("export", &arguments.run)?;
    let target = arguments.output.clone().unwrap_or_else(|| PathBuf::from(format!("{run}.tar")));
    bundle::export(&*session.service, &session.directory, &run, &target, !arguments.no_files)?;
    print_line(target.display())?;
    Ok(Exit::Success)
}
