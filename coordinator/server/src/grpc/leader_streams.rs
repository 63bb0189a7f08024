//! Ends long-lived response streams when this coordinator loses its quorum: it would see no more
//! changes, and the client can resume at another coordinator.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::{Body, Bytes, HttpBody};
use axum::http::{HeaderMap, HeaderName, HeaderValue};
use dagmar_raft_io::peers::Roster;
use http_body::Frame;

/// Longer than an election takes.
pub const LEADERLESS_TIMEOUT: Duration = Duration::from_secs(4);
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
/// The gRPC status code `UNAVAILABLE`.
const UNAVAILABLE: HeaderValue = HeaderValue::from_static("14");

/// Ends a response if there is no leader for too long.
pub fn end_when_leaderless(roster: Arc<Roster>, inner: Body) -> Body {
    let leaderless = async move { roster.wait_until_leaderless(LEADERLESS_TIMEOUT).await };
    Body::new(LeaderBoundBody {
        inner,
        leaderless: Box::pin(leaderless),
        has_ended: false,
    })
}

struct LeaderBoundBody {
    inner: Body,
    leaderless: Pin<Box<dyn Future<Output = ()> + Send>>,
    has_ended: bool,
}

impl HttpBody for LeaderBoundBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if self.has_ended {
            return Poll::Ready(None);
        }
        if let Poll::Ready(frame) = Pin::new(&mut self.inner).poll_frame(context) {
            return Poll::Ready(frame);
        }
        ready!(self.leaderless.as_mut().poll(context));
        self.has_ended = true;
        let trailers = HeaderMap::from_iter([(STATUS, UNAVAILABLE)]);
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended || self.inner.is_end_stream()
    }

    fn size_hint(&self) -> http_body::SizeHint {
        self.inner.size_hint()
    }
}
