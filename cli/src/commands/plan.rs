//! `dagmar plan`: which steps of a pipeline would run, and why.

use std::collections::BTreeMap;
use std::fmt;
use std::io::Write;
use std::sync::Arc;

use dagmar_common::graph::{self, Graph, Task};
use dagmar_common::ids::{Fence, LogIndex, RunNo};
use dagmar_common::lease::{Start, TrialName};
use dagmar_common::problem::{Code, Problem};
use dagmar_common::record::Submission;
use dagmar_common::record::again::{Earlier, StepPlan};
use dagmar_common::view::{Scope, View};
use dagmar_coordinator::services::Runs;
use dagmar_proto::v1::{self, WorkerStatus};
use dagmar_worker::stages::{Foreseen, foresee};
use serde_json::json;

use crate::arguments::{OutputFormat, PlanArguments, RunArguments};
use crate::exit::Exit;
use crate::failure::{Done, Failure};
use crate::render::text::escaped;

use super::follow::Verbosity;
use super::{Session, reuse, run, source, stdout};

pub fn perform(session: &Session, arguments: &PlanArguments) -> Done {
    let source = source::of(session, "plan", arguments.file.as_deref(), &arguments.parameters)?;
    let compiled = session.wires.compile(&source).map_err(Failure::Rejected)?;
    let code = session.cluster.is_some() && arguments.use_cached.is_some();
    let code =
        code.then(|| run::copy_project(session, &compiled.graph, Verbosity::Quiet)).transpose()?;
    let like = RunArguments::default();
    let submission = run::submission(session, (&source, compiled), &None, &like, code)?;
    let places = match &session.cluster {
        Some(cluster) => places(&submission.graph, &cluster.workers()?)?,
        None => BTreeMap::new(),
    };
    let (steps, earlier) = match (&arguments.use_cached, &session.cluster) {
        (None, _) => (all(session, &submission)?, None),
        (Some(earlier), Some(cluster)) => {
            let earlier = reuse::earlier(session, "plan", earlier)?;
            let earlier = Earlier { only_plan: true, ..earlier };
            let submission = Submission { run: earlier.run.clone(), ..submission };
            (cluster.submit_after(submission, &earlier)?.steps, Some(earlier.run))
        }
        (Some(earlier), None) => {
            let archive = reuse::ended(session, "plan", earlier)?;
            let plan = reuse::plan(session, &archive, &submission, true)?;
            (plan.told(), Some(archive.manifest.record.run_id.clone()))
        }
    };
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
            let places = places.get(&step.path).filter(|_| !step.reasons.is_empty());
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

fn places(
    graph: &[u8],
    workers: &[v1::WorkerSummary],
) -> Result<BTreeMap<String, Places>, Problem> {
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

fn decoded(graph: &[u8]) -> Result<Graph, Problem> {
    graph::decode(graph).map_err(|error| Problem::new(Code::Internal, error.to_string()))
}

/// All tasks of a pipeline that names no earlier run.
fn all(session: &Session, submission: &Submission) -> Result<Vec<StepPlan>, Problem> {
    let (graph, project) = (decoded(&submission.graph)?, &session.project);
    let foreseen = |path: &str, task: &Task| {
        // On a cluster the variables and the packages of a worker count.
        let start =
            first_trial(submission, &graph, path, task).filter(|_| session.cluster.is_none());
        foresee(&start?, project.root(), &project.catalog()).ok()
    };
    let step = |(path, task): (String, &Task)| {
        let one = |reason: &str| vec![reason.to_owned()];
        let reasons = match task.cache.then(|| foreseen(&path, task)) {
            // All steps run without a reason.
            None => one(""),
            Some(None) => {
                one("unless an earlier run had the same files and values (`cache: true`)")
            }
            Some(Some(Foreseen::Taken)) => Vec::new(),
            Some(Some(Foreseen::Runs(changed))) if !changed.is_empty() => changed,
            Some(Some(Foreseen::Runs(_))) => one("no earlier run has a result of this step"),
        };
        StepPlan { path, kept: reasons.is_empty().into(), again: 0, reasons }
    };
    Ok(graph.steps().map(step).collect())
}

/// The trial of a step with which a run begins. The values of other steps are not known yet.
fn first_trial(submission: &Submission, graph: &Graph, path: &str, task: &Task) -> Option<Start> {
    let root = graph.root();
    let node = root.find(path).filter(|node| root.is_head(*node) && root.incoming(*node) == 0)?;
    let name = TrialName {
        run: RunNo::default(),
        run_id: submission.run.clone(),
        origin: Default::default(),
        tag: submission.tag.as_str().into(),
        path: path.into(),
        node,
        attempt: 1,
        indices: Arc::default(),
        maps: Arc::default(),
        granted: LogIndex(0),
    };
    let values = submission.parameters.iter();
    let overlay = values.fold(View::default(), |view, (name, value)| {
        view.with(name, root.rank(node), value.clone())
    });
    let (task, scope) = (Arc::new(task.clone()), Scope { overlay, base: None });
    Some(Start {
        fence: Fence(0),
        name,
        task,
        scope,
        kinds: Arc::default(),
        code: None,
        before: None,
    })
}
