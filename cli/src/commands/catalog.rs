//! `dagmar catalog`: listings, downloads and lineage of artifacts, and garbage collection.
//!
//! The catalog is the content-addressed store of the files that steps `put` (artifacts). The
//! lineage of a file is the chain of steps and inputs that produced it, or that used it.

mod results;

use std::ffi::OsStr;
use std::io::{self, Write};
use std::os::unix::ffi::OsStrExt;
use std::path::{Path, PathBuf};

use clap::{Args, Subcommand};
use dagmar_api::artifacts;
use dagmar_catalog::{content, download};
use dagmar_proto::convert::duration;
use dagmar_proto::v1;
use dagmar_storage::BlobStore;
use dagmar_types::data::{DataRef, display_path};
use dagmar_types::error::{Code, Error, shell_quote};
use dagmar_types::formatting::{format_bytes, format_count};
use dagmar_types::ids::Digest;
use dagmar_types::time::Span;
use serde_json::{Value as Json, json};

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::OutputFormat;
use crate::render::{catalog as render, lineage as render_lineage};
use crate::session::{RunTarget, Session, print_json, print_line, print_lines};
use crate::terminal::{self, stdout};

#[derive(Clone, Debug, Args)]
pub struct CatalogArguments {
    #[command(subcommand)]
    action: CatalogAction,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub enum CatalogAction {
    /// List the artifacts of a run or a step
    Ls {
        /// RUN or RUN/STEP
        run: String,
        /// File, directory or glob pattern
        path: Option<PathBuf>,
        /// List all files in directories, with their hashes
        #[arg(short, long)]
        recursive: bool,
    },
    /// Download the artifacts of a run or a step
    Get {
        /// RUN or RUN/STEP
        run: String,
        /// File, directory or glob pattern [default: everything]
        path: Option<PathBuf>,
        /// Directory in which the artifacts get their paths
        #[arg(long, value_name = "DIR", default_value = ".")]
        to: PathBuf,
        /// Overwrite files that differ
        #[arg(long)]
        force: bool,
    },
    /// Print the content of an artifact
    Cat {
        /// RUN or RUN/STEP
        run: String,
        /// Path of the file
        path: PathBuf,
    },
    /// Trace a file back to its raw inputs and code, or forward to the results that used it
    Lineage {
        /// Local file or directory, RUN[/STEP]:PATH, or SHA-256 prefix
        file: PathBuf,
        /// Show every result that used the file, directly or not
        #[arg(long)]
        forward: bool,
    },
    /// Print the paths of files in the local catalog, downloading them if necessary
    Path {
        /// Files, each as RUN[/STEP]:PATH or a full SHA-256
        #[arg(required = true)]
        files: Vec<PathBuf>,
    },
    /// Download a JSON list of file and directory values from stdin, for the Python SDK
    #[command(hide = true)]
    GetValues {
        /// Directory that gets one subdirectory for each value
        to: PathBuf,
    },
    /// Name a result so that other runs can refer to it, or list the aliases
    Alias(results::AliasArguments),
    /// Mark the results of a run as bad, and everything built from them as stale
    Invalidate(results::InvalidateArguments),
    /// Delete files that no run references
    Gc {
        /// Only delete files older than this duration
        #[arg(long, value_name = "TIME", value_parser = parse_grace_period, default_value = "8d")]
        older_than: Span,
        /// Count the files without deleting them
        #[arg(long)]
        dry_run: bool,
    },
}

fn parse_grace_period(text: &str) -> Result<Span, &'static str> {
    Span::parse_with_unit(text).ok_or("expected a duration such as 90s, 10m, 2h or 8d")
}

pub fn execute(session: &Session, arguments: &CatalogArguments) -> CommandResult {
    match &arguments.action {
        CatalogAction::Ls {
            run,
            path,
            recursive,
        } => {
            let selector = Some(select(session, run, path.as_deref())?);
            let request = v1::ListArtifactsRequest {
                selector,
                recursive: *recursive,
            };
            list(session, request, arguments.output)
        }
        CatalogAction::Get {
            run,
            path,
            to,
            force,
        } => {
            let selector = select(session, run, path.as_deref())?;
            let report = download::download(&*session.service, &selector, to, *force)?;
            print_download_report(session, &report, arguments.output)
        }
        CatalogAction::Cat { run, path } => cat(session, select(session, run, Some(path))?),
        CatalogAction::GetValues { to } => get_values(session, to),
        CatalogAction::Lineage { file, forward } => {
            print_lineage(session, file, *forward, arguments.output)
        }
        CatalogAction::Path { files } => print_local_paths(session, files, arguments.output),
        CatalogAction::Alias(alias) => results::alias(session, alias, arguments.output),
        CatalogAction::Invalidate(run) => results::invalidate(session, run, arguments.output),
        CatalogAction::Gc {
            older_than,
            dry_run,
        } => collect_garbage(session, *older_than, *dry_run, arguments.output),
    }?;
    Ok(Exit::Success)
}

fn select(
    session: &Session,
    run: &str,
    path: Option<&Path>,
) -> Result<v1::ArtifactSelector, Error> {
    let RunTarget {
        run,
        path: step,
        attempt,
    } = session.resolve(run)?;
    if attempt.is_some() {
        return Err(
            Error::new(Code::Usage, "only the last attempt of a step has artifacts")
                .with_help("name the step without an attempt: RUN/STEP"),
        );
    }

    Ok(artifacts::selector(
        &run,
        step.as_deref(),
        path.unwrap_or(Path::new("")),
    ))
}

/// Parses an argument of the form `RUN[/STEP]:PATH`; None if it has another form.
fn parse_selector(
    session: &Session,
    argument: &Path,
) -> Result<Option<v1::ArtifactSelector>, Error> {
    // Split the bytes, because a path need not be UTF-8.
    let mut parts = argument
        .as_os_str()
        .as_bytes()
        .splitn(2, |byte| *byte == b':');
    let (Some(run), Some(path)) = (parts.next(), parts.next()) else {
        return Ok(None);
    };
    let run = String::from_utf8_lossy(run);
    let path = Path::new(OsStr::from_bytes(path));
    select(session, &run, Some(path)).map(Some)
}

fn list(
    session: &Session,
    request: v1::ListArtifactsRequest,
    output: OutputFormat,
) -> Result<(), Failure> {
    let with_hashes = request.recursive;
    let mut out = stdout();
    let mut is_empty_so_far = true;
    // A listing can be huge, so print each page as it arrives, and write the JSON array by hand.
    for page in session.service.list_artifacts(request)? {
        for artifact in page?.artifacts {
            match output {
                OutputFormat::Json => {
                    let separator = if is_empty_so_far { "[" } else { "," };
                    write!(out, "{separator}\n  {}", render::artifact_json(&artifact))?;
                }
                OutputFormat::Table => {
                    if is_empty_so_far {
                        writeln!(out, "{}", render::header(with_hashes))?;
                    }
                    writeln!(out, "{}", render::row(&artifact, with_hashes))?;
                }
            }
            is_empty_so_far = false;
        }
    }

    match output {
        OutputFormat::Json => writeln!(out, "{}", if is_empty_so_far { "[]" } else { "\n]" })?,
        OutputFormat::Table if is_empty_so_far => session.hint("no artifacts"),
        OutputFormat::Table => {}
    }
    Ok(out.flush()?)
}

fn print_download_report(
    session: &Session,
    report: &download::DownloadReport,
    output: OutputFormat,
) -> Result<(), Failure> {
    let download::DownloadReport {
        files,
        bytes,
        unchanged,
        skipped,
        skip_reason,
    } = report;
    if let Some(Error {
        message, details, ..
    }) = skip_reason
    {
        let count = format_count(*skipped, "file");
        let details = details.join("; ");
        session.warn(format!("skipped {count}; {message}: {details}"));
    }

    if output == OutputFormat::Json {
        let json =
            json!({ "files": files, "bytes": bytes, "unchanged": unchanged, "skipped": skipped });
        return Ok(print_json(&json)?);
    }

    let rest = if *unchanged > 0 {
        format!(" ({unchanged} up to date)")
    } else {
        String::new()
    };

    let files = format_count(*files, "file");
    let bytes = format_bytes(*bytes);
    Ok(print_line(format!("downloaded {files}, {bytes}{rest}"))?)
}

fn cat(session: &Session, selector: v1::ArtifactSelector) -> Result<(), Failure> {
    let request = v1::ReadArtifactRequest {
        selector: Some(selector),
        offset: 0,
        length: None,
    };
    let mut out = terminal::data_stdout();
    for chunk in session.service.read_artifact(request)? {
        out.write_all(&chunk?.data)?;
    }
    Ok(out.flush()?)
}

fn get_values(session: &Session, to: &Path) -> Result<(), Failure> {
    let invalid = || Error::new(Code::Usage, "expected a list of file and directory values");
    let values: Vec<Json> = serde_json::from_reader(io::stdin().lock()).map_err(|_| invalid())?;
    let references: Vec<DataRef> = values
        .iter()
        .map(DataRef::from_json)
        .collect::<Option<_>>()
        .ok_or_else(invalid)?;
    for (index, data) in references.iter().enumerate() {
        download::download_reference(&*session.service, data, &to.join(index.to_string()))?;
    }
    Ok(())
}

fn print_lineage(
    session: &Session,
    file: &Path,
    forward: bool,
    output: OutputFormat,
) -> Result<(), Failure> {
    let lineage = session
        .service
        .lineage(lineage_request(session, file, forward)?)?;
    if lineage.truncated {
        session.warn("the lineage is incomplete: the search reached its limit".to_owned());
    }

    let name = display_path(file);
    if lineage.steps.is_empty()
        && lineage.other_versions.is_empty()
        && lineage.untraced_runs.is_empty()
    {
        let verb = if forward { "used" } else { "produced" };
        let mut error = Error::new(Code::NotFound, format!("no run {verb} {name}")).with_detail(
            "without `trace: true` or `cache: true`, only artifacts and parameters are recorded",
        );
        if !forward {
            let command = format!("dagmar catalog lineage --forward {}", shell_quote(&name));
            error = error.with_help(format!("{command}    shows the results that used it"));
        }
        return Err(error.into());
    }

    Ok(match output {
        OutputFormat::Json => print_json(&render_lineage::to_json(&lineage)),
        OutputFormat::Table => print_lines(render_lineage::lines(&name, &lineage, forward)),
    }?)
}

/// Resolves a local path, `RUN[/STEP]:PATH` or a hash.
fn lineage_request(
    session: &Session,
    argument: &Path,
    forward: bool,
) -> Result<v1::GetLineageRequest, Error> {
    let mut request = v1::GetLineageRequest {
        forward,
        ..Default::default()
    };

    // Resolve symbolic links as the tracer does, or the path would match no trace.
    let resolve = |path: &Path| path.canonicalize().unwrap_or_else(|_| path.to_owned());
    let root = resolve(session.project.root());
    let path = resolve(&session.project.working_dir().join(argument));
    let text = display_path(argument);
    let traced_path = display_path(path.strip_prefix(&root).unwrap_or(&path));
    let may_be_hash = text.bytes().all(|byte| byte.is_ascii_hexdigit());
    if path.is_file() || path.is_dir() {
        request.sha256_prefix = content::hash_local(&path)?.to_string();
        request.path = traced_path;
    } else if let Some(selector) = parse_selector(session, argument)? {
        request.run_id.clone_from(&selector.run_id);
        let artifact = session.service.artifact(selector)?;
        if artifact.sha256.is_empty() {
            let message = format!("`{}` was not stored as one directory", artifact.path);
            return Err(Error::new(Code::Usage, message)
                .with_help("name a file in it, or the directory that a step has put"));
        }
        request.sha256_prefix = artifact.sha256;
        request.path = artifact.path;
    } else if forward && !may_be_hash {
        // Take the argument as the path of a deleted file. There is no content to hash, but the
        // path still finds the steps that used earlier versions.
        request.path = traced_path;
    } else {
        request.sha256_prefix = text;
    }
    Ok(request)
}

/// Prints the paths of files in the local catalog, after downloading those that it lacks.
fn print_local_paths(
    session: &Session,
    files: &[PathBuf],
    output: OutputFormat,
) -> Result<(), Failure> {
    let service = &*session.service;
    let catalog = session.directory()?.catalog()?;
    let hashes: Vec<Digest> = files.iter().filter_map(|file| parse_digest(file)).collect();

    // Prefetch the files that are given by hash, in one request. A missing file is not an error
    // yet: `store_locally` asks for each file again, and can say which one is missing.
    match service.download_blobs(&hashes, catalog) {
        Err(error) if error.code != Code::NotFound => return Err(error.into()),
        _ => {}
    }
    let mut paths = Vec::new();
    for file in files {
        paths.push(store_locally(session, file, catalog)?.display().to_string());
    }
    match output {
        OutputFormat::Json => print_json(&json!(paths))?,
        OutputFormat::Table => print_lines(paths)?,
    }
    Ok(())
}

fn parse_digest(argument: &Path) -> Option<Digest> {
    Digest::from_hex(argument.to_str()?)
}

/// Returns the path in `catalog` of a file given as `RUN[/STEP]:PATH` or by its hash.
fn store_locally(session: &Session, file: &Path, catalog: &BlobStore) -> Result<PathBuf, Error> {
    let service = &*session.service;
    if let Some(selector) = parse_selector(session, file)? {
        let artifact = service.artifact(selector)?;
        return download::store_file(service, &artifacts::stored_content(&artifact)?, catalog);
    }
    let Some(blob) = parse_digest(file) else {
        let file = display_path(file);
        let message = format!("invalid artifact {file}: expected RUN:PATH or a SHA-256");
        return Err(Error::new(Code::Usage, message).with_help("dagmar catalog path RUN:PATH"));
    };
    download::store_blob(service, blob, catalog)
}

fn collect_garbage(
    session: &Session,
    grace_period: Span,
    dry_run: bool,
    output: OutputFormat,
) -> Result<(), Failure> {
    let request = v1::CollectGarbageRequest {
        grace_period: Some(duration(grace_period)),
        dry_run,
    };
    let v1::CollectGarbageResponse {
        blob_count: files,
        size_bytes: bytes,
        warnings,
        ..
    } = session.service.collect_garbage(request)?;
    session.warn_all(&warnings);

    let verb = if dry_run { "would remove" } else { "removed" };
    match output {
        OutputFormat::Json => print_json(&json!({ "files": files, "bytes": bytes }))?,
        OutputFormat::Table => {
            print_line(format!(
                "{verb} {}, {}",
                format_count(files, "file"),
                format_bytes(bytes)
            ))?;
        }
    }
    Ok(())
}
