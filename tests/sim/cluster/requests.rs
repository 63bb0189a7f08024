//! Requests of clients: submissions, whole or in chunks, and cancels, each under one request id.

use std::sync::Arc;

use dagmar_common::graph::PathComponent;
use dagmar_common::ids::{Digest, RequestId, RunId};
use dagmar_common::record::{self, NodeStatus, RunLogEntry};
use dagmar_common::value::Value;
use dagmar_coordinator_core::ask::RunView;
use dagmar_coordinator_core::command::{self, Command, Payload, RetryStep, Submit};
use dagmar_coordinator_core::stored;

use crate::pipelines::{GIVEN, GraphPool};
use crate::random::Random;

pub struct Request {
    pub id: RequestId,
    pub command: Command,
    /// The graph in chunks, if it is too large for the command.
    pub chunks: Vec<Command>,
}

impl Request {
    pub fn cancel(id: RequestId, run: RunId) -> Self {
        let command = Command::Cancel { request: id, run, reason: "enough".to_owned() };
        Request { id, command, chunks: Vec::new() }
    }

    pub fn retry(id: RequestId, run: RunId, path: String) -> Self {
        let command = Command::RetryStep(RetryStep { request: id, run, path });
        Request { id, command, chunks: Vec::new() }
    }

    /// The run that the request is about, or that it wants to create.
    pub fn run(&self) -> &RunId {
        match &self.command {
            Command::Submit(submit) => &submit.run,
            Command::Cancel { run, .. } | Command::RetryStep(RetryStep { run, .. }) => run,
            other => panic!("no client asks for {other:?}"),
        }
    }
}

/// The failed tasks that are not followed by a handler or a closing step. Retrying them must not
/// rerun any step that has succeeded.
pub fn failures_without_consequences(run: &RunView<'_>) -> Vec<String> {
    let graph = run.graph();
    let has_any = |place: &PathComponent| {
        let mut conditions = graph.conditions.iter();
        graph.section(place.section).has_on_failure(place.node)
            || conditions.any(|one| one.section == place.section && one.closing.is_some())
    };
    let mut failed = Vec::new();
    for entry in run.node_records() {
        let spread = record::spread::<()>(entry, &mut |entry| {
            if let RunLogEntry::Node(node) = entry
                && node.status == NodeStatus::Failed
                && !node.attempts.is_empty()
                && graph.way_to(&node.path).is_some_and(|way| !way.iter().any(has_any))
            {
                failed.push(node.path.to_string());
            }
            Ok(())
        });
        assert_eq!(spread, Ok(()));
    }
    failed
}

/// The pool of names is small, so that some collide.
pub fn draw_submit(id: RequestId, gallery: &mut GraphPool, random: &mut Random) -> Request {
    let generated = random.chance(3, 4);
    let run = match generated {
        true => RunId::new(&format!("generated-{}", random.below(40))),
        false => RunId::new(&format!("wanted-{}", random.below(40))),
    };
    let graph = gallery.pick(random);
    let pieces = if random.chance(1, 4) { 1 + random.below(4) } else { 0 };
    let (chunks, graph) = match pieces {
        0 => (Vec::new(), Payload::Inline(graph)),
        pieces => (staged(&graph, pieces), Payload::Staged(Digest::of(&graph))),
    };
    let given = GIVEN.map(|(name, text)| (Arc::from(name), Value::infer(text)));
    let command = Command::Submit(Submit {
        request: id,
        run,
        generated,
        tag: String::new(),
        graph,
        parameters: Payload::Inline(stored::encode_parameters(&given)),
        context: Default::default(),
    });
    Request { id, command, chunks }
}

fn staged(bytes: &[u8], pieces: usize) -> Vec<Command> {
    let (digest, total) = (Digest::of(bytes), bytes.len() as u64);
    let length = bytes.len().div_ceil(pieces);
    let chunks = bytes.chunks(length).zip(0_u64..);
    let stage = |(chunk, place): (&[u8], u64)| {
        let (offset, bytes) = (place * length as u64, chunk.to_vec());
        let part = command::StagedPart::Graph;
        Command::Stage { part, digest, offset, total, bytes }
    };
    chunks.map(stage).collect()
}
