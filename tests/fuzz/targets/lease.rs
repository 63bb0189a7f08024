//! Values on a lease stream: no name and no value makes the receiver refuse the message that carries
//! it, in either direction (lease rule L30).
//!
//! An input is a name, `=`, and a value. That is also tried inside lists, as maps would collect it.

use dagmar_proto::convert::{StartDecoder, from_worker, to_worker};
use dagmar_proto::v1;
use dagmar_types::limits::{PARAMETER_NAME_BYTES_MAX, VALUE_DEPTH_MAX};

const KEY: [u8; 32] = [1; 32];

pub fn seeds() -> Vec<Vec<u8>> {
    let nested = |open: &str, close: &str| {
        let levels = VALUE_DEPTH_MAX;
        format!("deep={}1{}", open.repeat(levels), close.repeat(levels))
    };
    let seeds = [
        nested("[", "]"),
        nested("{\"k\": ", "}"),
        format!("{}=1", "n".repeat(PARAMETER_NAME_BYTES_MAX)),
        r#"mixed=[1e400, -0.0, 18446744073709551616, "\ud800\u0000", {"k": null}]"#.to_owned(),
    ];
    seeds.map(String::into_bytes).into()
}

pub fn check(bytes: &[u8]) {
    let text = String::from_utf8_lossy(bytes);
    let (name, json) = text.split_once('=').unwrap_or(("name", &text));
    for json in [json.to_owned(), format!("[{json}]"), format!("[[{json}]]")] {
        for message in [outcome(name, &json), requests(name, &json)] {
            let request = v1::LeaseRequest {
                sequence: 1,
                message: Some(message),
            };
            from_worker(request).expect("the coordinator keeps the stream");
        }
        for message in [start(name, &json), call_result(name, &json)] {
            let response = v1::LeaseResponse {
                sequence: 1,
                message: Some(message),
            };
            to_worker(response, &mut StartDecoder::default()).expect("the worker keeps the stream");
        }
    }
}

fn outcome(name: &str, json: &str) -> v1::lease_request::Message {
    let output = v1::TrialOutput {
        name: name.to_owned(),
        json: json.to_owned(),
        source: v1::OutputSource::File.into(),
    };
    let outcomes = vec![v1::Outcome {
        status: v1::AttemptStatus::Succeeded.into(),
        start_time: Some(Default::default()),
        duration: Some(Default::default()),
        outputs: vec![output],
        ..Default::default()
    }];
    v1::lease_request::Message::Outcomes(v1::Outcomes { outcomes })
}

fn requests(name: &str, json: &str) -> v1::lease_request::Message {
    use v1::step_request::Request;
    let call = v1::AddedCall {
        key: KEY.into(),
        definition: KEY.into(),
        arguments: call_values(name, json),
        ..Default::default()
    };
    let requests = [Request::Call(call), Request::Item(json.to_owned())];
    let requests = requests.map(|request| v1::StepRequest {
        request: Some(request),
    });
    v1::lease_request::Message::Requests(v1::StepRequests {
        requests: requests.into(),
        ..Default::default()
    })
}

fn start(name: &str, json: &str) -> v1::lease_response::Message {
    use v1::start_entry::Entry;
    let value = v1::NamedValue {
        name: name.to_owned(),
        json: json.to_owned(),
        ..Default::default()
    };
    let entries = [
        Entry::ScopeEntry(v1::ScopeEntry {
            content: Some(v1::scope_entry::Content::Value(value)),
            ..Default::default()
        }),
        Entry::Scope(v1::ScopeDefinition {
            number: 0,
            scope: Some(v1::Scope::default()),
        }),
    ];
    let entries = entries.map(|entry| v1::StartEntry { entry: Some(entry) });
    v1::lease_response::Message::Start(v1::StartTrials {
        entries: entries.into(),
        has_more: false,
    })
}

fn call_result(name: &str, json: &str) -> v1::lease_response::Message {
    let values = call_values(name, json);
    let delivery = v1::CallDelivery {
        key: KEY.into(),
        number: 0,
        outcome: Some(v1::call_delivery::Outcome::Succeeded(v1::CallValues {
            values,
        })),
    };
    v1::lease_response::Message::Progress(v1::ProgressAnswer {
        query: Some(v1::ProgressQuery::default()),
        deliveries: vec![delivery],
        ..Default::default()
    })
}

fn call_values(name: &str, json: &str) -> Vec<v1::CallValue> {
    vec![v1::CallValue {
        name: name.to_owned(),
        json: json.to_owned(),
    }]
}
