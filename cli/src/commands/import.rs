//! `dagmar import`: copies ended runs into this directory from a bundle, a store or a cluster.

use std::path::{Path, PathBuf};

use clap::Args;
use dagmar_standalone::{bundle, download};
use dagmar_submission::source;
use dagmar_types::error::{Code, Error};
use dagmar_types::ids::RunId;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_lines};

#[derive(Clone, Debug, Args)]
pub struct ImportArguments {
    /// File from `dagmar export`, store URL such as s3://BUCKET/PREFIX, or run on the cluster
    /// selected by --on [default: the configured store]
    #[arg(value_name = "FILE|URL|RUN")]
    source: Option<String>,
    /// Configuration file that specifies the store to import from
    #[arg(short, long, value_name = "FILE", conflicts_with = "source")]
    config: Option<PathBuf>,
}

pub fn execute(session: &Session, arguments: &ImportArguments) -> CommandResult {
    let runs = match (arguments.source.as_deref(), &session.on) {
        (None, _) => {
            download::from_store(&configured_store(session, arguments)?, session.directory()?)?
        }
        (Some(url), _) if is_url(url) => download::from_store(url, session.directory()?)?,
        (Some(file), None) => import_file(session, file)?,
        (Some(run), Some(_)) if names_run(arguments) => {
            let run = session.resolve_run("import", run)?;
            download::import_run(&*session.service, session.directory()?, &run)?;
            vec![run]
        }
        (Some(_), Some(address)) => {
            let message =
                format!("cannot import into {address}: runs can only be imported into a directory");
            let help = "dagmar import FILE --local    without --on, imports into this directory";
            return Err(Error::new(Code::Usage, message).with_help(help).into());
        }
    };
    print_lines(runs)?;
    Ok(Exit::Success)
}

/// Whether the source can be a run of a cluster.
pub fn names_run(arguments: &ImportArguments) -> bool {
    let source = arguments.source.as_deref();
    source.is_some_and(|source| !is_url(source) && !bundle::is_bundle(Path::new(source)))
}

fn is_url(source: &str) -> bool {
    source.contains("://")
}

fn import_file(session: &Session, file: &str) -> Result<Vec<RunId>, Error> {
    if !Path::new(file).exists() {
        return Err(with_usage(Error::new(
            Code::NotFound,
            format!("file {file} not found"),
        )));
    }
    bundle::import(session.directory()?, Path::new(file))
}

fn configured_store(session: &Session, arguments: &ImportArguments) -> Result<String, Error> {
    let files = source::configuration(&session.project, arguments.config.as_deref());
    let (configuration, _) = files.read();
    let store = configuration.shared_store().map(str::to_owned);
    store.ok_or_else(|| with_usage(Error::new(Code::Usage, "no source to import from")))
}

fn with_usage(error: Error) -> Error {
    error
        .with_help("dagmar import FILE    from a bundle")
        .with_help("dagmar import RUN --on ADDRESS    from a cluster")
        .with_help("dagmar import s3://BUCKET/PREFIX    from a store")
        .with_help("dagmar import -c FILE    from the store in a configuration file")
}
