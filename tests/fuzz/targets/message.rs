//! Messages of the run service: a decoded message survives another round trip.

use dagmar_proto::convert::{submission, submit_request};
use dagmar_proto::v1;
use dagmar_run_log::watch::{RunChange, RunProgress};
use dagmar_run_log::{RunLogEntry, RunRecord, RunSummary, Submission};
use dagmar_types::ids::{RequestId, RunId};
use dagmar_types::value::Value;
use prost::Message;

pub fn seeds() -> Vec<Vec<u8>> {
    let submission = Submission {
        request: RequestId(3),
        run: RunId::new("greedy-yonath-1608"),
        is_id_generated: true,
        tag: "weekly".into(),
        graph: vec![1, 2, 3].into(),
        parameters: vec![(
            "n".into(),
            Value::infer("[1, \"two\", 1e400, {\"k\": null}]"),
        )],
        context: Default::default(),
    };
    let mut seeds = vec![submit_request(submission).encode_to_vec()];
    let run_log = super::segment::run_log();
    seeds.extend(
        run_log
            .iter()
            .map(|entry| v1::RunLogEntry::from(entry).encode_to_vec()),
    );
    seeds
}

pub fn check(bytes: &[u8]) {
    if let Ok(Ok(native)) = v1::SubmitRunRequest::decode(bytes).map(submission) {
        assert_eq!(submission(submit_request(native.clone())), Ok(native));
    }
    check_round_trip::<v1::RunLogEntry, RunLogEntry>(bytes);
    check_round_trip::<v1::RunRecord, RunRecord>(bytes);
    check_round_trip::<v1::RunSummary, RunSummary>(bytes);
    check_round_trip::<v1::WatchRunResponse, RunChange>(bytes);
    check_round_trip::<v1::GetProgressResponse, RunProgress>(bytes);
}

fn check_round_trip<Wire, Ours>(bytes: &[u8])
where
    Wire: Message + Default + for<'a> From<&'a Ours>,
    Ours: TryFrom<Wire> + PartialEq + std::fmt::Debug,
    Ours::Error: std::fmt::Debug,
{
    let Ok(wire) = Wire::decode(bytes) else {
        return;
    };
    let Ok(native) = Ours::try_from(wire) else {
        return;
    };
    let decoded = Ours::try_from(Wire::from(&native)).expect("a decoded message round-trips");
    assert_eq!(decoded, native);
}
