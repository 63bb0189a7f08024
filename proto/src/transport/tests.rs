//! Tests of the generated clients and servers, connected in this process.

use tonic::service::Routes;
use tonic::{Code, Request};

use super::client::EncodedRequests;
use super::*;
use crate::v1;
use crate::v1::worker_service_client::WorkerServiceClient;
use crate::v1::worker_service_server::WorkerService;

const GET_NEXT_REMOVAL: &str = "/dagmar.v1.WorkerService/GetNextRemoval";
const LEASE: &str = "/dagmar.v1.WorkerService/Lease";
const REQUEST_BYTES_MAX: usize = 100;

struct Stub;

impl WorkerService for Stub {
    /// Responds once to each request, and then fails.
    async fn lease(
        &self,
        request: Request<Streaming<v1::LeaseRequest>>,
    ) -> Result<Response<ResponseStream<v1::LeaseResponse>>, Status> {
        let responses = request
            .into_inner()
            .map(|request| request.map(|_| v1::LeaseResponse::default()))
            .chain(tokio_stream::once(Err(Status::aborted("the end"))));
        Ok(Response::new(Box::pin(responses)))
    }

    async fn store_logs(
        &self,
        _request: Request<Streaming<v1::StoreLogsRequest>>,
    ) -> Result<Response<ResponseStream<v1::StoreLogsResponse>>, Status> {
        Err(Status::permission_denied("no logs"))
    }

    /// Responds with the next number, and with a header of the request.
    async fn get_next_removal(
        &self,
        request: Request<v1::GetNextRemovalRequest>,
    ) -> Result<v1::Removal, dagmar_types::error::Error> {
        let color = request.metadata().get("color");
        Ok(v1::Removal {
            sequence: request.get_ref().after_sequence + 1,
            namespace: color.map_or("", |color| color.to_str().unwrap()).to_owned(),
            ..v1::Removal::default()
        })
    }
}

fn routes() -> Routes {
    let server = Stub
        .into_server()
        .max_decoding_message_size(REQUEST_BYTES_MAX);
    add_servers(Routes::default(), vec![server])
}

/// The error of a call with these encoded messages.
async fn failure(path: &'static str, messages: Vec<Bytes>) -> Status {
    let messages = EncodedRequests(Box::pin(tokio_stream::iter(messages)));
    let path = http::uri::PathAndQuery::from_static(path);
    let call = RpcClient::new(routes()).call(path, Request::new(messages));
    call.await.unwrap_err()
}

#[tokio::test]
async fn a_handler_gets_the_message_and_the_headers() {
    let mut request = Request::new(v1::GetNextRemovalRequest {
        after_sequence: 6,
        ..Default::default()
    });
    request
        .metadata_mut()
        .insert("color", "red".parse().unwrap());

    let mut client = WorkerServiceClient::new(routes());
    let response = client.get_next_removal(request).await.unwrap();
    assert_eq!(response.get_ref().namespace, "red");
    assert_eq!(response.into_inner().sequence, 7);
}

#[tokio::test]
async fn a_stream_delivers_its_messages_before_its_error() {
    let requests = tokio_stream::iter(vec![v1::LeaseRequest::default(); 2]);
    let mut client = WorkerServiceClient::new(routes());
    let mut responses = client.lease(requests).await.unwrap().into_inner();

    assert!(responses.message().await.unwrap().is_some());
    assert!(responses.message().await.unwrap().is_some());
    let status = responses.message().await.unwrap_err();
    assert_eq!(
        (status.code(), status.message()),
        (Code::Aborted, "the end")
    );
    assert!(responses.message().await.unwrap().is_none());

    let refused = client.store_logs(tokio_stream::empty()).await;
    assert_eq!(refused.unwrap_err().code(), Code::PermissionDenied);
}

#[tokio::test]
async fn a_malformed_or_missing_request_is_refused() {
    for path in [GET_NEXT_REMOVAL, LEASE] {
        let status = failure(path, vec![Bytes::from_static(&[0xff])]).await;
        assert_eq!(status.code(), Code::Internal);
        assert!(status.message().contains("failed to decode"), "{status}");
    }

    let status = failure(GET_NEXT_REMOVAL, Vec::new()).await;
    assert_eq!(status.code(), Code::Internal);
    assert_eq!(status.message(), "Missing request message.");
}

#[tokio::test]
async fn unknown_methods_and_services_are_unimplemented() {
    for path in ["/dagmar.v1.WorkerService/Rest", "/dagmar.v1.Other/Lease"] {
        let status = failure(path, vec![Bytes::new()]).await;
        assert_eq!(status.code(), Code::Unimplemented);
    }
}

#[tokio::test]
async fn both_sides_limit_the_messages_that_they_receive() {
    let oversized = Bytes::from(vec![0; REQUEST_BYTES_MAX + 1]);
    let status = failure(GET_NEXT_REMOVAL, vec![oversized]).await;
    assert_eq!(status.code(), Code::OutOfRange);

    let mut client = WorkerServiceClient::new(routes()).max_decoding_message_size(1);
    let call = client.get_next_removal(v1::GetNextRemovalRequest::default());
    assert_eq!(call.await.unwrap_err().code(), Code::OutOfRange);
}

#[test]
fn decoding_does_not_copy_a_raft_message() {
    let encoded = encode(v1::SendRaftMessagesRequest {
        data: vec![7; 1_000].into(),
        ..Default::default()
    });
    let decoded: v1::SendRaftMessagesRequest = decode(encoded.clone()).unwrap();
    assert!(encoded.as_ptr_range().contains(&decoded.data.as_ptr()));
}
