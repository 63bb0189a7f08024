//! `dagmar export`: writes an ended run to a bundle.
//!
//! A bundle is a tar file with the record, logs and files of a run. `dagmar import` loads it, and
//! commands such as `show` read it directly. For exports of pipelines, see `export_pipeline`.

use std::path::PathBuf;

use clap::Args;
use dagmar_daemon::config::parse_size;
use dagmar_standalone::bundle::{BundledFiles, Export};

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Args)]
pub struct ExportArguments {
    /// Finished run to export: an ID, a unique prefix or @latest
    #[arg(add = crate::completion::runs())]
    run: String,
    /// Output file [default: RUN.tar]
    #[arg(short, long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Exclude artifacts, project files and inputs
    #[arg(long)]
    no_files: bool,
    /// Total size of the large files and traced inputs to include
    #[arg(long, value_name = "SIZE", default_value = "1GB", value_parser = parse_size)]
    #[arg(conflicts_with = "no_files")]
    max_input_size: u64,
    /// Also include the traced inputs at or below this path outside the project (repeatable)
    #[arg(long, value_name = "PATH", conflicts_with = "no_files")]
    external: Vec<PathBuf>,
}

pub fn execute(session: &Session, arguments: &ExportArguments) -> CommandResult {
    let run = session.resolve_run("export", &arguments.run)?;
    let target = arguments
        .output
        .clone()
        .unwrap_or_else(|| PathBuf::from(format!("{run}.tar")));
    let files = (!arguments.no_files).then(|| BundledFiles {
        input_bytes_max: arguments.max_input_size,
        external: arguments.external.clone(),
    });
    let export = Export {
        run: &run,
        target: &target,
        files: files.as_ref(),
        project: &session.project,
    };
    if session.service.shares_working_tree() {
        export.write_local(session.directory()?)?;
    } else {
        export.write_remote(&*session.service, session.notices())?;
    }
    if let Some(problem) = session.service.result_status(&run)?.problem {
        let state = crate::render::results::problem_text(&problem);
        session.warn(format!("tell the recipient that {run} is {state}"));
    }
    print_line(target.display())?;
    Ok(Exit::Success)
}
