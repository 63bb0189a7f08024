//! Finds the task that a step path such as `each[3].ask` names, for `dagmar run --step`.
//!
//! Here `each` is a composite, and `each[3]` is its frame for item 3.

use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::graph::{Composite, Graph, NodeKind, Task};
use dagmar_types::ids::{NodeNo, SectionNo};
use dagmar_types::step_path::{format_step_path, parse_step_path};

/// How many steps an error lists.
const LISTED_STEPS_MAX: usize = 20;

pub(super) struct TaskLocation<'g> {
    pub(crate) node: (SectionNo, NodeNo),
    pub(crate) task: &'g Task,
    /// The composites around the task, outermost first, each with the number of the frame that
    /// contains the task: `each` and 3 for `each[3].ask`.
    pub(crate) frames: Vec<(&'g Composite, u32)>,
}

/// The steps of the frame at `path`, such as an item of a map.
fn frame_body(graph: &Graph, path: &str) -> Option<SectionNo> {
    let (owner, key) = path.rsplit_once('.')?;
    let owner = graph.resolve_path(owner)?.pop()?;
    let composite = graph.composite_of(owner.section, owner.node)?;
    composite
        .frames_with_key(key)
        .first()
        .map(|(_, body)| *body)
}

/// The path of the task that is the only step of the frame at `path`.
pub(super) fn only_task_of_frame(graph: &Graph, path: &str) -> Option<String> {
    let body = graph.section(frame_body(graph, path)?);
    let mut nodes = body.nodes();
    let (node, None) = (nodes.next()?, nodes.next()) else {
        return None;
    };
    matches!(body.kind(node), NodeKind::Task(_)).then(|| format!("{path}.{}", body.name(node)))
}

/// The error for a `step` such as `each` or `each[3]`, which contains tasks but is not a task. It
/// suggests the first step in the frame at `frame_path`, whose section is `body`.
fn not_a_task(graph: &Graph, step: &str, frame_path: &str, body: SectionNo) -> Error {
    let body = graph.section(body);
    let inner = body.nodes().next().map_or("STEP", |node| body.name(node));
    let inner = format_step_path(&format!("{frame_path}.{inner}"));
    let message = format!(
        "{} contains other steps and cannot run on its own",
        sanitize(step)
    );
    Error::new(Code::Usage, message).with_help(format!("--step '{inner}'    runs one of them"))
}

/// Finds the task at the step path `step`. A frame whose only step is a task stands for that task.
pub(super) fn locate<'g>(graph: &'g Graph, step: &str) -> Result<TaskLocation<'g>, Error> {
    let path = parse_step_path(step)?;
    let path = only_task_of_frame(graph, &path).unwrap_or(path);
    if let Some(body) = frame_body(graph, &path) {
        return Err(not_a_task(graph, step, &path, body));
    }

    // A dot path alternates between steps and their frames: `each[3].ask` is `each.3.ask`. Each
    // round takes one such pair. Leaving the loop means that the path does not exist.
    let mut section = SectionNo(0);
    let mut parts = path.split('.');
    let mut frames = Vec::new();
    while let Some(name) = parts.next() {
        let steps = graph.section(section);
        let Some(node) = steps.find(name) else { break };
        match (steps.kind(node), parts.next()) {
            (NodeKind::Task(task), None) => {
                return Ok(TaskLocation {
                    node: (section, node),
                    task: graph.task(task),
                    frames,
                });
            }
            (NodeKind::Composite(composite), Some(key)) => {
                let composite = graph.composite(composite);
                let Some((frame, body)) = composite.frames_with_key(key).first().copied() else {
                    break;
                };
                section = body;
                // Frames are listed for the values that they give the task, such as the item of a
                // map. The frame of a reducer has no item.
                if composite.reducer() != Some(body) {
                    frames.push((composite, frame));
                }
            }
            (NodeKind::Composite(composite), None) => {
                let composite = graph.composite(composite);
                let Some(body) = composite.sections().first().copied() else {
                    break;
                };
                let frame_path = format!("{path}.{}", composite.frame_key(0, body));
                return Err(not_a_task(graph, step, &frame_path, body));
            }
            _ => break,
        }
    }
    Err(no_such_task(graph, step))
}

fn no_such_task(graph: &Graph, step: &str) -> Error {
    let root = graph.root();
    let names: Vec<&str> = root
        .nodes()
        .map(|node| root.name(node))
        .take(LISTED_STEPS_MAX)
        .collect();
    Error::new(
        Code::NotFound,
        format!("the pipeline has no task {}", sanitize(step)),
    )
    .with_detail(format!("available steps: {}", names.join(", ")))
}

pub(super) fn only_task(graph: &Graph) -> Result<TaskLocation<'_>, Error> {
    let root = graph.root();
    let mut nodes = root.nodes();
    if let (Some(node), None) = (nodes.next(), nodes.next())
        && let NodeKind::Task(task) = root.kind(node)
    {
        return Ok(TaskLocation {
            node: (SectionNo(0), node),
            task: graph.task(task),
            frames: Vec::new(),
        });
    }
    Err(Error::new(Code::Usage, "--debug requires a single step").with_help("--step NAME --debug"))
}
