//! `dagmar plan`: which steps of a pipeline would run, and why.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;

use dagmar_api::RunService;
use dagmar_common::error::{Code, Error};
use dagmar_common::graph::{self, Graph, Task};
use dagmar_common::record::Submission;
use dagmar_common::record::again::{Earlier, StepPlan};
use dagmar_proto::v1::{self, WorkerStatus};
use serde_json::json;

use crate::arguments::{OutputFormat, PlanArguments, RunArguments};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::text::escaped;

use super::follow::Verbosity;
use super::foresight::{self, Fates, UNKNOWN};
use super::reuse::SKIPPED;
use super::{Session, reuse, run, source, stdout};

pub fn perform(session: &Session, arguments: &PlanArguments) -> Done {
    let source = source::of(session, "plan", arguments.file.as_deref(), &arguments.parameters)?;
    let compiled = crate::pipeline::compile(&source).map_err(Failure::Rejected)?;
    let code = session.cluster.is_some() && arguments.use_cached.is_some();
    let code =
        code.then(|| run::copy_project(session, &compiled.graph, Verbosity::Quiet)).transpose()?;
    let like = RunArguments::default();
    let submission = run::submission(session, (&source, compiled), &None, &like, code)?;
    let places = match &session.cluster {
        Some(cluster) => places(&submission.graph, &cluster.workers()?)?,
        None => BTreeMap::new(),
    };
    let mut skipped = foresight::skipped(&submission, &decoded(&submission.graph)?);
    let (mut steps, earlier) = match (&arguments.use_cached, &session.cluster) {
        (None, _) => (all(session, &submission)?, None),
        (Some(earlier), Some(cluster)) => {
            let earlier = reuse::earlier(session, "plan", earlier)?;
            let earlier = Earlier { only_plan: true, ..earlier };
            let submission = Submission { run: earlier.run.clone(), ..submission };
            (
                cluster
                    .submit(dagmar_api::SubmitRequest {
                        reuse: Some(dagmar_api::Reuse::Earlier(earlier.clone())),
                        ..submission.into()
                    })?
                    .steps,
                Some(earlier.run),
            )
        }
        (Some(earlier), None) => {
            let archive = reuse::ended(session, "plan", earlier)?;
            let plan = reuse::plan(session, &archive, &submission, true)?;
            (plan.told(), Some(archive.manifest.record.run_id.clone()))
        }
    };
    for step in &mut steps {
        if let Some(why) = skipped.remove(&step.path).filter(|_| step.kept == 0) {
            (step.again, step.reasons) = (0, vec![format!("{SKIPPED}{why}")]);
        }
    }
    let mut out = stdout();
    if arguments.output == OutputFormat::Json {
        let step = |step: &StepPlan| {
            let mut json = json!({
                "step": step.path, "keeps": step.kept, "runs": step.again,
                "reasons": step.reasons,
            });
            if let Some(places) = places.get(&step.path) {
                json["workers"] = places.fitting.clone().into();
            }
            json
        };
        let steps: Vec<_> = steps.iter().map(step).collect();
        let earlier = earlier.map(|run| run.as_str().to_owned());
        writeln!(out, "{:#}", json!({ "use_cached": earlier, "steps": steps }))?;
    } else {
        for (line, step) in reuse::lines(&steps).iter().zip(&steps) {
            let runs = step.reasons.first().is_some_and(|why| !why.starts_with(SKIPPED));
            let places = places.get(&step.path).filter(|_| runs);
            let places = places.map(|places| format!("  {places}")).unwrap_or_default();
            writeln!(out, "{}", escaped(&format!("{line}{places}")))?;
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

/// The workers of a cluster that have what a step asks for.
struct Places {
    fitting: Vec<String>,
    of: usize,
}

/// The name of a worker, its milli-cpus, its other resources and its labels.
type Offer = (String, u32, Vec<(String, u64)>, Vec<(String, String)>);

/// Workers that are named; more are counted.
const NAMED_MAX: usize = 3;

impl fmt::Display for Places {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.fitting.len() {
            0 => f.write_str("(no worker has what the step needs)"),
            all if all == self.of && all > 1 => write!(f, "(on any of {all} workers)"),
            few if few <= NAMED_MAX => write!(f, "(on {})", self.fitting.join(" or ")),
            some => write!(f, "(on {some} of {} workers)", self.of),
        }
    }
}

fn places(graph: &[u8], workers: &[v1::WorkerSummary]) -> Result<BTreeMap<String, Places>, Error> {
    let gets_steps =
        |worker: &&v1::WorkerSummary| !worker.drains && worker.status() != WorkerStatus::Lost;
    let offer = |worker: &v1::WorkerSummary| {
        let labels = worker.labels.iter().map(|it| (it.key.clone(), it.value.clone()));
        let amounts = worker.resources.iter().map(|it| (it.name.clone(), it.amount));
        (worker.name.clone(), worker.cpu_millis, amounts.collect(), labels.collect())
    };
    let offers: Vec<Offer> = workers.iter().filter(gets_steps).map(offer).collect();
    let mut all = BTreeMap::new();
    for (path, task) in decoded(graph)?.steps() {
        let needs = task.needs();
        let fits = |(_, cpu_millis, amounts, labels): &&Offer| {
            task.resources.cpu_millis <= *cpu_millis && needs.fits(amounts, labels)
        };
        let fitting = offers.iter().filter(fits).map(|(name, ..)| name.clone()).collect();
        all.insert(path, Places { fitting, of: offers.len() });
    }
    Ok(all)
}

fn decoded(graph: &[u8]) -> Result<Graph, Error> {
    graph::decode(graph).map_err(|error| Error::new(Code::Internal, error.to_string()))
}

/// All tasks of a pipeline that names no earlier run.
fn all(session: &Session, submission: &Submission) -> Result<Vec<StepPlan>, Error> {
    let graph = decoded(&submission.graph)?;
    let mut known = match &session.cluster {
        _ if !graph.tasks.iter().any(|task| task.cache) => Fates::new(),
        None => foresight::here(&session.project, submission, &graph),
        // A viewer may not send files, and gets the rest of the plan.
        Some(cluster) => foresight::elsewhere(session, cluster, submission, &graph)
            .inspect_err(|error| session.hint(&format!("no results are compared: {error}")))
            .unwrap_or_default(),
    };
    let step = |(path, task): (String, &Task)| {
        // Other steps run without a reason.
        let reason = if task.cache { UNKNOWN } else { "" };
        let reasons = known.remove(&path).unwrap_or_else(|| vec![reason.to_owned()]);
        StepPlan { path, kept: reasons.is_empty().into(), again: 0, reasons }
    };
    Ok(graph.steps().map(step).collect())
}
