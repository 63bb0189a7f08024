//! `dagmar catalog`: lineage and paths of artifacts, and garbage collection.

use std::collections::BTreeSet;
use std::fs::File;
use std::io::Write;

use clap::{Args, Subcommand};
use dagmar_common::error::{Code, Error};
use dagmar_common::ids::Digest;
use dagmar_common::record::display::{format_bytes, format_count};
use dagmar_common::time::Span;
use dagmar_proto::convert::{duration, span};
use dagmar_proto::v1;
use dagmar_storage::hash;
use serde_json::{Value as Json, json};

use crate::exit::Exit;
use crate::failure::{CommandResult, Failure};
use crate::options::OutputFormat;
use crate::render::text::escaped;
use crate::session::{Session, print_json, print_line, print_lines, stdout};

const DAY: Span = Span(24 * 3_600 * 1_000_000);

#[derive(Clone, Debug, Args)]
pub struct CatalogArguments {
    #[command(subcommand)]
    pub action: CatalogAction,
    /// Output format
    #[arg(short, long, global = true, value_enum, default_value_t = OutputFormat::Table)]
    pub output: OutputFormat,
}

#[derive(Clone, Debug, Subcommand)]
pub enum CatalogAction {
    /// Show the steps that produced and consumed an artifact, and its inputs
    Lineage {
        /// Local file, RUN:FILE, or SHA-256 prefix
        file: String,
    },
    /// Print the local paths of artifacts, downloading them if necessary
    Path {
        /// Artifacts, each as RUN:FILE or a full SHA-256
        #[arg(required = true)]
        files: Vec<String>,
    },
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
        CatalogAction::Lineage { file } => lineage(session, file, arguments.output),
        CatalogAction::Path { files } => paths(session, files, arguments.output),
        CatalogAction::Gc { older_than, dry_run } => {
            collect_garbage(session, *older_than, *dry_run, arguments.output)
        }
    }?;
    Ok(Exit::Success)
}

fn lineage(session: &Session, file: &str, output: OutputFormat) -> Result<(), Failure> {
    let sha256_prefix = sha256_of(session, file)?;
    let mut request = v1::GetLineageRequest { sha256_prefix, page_token: String::new() };
    let (mut runs, mut omitted) = (Vec::<v1::RunLineage>::new(), 0);
    loop {
        let page = session.service.lineage(request.clone())?;
        runs.extend(page.runs);
        omitted += page.omitted_step_count;
        request.page_token = page.next_page_token;
        if request.page_token.is_empty() {
            break;
        }
    }
    runs.reverse();
    let first = runs.iter().find_map(|run| run.producers.first()?.artifact.as_ref());
    let artifact = first.ok_or_else(|| {
        Error::new(Code::NotFound, format!("no run produced {file}"))
            .with_detail("lineage is only recorded for artifacts stored with `catalog: {put: …}`")
    })?;
    if omitted > 0 {
        session.notices().warn(format!("{} not shown", format_count(omitted, "more step")));
    }
    if output == OutputFormat::Json {
        let runs: Vec<Json> = runs.iter().map(lineage_json).collect();
        return Ok(print_json(&json!({ "artifact": artifact_json(artifact), "runs": runs }))?);
    }
    let mut out = stdout();
    writeln!(out, "{}  {}", escaped(&artifact.path), escaped(&artifact.sha256))?;
    for run in &runs {
        for producer in &run.producers {
            let inputs = producer.inputs.iter().map(|it| format!("{} {:.8}", it.path, it.sha256));
            let inputs = Vec::from_iter(BTreeSet::from_iter(inputs)).join(", ");
            let from = if inputs.is_empty() { "" } else { "  from " };
            let step = escaped(&producer.step);
            writeln!(out, "  produced by {}/{step}{from}{}", run.run_id, escaped(&inputs))?;
        }
    }
    for run in &runs {
        for step in &run.consumers {
            writeln!(out, "  used by {}/{}", run.run_id, escaped(step))?;
        }
    }
    Ok(out.flush()?)
}

fn lineage_json(run: &v1::RunLineage) -> Json {
    let producers = run.producers.iter().map(|producer| {
        let inputs: Vec<Json> = producer.inputs.iter().map(artifact_json).collect();
        json!({ "step": producer.step, "inputs": inputs })
    });
    let producers: Vec<Json> = producers.collect();
    json!({ "run_id": run.run_id, "producers": producers, "consumers": run.consumers })
}

fn artifact_json(artifact: &v1::Artifact) -> Json {
    json!({ "path": artifact.path, "sha256": artifact.sha256, "size": artifact.size })
}

/// Resolves `RUN:FILE` or a file in the working directory. Anything else is taken as a hash.
fn sha256_of(session: &Session, argument: &str) -> Result<String, Error> {
    if let Some((run, path)) = argument.split_once(':') {
        return Ok(session.service.artifact(&session.service.resolve(run)?, path)?.sha256);
    }
    let path = session.project.root().join(argument);
    if !path.is_file() {
        return Ok(argument.to_owned());
    }
    let digest = File::open(&path).and_then(hash);
    digest.map(|it| it.to_string()).map_err(|error| Error::storage("read", &path, &error))
}

/// Prints the paths of artifacts in the local catalog, after downloading those that it lacks.
fn paths(session: &Session, files: &[String], output: OutputFormat) -> Result<(), Failure> {
    let digest = |file: &String| {
        Digest::from_hex(&sha256_of(session, file)?).ok_or_else(|| {
            Error::new(
                Code::Usage,
                format!("invalid artifact {file}: expected RUN:FILE or a SHA-256"),
            )
            .with_help("dagmar catalog path RUN:FILE")
        })
    };
    let blobs = files.iter().map(digest).collect::<Result<Vec<Digest>, Error>>()?;
    let catalog = session.directory.catalog()?;
    session.service.download_blobs(&blobs, catalog)?;
    // Opening a blob verifies it.
    let path = |blob| catalog.read(blob).map(|_| catalog.path(blob).display().to_string());
    let paths = blobs.into_iter().map(path).collect::<Result<Vec<String>, Error>>()?;
    match output {
        OutputFormat::Json => print_json(&json!(paths))?,
        OutputFormat::Table => print_lines(paths)?,
    }
    Ok(())
}

fn collect_garbage(
    session: &Session,
    grace_period: Span,
    dry_run: bool,
    output: OutputFormat,
) -> Result<(), Failure> {
    let request = v1::CollectGarbageRequest { grace_period: Some(duration(grace_period)), dry_run };
    let v1::CollectGarbageResponse { blob_count: files, size_bytes: bytes, added_grace_period } =
        session.service.collect_garbage(request)?;
    if let added @ 1.. = span(&added_grace_period.unwrap_or_default()).0 {
        let days = format_count(added / DAY.0, "day");
        session.hint(&format!(
            "files are kept {days} longer because a shared store does not record every use"
        ));
    }
    let verb = if dry_run { "would remove" } else { "removed" };
    match output {
        OutputFormat::Json => print_json(&json!({ "files": files, "bytes": bytes }))?,
        OutputFormat::Table => {
            print_line(format!("{verb} {}, {}", format_count(files, "file"), format_bytes(bytes)))?;
        }
    }
    Ok(())
}
