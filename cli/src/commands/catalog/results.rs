//! `dagmar catalog alias` and `dagmar catalog invalidate`: name a result of a run, so that other runs
//! can refer to it, or mark its results as bad.

use clap::Args;
use dagmar_daemon::user;
use dagmar_proto::v1;
use dagmar_run_log::RunRecord;
use dagmar_types::ids::{RunId, check_run_id};
use serde_json::Value as Json;

use crate::failure::Failure;
use crate::options::OutputFormat;
use crate::render::results as render;
use crate::session::{Session, print_json, print_line, print_lines};

#[derive(Clone, Debug, Args)]
pub struct AliasArguments {
    /// Alias such as churn@prod. Alone, it shows its history [default: list all aliases]
    name: Option<String>,
    /// Result to point it at: RUN or RUN/STEP, optionally followed by :OUTPUT
    #[arg(group = "change")]
    target: Option<String>,
    /// Delete the alias, but keep its history
    #[arg(long, requires = "name", group = "change")]
    delete: bool,
    /// Note for the history of the alias
    #[arg(short, long, value_name = "TEXT", requires = "change")]
    message: Option<String>,
}

#[derive(Clone, Debug, Args)]
pub struct InvalidateArguments {
    /// Full ID of the run whose results are bad
    run: String,
    /// What is wrong with them
    #[arg(
        short,
        long,
        value_name = "REASON",
        required_unless_present = "dry_run"
    )]
    message: Option<String>,
    /// List what was built from the run, without changing anything
    #[arg(long)]
    dry_run: bool,
}

pub fn alias(
    session: &Session,
    arguments: &AliasArguments,
    format: OutputFormat,
) -> Result<(), Failure> {
    let name = arguments.name.clone().unwrap_or_default();
    if arguments.target.is_none() && !arguments.delete {
        return list_aliases(session, name, format);
    }

    let mut request = v1::SetAliasRequest {
        name,
        comment: arguments.message.clone().unwrap_or_default(),
        delete: arguments.delete,
        ..Default::default()
    };
    if let Some(target) = &arguments.target {
        let (step, output) = target.split_once(':').unwrap_or((target, ""));
        let selected = super::select(session, step, None)?;
        request.run_id = selected.run_id;
        request.step = selected.step;
        output.clone_into(&mut request.output);
    }

    let response = session
        .service
        .set_alias(request, &user::submitter().name)?;
    let alias = response.alias.unwrap_or_default();
    if let Some(problem) = &alias.problem {
        session.warn(format!(
            "{} is {}",
            alias.run_id,
            render::problem_text(problem)
        ));
    }
    match format {
        OutputFormat::Json => print_json(&render::alias_json(&alias))?,
        OutputFormat::Table => {
            print_line(render::alias_change(&alias, response.previous.as_ref()))?
        }
    }
    Ok(())
}

fn list_aliases(session: &Session, name: String, format: OutputFormat) -> Result<(), Failure> {
    let aliases = session.service.aliases(v1::ListAliasesRequest { name })?;
    match format {
        OutputFormat::Json => print_json(&Json::from_iter(aliases.iter().map(render::alias_json)))?,
        OutputFormat::Table if aliases.is_empty() => {
            session.hint("no aliases; set one with `dagmar catalog alias NAME@TAG RUN/STEP`");
        }
        OutputFormat::Table => print_lines(render::alias_table(&aliases, &session.out))?,
    }
    Ok(())
}

pub fn invalidate(
    session: &Session,
    arguments: &InvalidateArguments,
    format: OutputFormat,
) -> Result<(), Failure> {
    let run = resolve_exactly(session, &arguments.run)?;
    let request = v1::InvalidateRunRequest {
        run_id: run.to_string(),
        reason: arguments.message.clone().unwrap_or_default(),
        dry_run: arguments.dry_run,
    };
    let response = session
        .service
        .invalidate(request, &user::submitter().name)?;
    session.warn_all(&response.warnings);

    if format == OutputFormat::Json {
        return Ok(print_json(&render::invalidation_json(&run, &response))?);
    }
    let mut lines = render::invalidation_lines(&run, &response, arguments.dry_run, &session.out);
    // A removed run can be invalidated, but not retried.
    if !arguments.dry_run
        && let Ok(run_log) = session.service.run_log(&run)
    {
        lines.push(String::new());
        for command in repair_commands(session, &run_log.record, &response) {
            lines.push(session.suggesting(&format!("  next   {command}")));
        }
    }
    Ok(print_lines(lines)?)
}

fn repair_commands(
    session: &Session,
    record: &RunRecord,
    response: &v1::InvalidateRunResponse,
) -> Vec<String> {
    let retry = format!("dagmar retry {}", record.run_id);
    let Ok(service) = session.pipelines("dagmar backfill") else {
        return vec![retry];
    };
    let is_deployed = record
        .context
        .deployment
        .as_ref()
        .is_some_and(|deployment| {
            let request = v1::GetPipelineRequest {
                name: deployment.pipeline.clone(),
                ..Default::default()
            };
            service.call_idempotent(request).is_ok()
        });
    // The recorded version may be the cause, and be fixed or rolled back before the retry.
    let retry = if is_deployed {
        format!("{retry} --latest")
    } else {
        retry
    };

    let mut stale = response.stale_runs.iter();
    if stale.all(|run| run.partition.is_empty()) {
        vec![retry]
    } else if is_deployed && record.context.partition.is_some() {
        vec![format!("{retry} --downstream")]
    } else {
        vec![retry, "dagmar backfill --stale".to_owned()]
    }
}

/// Unlike other commands, this takes no prefix. The id of a removed run is a valid argument, and may
/// be the prefix of another run, whose invalidation could not be undone.
fn resolve_exactly(session: &Session, argument: &str) -> Result<RunId, Failure> {
    match check_run_id(argument) {
        Ok(run) => Ok(run),
        // This understands `@latest`, and explains why a step cannot be named.
        Err(_) => Ok(session.resolve_run("catalog invalidate", argument)?),
    }
}
