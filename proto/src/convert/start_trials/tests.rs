use std::sync::Arc;

use dagmar_types::graph::{Function, Shell, Task, TaskCommand, encode_task};
use dagmar_types::ids::{Fence, LogIndex, NodeNo, RunId, RunNo};
use dagmar_types::large_value;
use dagmar_types::lease::{MapNames, StartTrial, TrialName};
use dagmar_types::limits::VALUE_DEPTH_MAX;
use dagmar_types::namespace::Namespace;
use dagmar_types::scope::{Scope, ValueView};
use dagmar_types::value::Value;
use prost::Message;

use super::encoder::PART_BYTES;
use super::*;
use crate::convert::PayloadError;

fn trial(script: &str) -> StartTrial {
    let text = script.to_owned();
    let function = Function::Process(TaskCommand::Script {
        text,
        shell: Shell::Sh,
    });
    StartTrial {
        fence: Fence(1),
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
        occurrence: None,
    }
}

fn scope(name: &str, value: Value, base: Option<Arc<Scope>>) -> Arc<Scope> {
    let overlay = ValueView::default().with(&name.into(), 0, value);
    Arc::new(Scope { overlay, base })
}

fn item_of(map: &Arc<Scope>, number: usize) -> StartTrial {
    let mut start = trial(&format!("echo {number}"));
    let item = Value::infer(&number.to_string());
    start.scope.base = Some(scope("item", item, Some(map.clone())));
    start.name.maps = Arc::new([MapNames {
        lists: [Arc::from("list")].into(),
        items: [Arc::from("item")].into(),
    }]);
    start
}

fn long_value() -> Value {
    Value::text(&"0123456".repeat(15_000))
}

#[derive(Default)]
struct Stream {
    encoder: StartEncoder,
    decoder: StartDecoder,
    sent_bytes: usize,
}

impl Stream {
    fn send(&mut self, batch: &[StartTrial]) -> Vec<StartTrial> {
        self.encoder.begin(batch.to_vec());
        loop {
            let message = self.encoder.next_message();
            assert!(message.encoded_len() < 3 * PART_BYTES);
            self.sent_bytes += message.encoded_len();
            if let Some(received) = self.decoder.decode(message).unwrap() {
                return received;
            }
        }
    }

    fn check_round_trip(&mut self, batch: &[StartTrial]) {
        let received = self.send(batch);
        assert_eq!(received.len(), batch.len());
        for (sent, received) in batch.iter().zip(received) {
            assert_eq!(encode_task(&sent.task), encode_task(&received.task));
            assert_eq!(sent.scope.flatten(), received.scope.flatten());
        }
    }
}

#[test]
fn long_tasks_long_values_and_many_values_arrive_in_small_messages() {
    let mut start = trial(&"true; ".repeat(10_000));
    start.scope.base = Some(scope("long", long_value(), None));
    for rank in 0..3_000 {
        let name = format!("value_{rank}");
        let overlay = &start.scope.overlay;
        start.scope.overlay = overlay.with(&name.as_str().into(), rank, Value::text(&name));
    }
    Stream::default().check_round_trip(&[trial("first"), start, trial("last")]);
}

#[test]
fn a_shared_scope_is_sent_once_and_is_not_kept_alive() {
    let map = scope("list", long_value(), None);
    let mut stream = Stream::default();
    for size in [1, 300, 2, 300] {
        let batch = Vec::from_iter((0..size).map(|number| item_of(&map, size + number)));
        stream.check_round_trip(&batch);
    }

    stream.sent_bytes = 0;
    stream.check_round_trip(&[item_of(&map, 0)]);
    assert!(stream.sent_bytes < 1_000);
    assert_eq!(Arc::strong_count(&map), 1);
}

#[test]
fn a_reference_replaces_a_list_but_not_the_item_of_an_outer_map() {
    let value = long_value();
    let outer = scope("item", value.clone(), None);
    let map = scope("list", value.clone(), Some(outer));
    let batch = [item_of(&map, 0), item_of(&map, 1)];
    let mut stream = Stream::default();

    let found = stream.encoder.long_values(&batch);
    assert_eq!(
        Vec::from_iter(found.iter().map(|long| &*long.name)),
        ["list"]
    );
    let reference = large_value::comparable(&value);
    let replacements = found
        .into_iter()
        .map(|long| long.replaced_by(reference.clone()));
    stream.encoder.replace(replacements.collect());

    assert_eq!(stream.send(&batch)[1].scope.get("list"), Some(&reference));
    assert!(stream.encoder.long_values(&batch).is_empty());
}

#[test]
fn a_value_that_cannot_be_decoded_fails_only_the_trials_that_see_it() {
    let levels = VALUE_DEPTH_MAX + 1;
    let too_deep = Value::from_raw_json("[".repeat(levels) + &"]".repeat(levels));
    let map = scope("list", too_deep, None);
    let mut stream = Stream::default();

    // The second time, the scope is defined already.
    for fence in [2, 3].map(Fence) {
        let mut item = item_of(&map, 0);
        item.fence = fence;
        let received = stream.send(&[trial("before"), item, trial("after")]);

        assert_eq!(received.len(), 2);
        let name = "list".to_owned();
        let error = PayloadError::Value { name };
        assert_eq!(
            stream.decoder.take_undecodable(),
            [UndecodableTrial { fence, error }]
        );
    }
}
