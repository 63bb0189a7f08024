//! The serving side: [`RpcServer`], and the steps from which the generated dispatch is composed.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use tokio_stream::StreamExt as _;
use tonic::body::Body;
use tonic::server::Grpc;
use tonic::service::{AxumBody, Routes};
use tonic::{Request, Response, Status};

use super::codec::BytesCodec;
use super::{ResponseFuture, ResponseStream, Streaming, decode, encode};
use crate::REQUEST_MESSAGE_BYTES_MAX;

pub(crate) type EncodedRequest = Request<tonic::Streaming<Bytes>>;
pub(crate) type EncodedResponses = ResponseStream<Bytes>;

/// Starts the handler of the method with this path.
type Dispatch = dyn Fn(&str, EncodedRequest) -> ResponseFuture<EncodedResponses> + Send + Sync;

/// Serves one service. The trait of each service has `into_server`, which returns one.
#[derive(Clone)]
pub struct RpcServer {
    service_name: &'static str,
    dispatch: Arc<Dispatch>,
    request_bytes_max: usize,
}

impl RpcServer {
    pub(crate) fn new(service_name: &'static str, dispatch: Arc<Dispatch>) -> Self {
        RpcServer {
            service_name,
            dispatch,
            request_bytes_max: REQUEST_MESSAGE_BYTES_MAX,
        }
    }

    /// Limits the size of a request message. The default is [`REQUEST_MESSAGE_BYTES_MAX`].
    pub fn max_decoding_message_size(self, bytes: usize) -> Self {
        RpcServer {
            request_bytes_max: bytes,
            ..self
        }
    }

    /// On the wire, a single message is a stream of one, so this serves all four kinds of methods.
    async fn serve(self, request: http::Request<AxumBody>) -> http::Response<Body> {
        let uri = request.uri().clone();
        let handler = tower::service_fn(move |request| (self.dispatch)(uri.path(), request));
        Grpc::new(BytesCodec)
            .max_decoding_message_size(self.request_bytes_max)
            .streaming(handler, request)
            .await
    }
}

/// Routes the methods of each service to its server.
pub fn add_servers(routes: Routes, servers: Vec<RpcServer>) -> Routes {
    let mut router = routes.into_axum_router();
    for server in servers {
        let path = format!("/{}/{{*method}}", server.service_name);
        let service = tower::service_fn(move |request| {
            let response = server.clone().serve(request);
            async move { Ok::<_, Infallible>(response.await) }
        });
        router = router.route_service(&path, service);
    }
    router.into()
}

pub(crate) fn unknown_method() -> ResponseFuture<EncodedResponses> {
    Box::pin(async { Err(Status::unimplemented("")) })
}

/// Waits for the only message of a request, and for its end.
pub(crate) async fn receive_one(request: EncodedRequest) -> Result<Request<Bytes>, Status> {
    let (metadata, extensions, mut messages) = request.into_parts();
    let Some(bytes) = messages.message().await? else {
        return Err(Status::internal("Missing request message."));
    };
    messages.trailers().await?;
    Ok(Request::from_parts(metadata, extensions, bytes))
}

pub(crate) fn decode_one<M: Message + Default>(
    request: Request<Bytes>,
) -> Result<Request<M>, Status> {
    let (metadata, extensions, bytes) = request.into_parts();
    Ok(Request::from_parts(metadata, extensions, decode(bytes)?))
}

pub(crate) fn decode_stream<M: Message + Default>(
    request: EncodedRequest,
) -> Request<Streaming<M>> {
    request.map(Streaming::new)
}

pub(crate) fn encode_one<M: Message>(response: Response<M>) -> Response<EncodedResponses> {
    response.map(|message| Box::pin(tokio_stream::once(Ok(encode(message)))) as EncodedResponses)
}

pub(crate) fn encode_stream<M: Message + 'static>(
    response: Response<ResponseStream<M>>,
) -> Response<EncodedResponses> {
    response.map(|messages| Box::pin(messages.map(|item| item.map(encode))) as EncodedResponses)
}
