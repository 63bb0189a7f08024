//! Tests of JSON calls against a stub service.

use std::convert::Infallible;

use super::*;
use crate::v1;

/// Calls a method whose service responds with `frames`, and returns status and text.
async fn call(path: &str, request: &str, frames: Vec<u8>) -> (u16, String) {
    let request = Request::post(path)
        .header(CONTENT_TYPE, JSON)
        .body(request.to_owned());
    send(request.unwrap(), frames).await
}

async fn send(request: Request<String>, frames: Vec<u8>) -> (u16, String) {
    let service = tower::service_fn(move |_: Request<Body>| {
        let frames = frames.clone();
        async move {
            let mut trailers = http::HeaderMap::new();
            trailers.insert("grpc-status", HeaderValue::from_static("0"));
            let body = Full::new(Bytes::from(frames));
            let body = body.with_trailers(async move { Some(Ok::<_, Infallible>(trailers)) });
            Ok::<_, Infallible>(respond("application/grpc", Body::new(body)))
        }
    });
    let request = request.map(|text| Body::new(Full::from(text)));
    let response = super::transcode(request, RpcClient::new(service)).await;
    let status = response.status().as_u16();
    let text = response.into_body().collect().await.unwrap().to_bytes();
    (status, String::from_utf8(text.to_vec()).unwrap())
}

fn frame(message: &impl prost::Message) -> Vec<u8> {
    let bytes = message.encode_to_vec();
    [
        &[0][..],
        &u32::try_from(bytes.len()).unwrap().to_be_bytes(),
        &bytes,
    ]
    .concat()
}

#[test]
fn requests_are_parsed_with_numbers_enums_and_lists() {
    let kind = find_method("/dagmar.v1.RunService/ListRuns")
        .unwrap()
        .input();
    let read = |text: &str| value::parse_message(kind.clone(), text.as_bytes());
    let text = r#"{"pageSize": 7, "statuses": ["RUN_STATUS_FAILED", 2], "tag": null}"#;
    let request: v1::ListRunsRequest = read(text).unwrap().transcode_to().unwrap();
    let statuses = vec![
        v1::RunStatus::Failed.into(),
        v1::RunStatus::Succeeded.into(),
    ];
    assert_eq!(
        request,
        v1::ListRunsRequest {
            page_size: 7,
            statuses,
            ..Default::default()
        }
    );
    assert!(read("").is_ok());

    for text in [
        "[]",
        "{",
        r#"{"pageSiz": 7}"#,
        r#"{"pageSize": -1}"#,
        r#"{"pageSize": 7.5}"#,
    ] {
        assert!(read(text).is_err(), "{text}");
    }
}

#[test]
fn every_method_without_a_request_stream_is_described() {
    let document = openapi();
    let paths = document["paths"].as_object().unwrap();
    assert!(
        paths.len() > 15 && !paths.contains_key("/dagmar.v1.BlobService/PutBlobs"),
        "{document:#}"
    );

    let list = &paths["/dagmar.v1.RunService/ListRuns"]["post"];
    assert!(
        list["description"]
            .as_str()
            .unwrap()
            .starts_with("Lists runs, live and ended"),
        "{list}"
    );

    let schemas = &document["components"]["schemas"];
    let run = &schemas["dagmar.v1.RunSummary"]["properties"];
    assert_eq!(run["submitTime"]["format"], "date-time");
    assert_eq!(
        run["status"]["$ref"],
        "#/components/schemas/dagmar.v1.RunStatus"
    );
    assert_eq!(
        schemas["dagmar.v1.RunStatus"]["enum"][3],
        "RUN_STATUS_FAILED"
    );

    // A map is an object, and its entries have no schema.
    assert!(
        schemas
            .to_string()
            .contains(r#""type":"object","additionalProperties":{"#)
    );

    for entry in DECODED_DESCRIPTORS
        .as_ref()
        .unwrap()
        .all_messages()
        .filter(|message| message.is_map_entry())
    {
        assert!(
            schemas[entry.full_name()].is_null(),
            "{}",
            entry.full_name()
        );
    }

    // Every reference resolves.
    let text = document.to_string();
    for part in text.split("#/components/schemas/").skip(1) {
        let name = part.split('"').next().unwrap();
        assert!(schemas[name].is_object(), "{name}");
    }
}

#[tokio::test]
async fn a_response_is_json_and_a_stream_has_a_line_per_message() {
    let why = v1::ExplainRunResponse {
        explanations: vec![v1::Explanation::default()],
    };
    let (status, text) = call("/dagmar.v1.RunService/ExplainRun", "{}", frame(&why)).await;
    assert_eq!((status, text.as_str()), (200, "{\"explanations\":[{}]}\n"));

    let logs = |next_offset| v1::ReadLogsResponse {
        next_offset,
        ..Default::default()
    };
    let both = [frame(&logs(1)), frame(&logs(1 << 40))].concat();
    let (status, text) = call("/dagmar.v1.RunService/ReadLogs", "{}", both).await;
    assert_eq!(
        (status, text.as_str()),
        (200, "{\"nextOffset\":1}\n{\"nextOffset\":1099511627776}\n")
    );
}

#[tokio::test]
async fn errors_are_json_with_an_http_status() {
    let (status, text) = call("/dagmar.v1.RunService/ExplainRun", "{\"x\":1}", Vec::new()).await;
    assert_eq!(status, 400);
    assert!(
        text.contains("ExplainRunRequest") && text.contains("E0002"),
        "{text}"
    );

    for path in [
        "/dagmar.v1.RunService/No",
        "/dagmar.v1.BlobService/PutBlobs",
        "/",
    ] {
        let (status, text) = call(path, "{}", Vec::new()).await;
        assert_eq!(status, 404, "{text}");
    }
}

#[tokio::test]
async fn a_wrong_content_type_gets_a_json_error() {
    for kind in [None, Some("application/x-www-form-urlencoded")] {
        let mut request = Request::post("/dagmar.v1.RunService/ExplainRun")
            .body("{}".to_owned())
            .unwrap();
        if let Some(kind) = kind {
            request
                .headers_mut()
                .insert(CONTENT_TYPE, HeaderValue::from_static(kind));
        }
        assert!(is_call(&request));
        let (status, text) = send(request, Vec::new()).await;
        assert_eq!(status, 400);
        assert!(text.contains("content-type: application/json"), "{text}");
    }
}
