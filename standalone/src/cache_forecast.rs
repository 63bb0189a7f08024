//! Predicts the cache hits of a run in this directory before it starts.

use std::sync::Arc;

use dagmar_common::graph::{EdgeKind, Graph, NodeKind, Task};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, RunNo, SectionNo};
use dagmar_common::lease::{StartTrial, TrialName};
use dagmar_common::output::OutputKind;
use dagmar_common::record::Submission;
use dagmar_common::scope::{Scope, ValueView};
use dagmar_runs::dry_run::{CacheForecast, initial_scope};
use dagmar_worker::stages::{CachePrediction, predict_cache};

use crate::Project;

/// Follows cache hits from the first steps, and stops at steps that must run, have a condition or
/// are composites.
pub(crate) fn cache_hits(
    project: &Project,
    submission: &Submission,
    graph: &Graph,
) -> CacheForecast {
    let (root, mut forecast) = (graph.root(), CacheForecast::new());
    let base = Some(Arc::new(initial_scope(submission)));
    // For each step: the number of incoming edges taken, and the values that they carried.
    let mut incoming = vec![(0, ValueView::default()); root.len() as usize];
    let is_first = |node: &NodeNo| root.is_head(*node) && root.incoming(*node) == 0;
    let mut ready: Vec<NodeNo> = root.nodes().filter(is_first).collect();
    while let Some(node) = ready.pop() {
        let mut view = std::mem::take(&mut incoming[node.0 as usize].1);
        let outputs = match root.kind(node) {
            NodeKind::Stub => Vec::new(),
            NodeKind::Task(task) if graph.task(task).cache.is_some() => {
                let scope = Scope { overlay: view.clone(), base: base.clone() };
                let task = Arc::new(graph.task(task).clone());
                let Ok(bound) = task.bind(&|name| scope.get(name).cloned()) else { continue };
                let scope = match bound.arguments {
                    Some(overlay) => Scope { overlay, base: scope.only_artifacts() },
                    None => scope,
                };
                let start = trial(submission, (root.name(node), node), bound.task, scope);
                let (reasons, outputs) =
                    match predict_cache(&start, project.root(), &project.catalog()) {
                        Ok(CachePrediction::Hit(outputs)) => (Vec::new(), Some(outputs)),
                        Ok(CachePrediction::Miss(changed)) if !changed.is_empty() => {
                            (changed.iter().map(|input| format!("{input} changed")).collect(), None)
                        }
                        Ok(_) => {
                            (vec!["no earlier run has a result for this step".to_owned()], None)
                        }
                        Err(_) => continue,
                    };
                forecast.insert(root.name(node).to_owned(), reasons);
                let Some(outputs) = outputs else { continue };
                outputs
            }
            _ => continue,
        };
        if graph.condition(SectionNo(0), node).is_some() {
            continue;
        }
        for output in
            outputs.into_iter().filter(|output| !OutputKind::of(&output.key).is_log_only())
        {
            view = view.with(&output.key, root.rank(node), output.value);
        }
        for (_, target) in root.edges(node).iter().filter(|edge| edge.0 != EdgeKind::OnFailure) {
            let (edges, joined) = &mut incoming[target.0 as usize];
            (*edges, *joined) = (*edges + 1, joined.join(&view));
            ready.extend((*edges == root.incoming(target)).then_some(target));
        }
    }
    forecast
}

fn trial(
    submission: &Submission,
    (path, node): (&str, NodeNo),
    task: Arc<Task>,
    scope: Scope,
) -> StartTrial {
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
    StartTrial {
        fence: Fence(0),
        name,
        task,
        scope,
        kinds: Arc::default(),
        code_snapshot: None,
        preceding_steps: None,
    }
}
