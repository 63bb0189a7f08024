//! The channel under every gRPC client.
//!
//! It wraps tonic's channel, and adds the token and the namespace to the headers of each call.

use std::task::{Context, Poll};

use dagmar_proto::convert::to_status;
use dagmar_types::namespace::{NAMESPACE_HEADER, Namespace};
use tonic::body::Body;
use tonic::codegen::BoxFuture;
use tonic::codegen::http::{HeaderValue, Request, Response, header};
use tonic::transport::{self, Channel};
use tower::Service;

use super::{Address, ApiToken, LocalToken, Scheme, WORKER_HEADER, https};

/// A channel whose every call carries the token, if there is one.
#[derive(Clone)]
pub struct Connection {
    channel: Channel,
    authorization: Option<HeaderValue>,
    /// Set if a proxy may respond in place of a coordinator.
    url: Option<Address>,
    /// None for `default`.
    namespace: Option<HeaderValue>,
    is_for_worker: bool,
}

/// Authorizes the calls over `channel`. A local run's socket needs no token.
pub fn authorized(channel: Channel, token: Option<LocalToken>) -> Connection {
    Connection {
        channel,
        authorization: token.map(|token| token.as_header()),
        url: None,
        namespace: None,
        is_for_worker: false,
    }
}

impl Connection {
    pub(super) fn with_api_token(
        channel: Channel,
        address: Address,
        token: Option<&ApiToken>,
    ) -> Connection {
        Connection {
            channel,
            authorization: token.map(ApiToken::as_header),
            url: (address.scheme == Scheme::Https).then_some(address),
            namespace: None,
            is_for_worker: false,
        }
    }

    /// Marks this as the connection that a worker keeps open.
    pub(super) fn for_worker(self) -> Connection {
        Connection {
            is_for_worker: true,
            ..self
        }
    }

    /// Makes calls in this namespace, unless they name another one.
    pub fn in_namespace(self, namespace: &Namespace) -> Connection {
        let header = || HeaderValue::from_str(namespace.as_str()).expect("names are plain ASCII");
        Connection {
            namespace: (!namespace.is_default()).then(header),
            ..self
        }
    }
}

impl Service<Request<Body>> for Connection {
    type Response = Response<Body>;
    type Error = transport::Error;
    type Future = BoxFuture<Response<Body>, transport::Error>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), transport::Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if let Some(authorization) = &self.authorization {
            request
                .headers_mut()
                .insert(header::AUTHORIZATION, authorization.clone());
        }

        if let Some(namespace) = &self.namespace {
            request
                .headers_mut()
                .entry(NAMESPACE_HEADER)
                .or_insert_with(|| namespace.clone());
        }

        if self.is_for_worker {
            request
                .headers_mut()
                .insert(WORKER_HEADER, HeaderValue::from_static("1"));
        }

        let response = self.channel.call(request);
        let url = self.url.clone();
        Box::pin(async move {
            let response = response.await?;
            // Turn a proxy's error page into a gRPC status, or tonic would decode it as a message.
            let error = url.and_then(|url| https::proxy_error(&url, response.status()));
            Ok(error.map_or(response, |error| to_status(&error).into_http()))
        })
    }
}
