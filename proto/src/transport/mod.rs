//! The one gRPC client and the one gRPC server under all generated services.
//!
//! tonic is generic over the messages of a method, so the compiler would copy it for each one.
//! Here it only moves encoded messages. `service_generator.rs` adds what differs between methods:
//! encoding, decoding, and the call of the handler.

pub(crate) mod client;
mod codec;
pub(crate) mod server;

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
pub use client::RpcClient;
use prost::Message;
pub use server::{RpcServer, add_servers};
use tokio_stream::{Stream, StreamExt as _};
use tonic::{Response, Status};

/// A call. It starts when it is first polled, and is cancelled when it is dropped.
pub type ResponseFuture<T> = Pin<Box<dyn Future<Output = Result<Response<T>, Status>> + Send>>;

/// The request of a method that takes one message. Its type says which method that is.
pub trait Rpc: Clone {
    /// A message, or a [`Streaming`] of them.
    type Response;

    fn send(self, client: RpcClient) -> ResponseFuture<Self::Response>;
}

/// The messages that a client sends.
pub type RequestStream<M> = Pin<Box<dyn Stream<Item = M> + Send>>;

/// The messages that a handler sends. The first error ends the call.
pub type ResponseStream<M> = Pin<Box<dyn Stream<Item = Result<M, Status>> + Send>>;

/// The messages that a client or a handler receives. Each is decoded when it is read.
pub struct Streaming<M> {
    encoded: tonic::Streaming<Bytes>,
    /// A pointer, so that the crates that read a stream do not compile its decoder again.
    decode: fn(Bytes) -> Result<M, Status>,
}

impl<M> Streaming<M> {
    fn new(encoded: tonic::Streaming<Bytes>) -> Self
    where
        M: Message + Default,
    {
        Streaming { encoded, decode }
    }

    /// Waits for the next message. None if the stream has ended. This is cancel safe.
    pub async fn message(&mut self) -> Result<Option<M>, Status> {
        self.next().await.transpose()
    }
}

impl<M> Stream for Streaming<M> {
    type Item = Result<M, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        match std::task::ready!(Pin::new(&mut self.encoded).poll_next(context)) {
            Some(Ok(bytes)) => Poll::Ready(Some((self.decode)(bytes))),
            Some(Err(status)) => Poll::Ready(Some(Err(status))),
            None => Poll::Ready(None),
        }
    }
}

impl<M> std::fmt::Debug for Streaming<M> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.encoded.fmt(formatter)
    }
}

/// Takes the message, so that it is freed before tonic copies the result.
fn encode<M: Message>(message: M) -> Bytes {
    message.encode_to_vec().into()
}

/// The fields of type `Bytes` share the memory of `bytes`.
fn decode<M: Message + Default>(bytes: Bytes) -> Result<M, Status> {
    M::decode(bytes).map_err(decode_error)
}

/// gRPC prescribes this code for a message that cannot be parsed.
pub(crate) fn decode_error(error: prost::DecodeError) -> Status {
    Status::internal(error.to_string())
}

#[cfg(test)]
mod tests;
