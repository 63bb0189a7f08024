//! Requests of clients: submissions, whole or in chunks, and cancels, each under one request id.

use std::sync::Arc;

use dagmar_run_log::{NodeStatus, RunLogEntry};
use dagmar_scheduler::command::{RetryStep, SubmitRun};
use dagmar_scheduler::query::RunView;
use dagmar_state_machine::command::Command;
use dagmar_state_types::payload::{Payload, StagedChunk, StagedPart, encode_parameters};
use dagmar_types::graph::PathComponent;
use dagmar_types::ids::{Digest, RequestId, RunId};
use dagmar_types::namespace::Namespace;
use dagmar_types::value::Value;

use crate::pipelines::{GraphPool, PARAMETERS};
use crate::random::Random;

pub struct Request {
    pub id: RequestId,
    pub command: Command,
    /// The graph in chunks, if it is too large for the command.
    pub chunks: Vec<Command>,
}

impl Request {
    pub fn cancel(id: RequestId, run: RunId) -> Self {
        let command = Command::Cancel {
            namespace: Namespace::DEFAULT,
            request: id,
            run,
            reason: "enough".to_owned(),
        };
        Request {
            id,
            command,
            chunks: Vec::new(),
        }
    }

    pub fn retry(id: RequestId, run: RunId, path: String) -> Self {
        let command = Command::RetryStep(RetryStep {
            namespace: Namespace::DEFAULT,
            request: id,
            run,
            path,
            by: None,
        });
        Request {
            id,
            command,
            chunks: Vec::new(),
        }
    }

    /// The run that the request is about, or that it wants to create.
    pub fn run(&self) -> &RunId {
        match &self.command {
            Command::Submit(submit) => &submit.run,
            Command::Cancel { run, .. } | Command::RetryStep(RetryStep { run, .. }) => run,
            other => panic!("no client sends {other:?}"),
        }
    }
}

/// The failed tasks that are not followed by a handler or a closing step. Retrying them must not
/// rerun any step that has succeeded.
pub fn retryable_failures(run: &RunView<'_>) -> Vec<String> {
    let graph = run.graph();
    let has_handler = |component: &PathComponent| {
        let mut conditions = graph.conditions.iter();
        graph
            .section(component.section)
            .has_on_failure(component.node)
            || conditions.any(|condition| {
                condition.section == component.section && condition.finalizer.is_some()
            })
    };

    let mut failed = Vec::new();
    for entry in run.node_records() {
        let result = dagmar_run_log::unfold::<()>(entry, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && node.status == NodeStatus::Failed
                && !node.attempts.is_empty()
                && graph
                    .resolve_path(&node.path)
                    .is_some_and(|components| !components.iter().any(has_handler))
            {
                failed.push(node.path.to_string());
            }
            Ok(())
        });
        assert_eq!(result, Ok(()));
    }
    failed
}

/// The pool of names is small, so that some collide.
pub fn draw_submit(id: RequestId, graphs: &mut GraphPool, random: &mut Random) -> Request {
    let generated = random.chance(3, 4);
    let run = if generated {
        RunId::new(&format!("generated-{}", random.below(40)))
    } else {
        RunId::new(&format!("wanted-{}", random.below(40)))
    };

    let graph = graphs.pick(random);
    let chunk_count = if random.chance(1, 4) {
        1 + random.below(4)
    } else {
        0
    };

    let (chunks, graph) = match chunk_count {
        0 => (Vec::new(), Payload::Inline(graph)),
        chunk_count => (
            stage_commands(&graph, chunk_count),
            Payload::Staged(Digest::of(&graph)),
        ),
    };

    let parameters = PARAMETERS.map(|(name, text)| (Arc::from(name), Value::infer(text)));
    let command = Command::Submit(SubmitRun {
        request: id,
        run,
        is_generated_id: generated,
        tag: String::new(),
        graph,
        parameters: Payload::Inline(encode_parameters(&parameters)),
        context: Default::default(),
        history: Default::default(),
    });
    Request {
        id,
        command,
        chunks,
    }
}

fn stage_commands(bytes: &[u8], chunk_count: usize) -> Vec<Command> {
    let digest = Digest::of(bytes);
    let total = bytes.len() as u64;
    let length = bytes.len().div_ceil(chunk_count);
    let chunks = bytes.chunks(length).zip(0_u64..);
    let stage = |(chunk, index): (&[u8], u64)| {
        let offset = index * length as u64;
        let bytes = chunk.to_vec();
        let part = StagedPart::Graph;
        Command::Stage {
            namespace: Namespace::DEFAULT,
            chunk: StagedChunk {
                part,
                digest,
                offset,
                total,
                bytes,
            },
        }
    };
    chunks.map(stage).collect()
}
