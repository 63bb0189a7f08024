//! Generates a client and a trait for each service, on top of `src/transport`.
//!
//! They have the names and the methods that tonic's own generator would give them. But messages are
//! encoded and decoded in functions without type parameters, which are compiled once, in this crate.

use prost_build::{Method, Service};

pub struct ServiceGenerator;

impl prost_build::ServiceGenerator for ServiceGenerator {
    fn generate(&mut self, service: Service, code: &mut String) {
        *code += &client_module(&service);
        *code += &server_module(&service);
    }
}

/// Such as `pool_service_client`, with `PoolServiceClient`.
fn client_module(service: &Service) -> String {
    let name = &service.name;
    let module = snake_case(name);
    let mut methods = String::new();
    let mut requests = String::new();
    for method in &service.methods {
        methods += &client_method(service, method);
        if !method.client_streaming {
            requests += &rpc_impl(service, method);
        }
    }

    format!(
        "pub mod {module}_client {{
            use super::*;
            use crate::transport::{{self, client}};

            #[derive(Clone)]
            pub struct {name}Client(transport::RpcClient);

            impl {name}Client {{
                /// See [`transport::RpcClient::new`].
                pub fn new<S, B>(service: S) -> Self
                where
                    S: tower::Service<http::Request<tonic::body::Body>, Response = http::Response<B>>,
                    S: Clone + Send + Sync + 'static,
                    S::Error: Into<tower::BoxError>,
                    S::Future: Send,
                    B: http_body::Body<Data = bytes::Bytes> + Send + 'static,
                    B::Error: Into<tower::BoxError>,
                {{
                    Self(transport::RpcClient::new(service))
                }}

                /// See [`transport::RpcClient::max_decoding_message_size`].
                pub fn max_decoding_message_size(self, bytes: usize) -> Self {{
                    Self(self.0.max_decoding_message_size(bytes))
                }}

                {methods}
            }}

            {requests}
        }}\n"
    )
}

/// The method itself is generic over its argument, and so is compiled by its callers. It leaves the
/// work to an inner function.
fn client_method(service: &Service, method: &Method) -> String {
    let name = &method.name;
    let input = &method.input_type;
    let comments = comments(method);
    let path = path(service, method);

    let (argument, into_request, request, encode) = if method.client_streaming {
        (
            format!("tonic::IntoStreamingRequest<Message = {input}>"),
            "into_streaming_request().map(|messages| Box::pin(messages) as _)",
            format!("transport::RequestStream<{input}>"),
            "encode_stream",
        )
    } else {
        (
            format!("tonic::IntoRequest<{input}>"),
            "into_request()",
            input.clone(),
            "encode_one",
        )
    };
    let response = client_response(method);
    let (call, decode) = if method.server_streaming {
        ("call_streaming", "decode_stream")
    } else {
        ("call", "decode_one")
    };

    format!(
        "{comments}
        pub fn {name}(&mut self, request: impl {argument}) -> transport::ResponseFuture<{response}> {{
            fn inner(
                rpc: &transport::RpcClient,
                request: tonic::Request<{request}>,
            ) -> transport::ResponseFuture<{response}> {{
                let path = http::uri::PathAndQuery::from_static({path:?});
                client::{decode}(rpc.{call}(path, client::{encode}(request)))
            }}
            inner(&self.0, request.{into_request})
        }}\n"
    )
}

fn rpc_impl(service: &Service, method: &Method) -> String {
    let service = &service.name;
    let name = &method.name;
    let input = &method.input_type;
    let response = client_response(method);
    format!(
        "impl transport::Rpc for {input} {{
            type Response = {response};

            fn send(self, client: transport::RpcClient) -> transport::ResponseFuture<{response}> {{
                {service}Client(client).{name}(self)
            }}
        }}\n"
    )
}

fn client_response(method: &Method) -> String {
    let message = &method.output_type;
    if method.server_streaming {
        format!("transport::Streaming<{message}>")
    } else {
        message.clone()
    }
}

/// Such as `pool_service_server`, with the trait `PoolService`.
fn server_module(service: &Service) -> String {
    let name = &service.name;
    let module = snake_case(name);
    let full_name = full_name(service);
    let mut handlers = String::new();
    let mut arms = String::new();
    for method in &service.methods {
        handlers += &handler_declaration(method);
        arms += &dispatch_arm(service, method);
    }

    format!(
        "pub mod {module}_server {{
            use std::sync::Arc;

            use super::*;
            use crate::transport::{{self, server}};

            pub const SERVICE_NAME: &str = {full_name:?};

            pub trait {name}: Send + Sync + 'static {{
                {handlers}

                fn into_server(self) -> transport::RpcServer where Self: Sized {{
                    let service = Arc::new(self);
                    transport::RpcServer::new(SERVICE_NAME, Arc::new(move |path, request| {{
                        let service = service.clone();
                        match path {{
                            {arms}
                            _ => server::unknown_method(),
                        }}
                    }}))
                }}
            }}
        }}\n"
    )
}

/// Not an `async_trait`, whose bounds make the compiler prove again for each service that all the
/// types of the coordinator are `Send`.
fn handler_declaration(method: &Method) -> String {
    let name = &method.name;
    let comments = comments(method);
    let request = handler_request(method);
    let response = handler_response(method);
    // Reading a stream fails with a status, and the response to it may have headers.
    let result = if method.client_streaming {
        format!("Result<tonic::Response<{response}>, tonic::Status>")
    } else {
        format!("Result<{response}, dagmar_types::error::Error>")
    };

    format!(
        "{comments}
        fn {name}(
            &self,
            request: {request},
        ) -> impl Future<Output = std::result::{result}> + Send;\n"
    )
}

fn dispatch_arm(service: &Service, method: &Method) -> String {
    let name = &method.name;
    let path = path(service, method);
    let request = handler_request(method);
    let response = handler_response(method);
    let (receive, encoded, decode) = if method.client_streaming {
        let decode = "Ok(server::decode_stream(request))";
        ("request", "server::EncodedRequest", decode)
    } else {
        let receive = "server::receive_one(request).await?";
        let decode = "server::decode_one(request)";
        (receive, "tonic::Request<bytes::Bytes>", decode)
    };
    let respond = if method.client_streaming {
        ""
    } else {
        ".map(tonic::Response::new).map_err(|error| crate::convert::to_status(&error))"
    };
    let encode = if method.server_streaming {
        "server::encode_stream"
    } else {
        "server::encode_one"
    };

    format!(
        "{path:?} => Box::pin(async move {{
            fn decode(request: {encoded}) -> std::result::Result<{request}, tonic::Status> {{
                {decode}
            }}
            fn encode(response: tonic::Response<{response}>) -> tonic::Response<server::EncodedResponses> {{
                {encode}(response)
            }}
            let request = decode({receive})?;
            Ok(encode(service.{name}(request).await{respond}?))
        }}),\n"
    )
}

fn handler_request(method: &Method) -> String {
    let message = &method.input_type;
    if method.client_streaming {
        format!("tonic::Request<transport::Streaming<{message}>>")
    } else {
        format!("tonic::Request<{message}>")
    }
}

fn handler_response(method: &Method) -> String {
    let message = &method.output_type;
    if method.server_streaming {
        format!("transport::ResponseStream<{message}>")
    } else {
        message.clone()
    }
}

fn comments(method: &Method) -> String {
    let mut comments = String::new();
    method.comments.append_with_indent(0, &mut comments);
    comments
}

fn full_name(service: &Service) -> String {
    format!("{}.{}", service.package, service.proto_name)
}

fn path(service: &Service, method: &Method) -> String {
    format!("/{}/{}", full_name(service), method.proto_name)
}

fn snake_case(name: &str) -> String {
    let mut words = String::new();
    for letter in name.chars() {
        if letter.is_ascii_uppercase() && !words.is_empty() {
            words.push('_');
        }
        words.push(letter.to_ascii_lowercase());
    }
    words
}
