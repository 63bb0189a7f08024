//! Fixtures for the tests of this crate.

use std::sync::Arc;

use dagmar_common::graph::{Function, Resources, Shell, Task, TaskCommand};
use dagmar_common::ids::{Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_common::lease::{StartTrial, TrialName};
use dagmar_common::namespace::Namespace;
use dagmar_common::scope::Scope;

/// A trial of a shell script.
pub fn start(fence: u64, script: &str) -> StartTrial {
    let text = script.to_owned();
    let function = Function::Process(TaskCommand::Script {
        text,
        shell: Shell::Sh,
    });
    StartTrial {
        fence: Fence(fence),
        name: TrialName {
            namespace: Namespace::DEFAULT,
            run: RunNo(7),
            run_id: RunId::new("calm-run"),
            origin: Default::default(),
            tag: "nightly".into(),
            scheduled_time: None,
            tracker_variables: Vec::new(),
            path: "map.3.step".into(),
            node: NodeNo(0),
            attempt: 2,
            indices: [].into(),
            maps: Arc::default(),
            call_identity: None,
            is_in_stream: false,
            granted: LogIndex(1),
        },
        task: Arc::new(Task {
            function,
            max_attempts: 3,
            backoff: None,
            time_limit: None,
            resources: Resources::default(),
            guarantees: Default::default(),
            mutex: None,
            ..Task::default()
        }),
        scope: Scope::default(),
        kinds: Arc::default(),
        code_snapshot: None,
        preceding_steps: None,
        project: Arc::default(),
        in_place_snapshot: None,
        surroundings: Default::default(),
        reuse: Default::default(),
        has_namespaces: false,
        may_have_checkpoint: false,
        added_work: None,
        shared_gpu: None,
        rank: None,
        start_spacing: None,
        process: None,
        outdated_checkpoint: None,
        build_inputs: None,
    }
}
