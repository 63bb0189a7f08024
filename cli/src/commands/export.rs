//! `dagmar export`: writes an ended run to a bundle.

use std::path::PathBuf;

use clap::Args;
use dagmar_standalone::bundle;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
pub struct ExportArguments {
    /// Finished run to export: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// Output file [default: RUN.tar]
    #[arg(short, long, value_name = "FILE")]
    pub output: Option<PathBuf>,
    /// Exclude artifacts and project files
    #[arg(long)]
    pub no_files: bool,
}

pub fn execute(session: &Session, arguments: &ExportArguments) -> CommandResult {
    let run = session.resolve_run("export", &arguments.run)?;
    let target = arguments.output.clone().unwrap_or_else(|| PathBuf::from(format!("{run}.tar")));
    bundle::export(&*session.service, &session.directory, &run, &target, !arguments.no_files)?;
    print_line(target.display())?;
    Ok(Exit::Success)
}
