//! `dagmar export`: writes an ended run to a bundle.

use std::path::PathBuf;

use dagmar_standalone::bundle;

use crate::exit::Exit;
use crate::failure::Done;
use crate::session::{Session, print_line};
use clap::Args;

#[derive(Clone, Debug, Args)]
pub struct ExportArguments {
    /// The ended run: an id, a unique prefix, or @latest
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// The file to write; RUN.tar if not given
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Leave out the artifacts and the files of the project
    #[arg(long)]
    pub no_files: bool,
}

pub fn perform(session: &Session, arguments: &ExportArguments) -> Done {
    let run = session.resolve_run("export", &arguments.run)?;
    let target = arguments.output.clone().unwrap_or_else(|| PathBuf::from(format!("{run}.tar")));
    bundle::export(&*session.service, &session.directory, &run, &target, !arguments.no_files)?;
    print_line(target.display())?;
    Ok(Exit::Success)
}
