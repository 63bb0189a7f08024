//! `dagmar reproduce`: runs an old run again with its recorded code, and compares all results.

use std::io::Write;
use std::sync::Arc;

use clap::Args;
use dagmar_api::{ReproduceRequest, new_request_id};
use dagmar_common::ids::check_run_id;
use dagmar_common::record::compare::{self, ComparedRun, OutputComparison, Outputs};
use dagmar_common::record::display;
use dagmar_common::step_path::format_step_path;
use dagmar_runs::diff;
use dagmar_submission::run_names;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::follow::{self, FollowOptions, Verbosity};
use crate::render::diff::values;
use crate::render::text::escaped;
use crate::session::{Session, stdout};

#[derive(Clone, Debug, Args)]
pub struct ReproduceArguments {
    /// Finished run to reproduce: an ID, a unique prefix, @latest or @failed
    #[arg(add = crate::completion::runs())]
    pub run: String,
    /// ID of the new run [default: generated]
    #[arg(long, value_name = "ID")]
    pub run_id: Option<String>,
    /// Print every output, not only those that differ
    #[arg(short, long)]
    pub verbose: bool,
}

/// Exits with 0 if all results are the same, and with 1 otherwise.
pub fn execute(session: &Session, arguments: &ReproduceArguments) -> CommandResult {
    let original = session.resolve_run("reproduce", &arguments.run)?;
    let request = ReproduceRequest {
        request: new_request_id()?,
        original: original.clone(),
        run: arguments.run_id.as_deref().map_or_else(|| Ok(run_names::generate()), check_run_id)?,
        is_id_generated: arguments.run_id.is_none(),
        submitter: None,
    };
    let follow_options = FollowOptions::new(Verbosity::Normal);
    let started = session.service.reproduce(request, follow_options.start_mode())?;
    let run = started.run.clone();
    session.hint(&format!("{run}  reproducing {original}"));
    follow::report_start(session, &started);
    follow::to_end(session, started, follow_options)?;

    let side = |run| diff::load_side(session.service.run_log(run)?);
    let sides = [side(&original)?, side(&run)?];
    let steps = diff::outputs(&*session.service, &sides)?;
    if steps.iter().all(|(_, with_state)| with_state.len() == 1) {
        session.hint("only step states are compared because no step has outputs or artifacts");
    }
    let pairs = compare::pair_steps(&sides[0], &sides[1]).into_iter();
    let mut images = pairs.map(|(path, pair)| (path, pair.map(|it| compare::image_of(it?))));
    if let Some((path, images)) = images.find(|(_, [left, right])| left != right) {
        let (step, images) = (format_step_path(path), values(images.each_ref()));
        session.hint(&format!("environment changed:  image of {step}  {images}"));
    }
    print_comparison(&sides, steps, arguments.verbose)
}

fn print_comparison(
    [original, other]: &[ComparedRun; 2],
    steps: Vec<(Arc<str>, Outputs)>,
    is_verbose: bool,
) -> CommandResult {
    let (mut first, mut same, mut varying): (Option<Arc<str>>, u64, u64) = (None, 0, 0);
    let mut out = stdout();
    for (path, outputs) in steps {
        for (name, output) in outputs {
            let verdict = match output {
                OutputComparison::Same => {
                    same += 1;
                    is_verbose.then(|| "identical".to_owned())
                }
                OutputComparison::Varies => {
                    varying += 1;
                    is_verbose.then(|| "not compared: expected to vary".to_owned())
                }
                OutputComparison::Different(texts) => {
                    first.get_or_insert_with(|| path.clone());
                    Some(format!("different: {}", values(texts.each_ref())))
                }
            };
            if let Some(verdict) = verdict {
                writeln!(out, "{}  {}  {verdict}", format_step_path(&path), escaped(&name))?;
            }
        }
    }
    let names = format!("{} and {}", original.record.run_id, other.record.run_id);
    let varying = match varying {
        0 => String::new(),
        count => format!("; {} not compared", display::format_count(count, "output")),
    };
    match &first {
        None => writeln!(out, "{names} have the same results{varying}")?,
        Some(path) => {
            let same = display::format_count(same, "output");
            writeln!(
                out,
                "{names} first differ in {}; {same} identical{varying}",
                format_step_path(path)
            )?;
        }
    }
    out.flush()?;
    Ok(if first.is_none() { Exit::Success } else { Exit::Failed })
}
