//! Keeps the memory of a response reserved until it has been sent.
//!
//! A slow client leaves the response in the coordinator's buffers after its handler has returned.
//! So the body and each of its frames hold on to the call's [`Allowance`], its share of
//! `--request-memory`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use axum::body::{Body, Bytes, HttpBody};
use axum::extract::Request;
use axum::middleware::Next;
use axum::response::Response;
use dagmar_daemon::budgets::allowance::Allowance;
use dagmar_proto::convert::to_status;
use http_body::{Frame, SizeHint};

use super::allowance_of;
use crate::grpc::handlers::is_grpc;
use crate::grpc::watchdog::{keep_with, last_frame};

/// Each HTTP frame counts twice, because a message of a similar size is in memory beside it: either
/// the message from which it was encoded, or the next message of the stream.
const FRAME_COPIES: usize = 2;

/// The middleware that keeps a call's allowance while its handler runs, and then with its response.
pub async fn count_response(request: Request, next: Next) -> Response {
    let allowance = allowance_of(request.extensions());
    let is_grpc = is_grpc(&request);
    let response = next.run(request).await;
    if allowance.is_permanent() {
        return response;
    }

    response.map(|body| {
        Body::new(CountedBody {
            body,
            allowance,
            is_grpc,
        })
    })
}

struct CountedBody {
    body: Body,
    allowance: Allowance,
    is_grpc: bool,
}

impl HttpBody for CountedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = match ready!(Pin::new(&mut self.body).poll_frame(context)) {
            Some(Ok(frame)) => frame,
            end => return Poll::Ready(end),
        };

        let bytes = frame.data_ref().map_or(0, Bytes::len);
        if let Err(error) = self.allowance.try_hold(bytes * FRAME_COPIES) {
            self.body = Body::empty();
            return Poll::Ready(Some(last_frame(&to_status(&error), self.is_grpc)));
        }

        let count = |data| keep_with(data, self.allowance.clone());
        Poll::Ready(Some(Ok(frame.map_data(count))))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
