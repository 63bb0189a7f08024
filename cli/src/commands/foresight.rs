//! The fates of steps with `cache: true` or a condition, as far as they are known before a run.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use dagmar_api::RunAccess;
use dagmar_api::{Entries, RunService};
use dagmar_common::error::Error;
use dagmar_common::graph::{Condition, EdgeKind, Graph, NodeKind, Task};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, RunNo, SectionNo};
use dagmar_common::large;
use dagmar_common::lease::{Start, TrialName};
use dagmar_common::output::OutputKind;
use dagmar_common::record::again::Earlier;
use dagmar_common::record::compare::general;
use dagmar_common::record::{RunLogEntry, RunSummary, Submission, spread};
use dagmar_common::value::Value;
use dagmar_common::view::{Scope, View};
use dagmar_compiler::{Bindings, Conditions};
use dagmar_worker::stages::{Foreseen, foresee};

use dagmar_client::Client;
use dagmar_standalone::Project;

use super::follow::Verbosity;
use super::{Session, run};

/// The reasons to run, by the path of a task; none if the task takes a result.
pub type Fates = BTreeMap<String, Vec<String>>;

/// The reason of a task whose fate is not known.
pub const UNKNOWN: &str = "unless an earlier run had the same files and values (`cache: true`)";

/// Follows the results of this directory from the first steps on. The search ends at steps that
/// run, have a condition or hold others.
pub fn here(project: &Project, submission: &Submission, graph: &Graph) -> Fates {
    let (root, mut fates) = (graph.root(), Fates::new());
    let base = Some(Arc::new(initial(submission)));
    // For each step: the edges that were taken to the step, and the values that came along.
    let mut arrived = vec![(0, View::default()); root.len() as usize];
    let is_first = |node: &NodeNo| root.is_head(*node) && root.incoming(*node) == 0;
    let mut ready: Vec<NodeNo> = root.nodes().filter(is_first).collect();
    while let Some(node) = ready.pop() {
        let mut view = std::mem::take(&mut arrived[node.0 as usize].1);
        let outputs = match root.kind(node) {
            NodeKind::Stub => Vec::new(),
            NodeKind::Task(task) if graph.task(task).cache => {
                let scope = Scope { overlay: view.clone(), base: base.clone() };
                let start = trial(submission, (root.name(node), node), graph.task(task), scope);
                let (reasons, outputs) = match foresee(&start, project.root(), &project.catalog()) {
                    Ok(Foreseen::Taken(outputs)) => (Vec::new(), Some(outputs)),
                    Ok(Foreseen::Runs(changed)) if !changed.is_empty() => (changed, None),
                    Ok(_) => (vec!["no earlier run has a result of this step".to_owned()], None),
                    Err(_) => continue,
                };
                fates.insert(root.name(node).to_owned(), reasons);
                let Some(outputs) = outputs else { continue };
                outputs
            }
            _ => continue,
        };
        if graph.condition(SectionNo(0), node).is_some() {
            continue;
        }
        for output in
            outputs.into_iter().filter(|output| !OutputKind::of(&output.name).is_log_only())
        {
            view = view.with(&output.name, root.rank(node), output.value);
        }
        for (_, target) in root.edges(node).iter().filter(|edge| edge.0 != EdgeKind::OnFailure) {
            let (edges, seen) = &mut arrived[target.0 as usize];
            (*edges, *seen) = (*edges + 1, seen.join(&view));
            ready.extend((*edges == root.incoming(target)).then_some(target));
        }
    }
    fates
}

fn initial(submission: &Submission) -> Scope {
    let values = submission.parameters.iter();
    let overlay = values.fold(View::default(), |view, (name, it)| view.with(name, 0, it.clone()));
    Scope { overlay, base: None }
}

/// The steps that the pipeline and the parameters switch off, by path, each with the reason.
pub fn skipped(submission: &Submission, graph: &Graph) -> BTreeMap<String, String> {
    let (parameters, mut conditions) = (initial(submission), Conditions::default());
    let mut is_false = |when: &str| {
        // A condition on a large value stays open.
        let whole =
            large::whole_scope(&parameters, |it| when.contains(it), &mut |_| Err(String::new()));
        whole.is_ok_and(|parameters| {
            let bindings = Bindings { parameters: &parameters, states: &[], fails: false };
            conditions.decide(when, &bindings) == Ok(false)
        })
    };
    let decides_alone = |it: &Condition| it.closing.is_some() || !it.states.is_empty();
    let mut open = Vec::new();
    for condition in &graph.conditions {
        let why = match &condition.when {
            None => "`enabled: false`",
            Some(when) if !decides_alone(condition) && is_false(when) => {
                "`when` is false, unless an earlier step writes other values"
            }
            Some(_) => continue,
        };
        open.push((condition.section, condition.node, why.to_owned()));
    }
    let mut found = BTreeMap::new();
    while let Some((number, node, why)) = open.pop() {
        let (section, path) = (graph.section(number), graph.path(number, node, &[]));
        if found.insert(path, why).is_some() {
            continue;
        }
        let name = section.name(node);
        for (kind, next) in section.edges(node).iter() {
            if kind == EdgeKind::Needs && !graph.condition(number, next).is_some_and(decides_alone)
            {
                open.push((number, next, format!("it needs {name}")));
            }
        }
        let NodeKind::Composite(composite) = section.kind(node) else { continue };
        for body in graph.composite(composite).sections() {
            let inner = graph.section(body).nodes();
            open.extend(inner.map(|inner| (body, inner, format!("it is a part of {name}"))));
        }
    }
    found
}

fn trial(
    submission: &Submission,
    (path, node): (&str, NodeNo),
    task: &Task,
    scope: Scope,
) -> Start {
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
    let task = Arc::new(task.clone());
    Start { fence: Fence(0), name, task, scope, kinds: Arc::default(), code: None, before: None }
}

/// Compares with the last run of the pipeline on a cluster. Only workers can look results up there,
/// since their variables, secrets and packages count.
pub fn elsewhere(
    session: &Session,
    cluster: &Client,
    submission: &Submission,
    graph: &Graph,
) -> Result<Fates, Error> {
    let (runs, mut context) = (super::find::known(session)?.runs, submission.context.clone());
    let last = runs.iter().rfind(|run| run.ended.is_some() && run.is_of(context.pipeline()));
    let Some(last) = last.map(|last| &last.run_id) else { return Ok(Fates::new()) };
    let code = run::copy_project(session, &submission.graph, Verbosity::Quiet)?;
    context.code_snapshot = Some(code);
    let submission = Submission { run: last.clone(), context, ..submission.clone() };
    let earlier = Earlier { run: last.clone(), goes_on: false, only_plan: true };
    let steps = cluster
        .submit(dagmar_api::SubmitRequest {
            reuse: Some(dagmar_api::Reuse::Earlier(earlier.clone())),
            ..submission.into()
        })?
        .steps;
    let mut uncached = uncached(cluster.run_log(last)?.entries, &runs)?;
    let mut running = Vec::new();
    for (path, task) in graph.steps() {
        running.extend((uncached.remove(&path) || !task.cache).then_some(path));
    }
    let mut fates = Fates::new();
    for mut step in steps {
        if !running.iter().any(|other| *other == step.path || graph.precedes(other, &step.path)) {
            step.reasons.extend((!step.reasons.is_empty()).then(|| UNKNOWN.to_owned()));
            fates.insert(step.path, step.reasons);
        }
    }
    session.hint(&format!(
        "compared with {last}; a step also runs if its worker has other variables, secrets, \
         packages or files"
    ));
    Ok(fates)
}

/// The steps of a run that have left no result for `cache: true`, or took one of a removed run.
fn uncached(entries: Entries, runs: &[RunSummary]) -> Result<BTreeSet<String>, Error> {
    let is_there = |remark: &Value| {
        let remark = remark.to_json();
        let from = remark["from"].as_str().and_then(|from| from.split('/').next());
        from.is_none_or(|from| runs.iter().rev().any(|run| run.run_id.as_str() == from))
    };
    let mut found = BTreeSet::new();
    for entry in entries {
        spread(entry?, &mut |entry| {
            // A step without attempts has its result from `--use-cached`.
            if let RunLogEntry::Node(node) = entry
                && (node.attempts.is_empty()
                    || !node
                        .outputs
                        .iter()
                        .any(|(name, it)| OutputKind::CacheStatus.matches(name) && is_there(it)))
            {
                found.insert(general(&node.path));
            }
            Ok::<(), Error>(())
        })?;
    }
    Ok(found)
}
