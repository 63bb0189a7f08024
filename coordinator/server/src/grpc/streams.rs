//! Adapters from synchronous sources to gRPC response streams.
//!
//! A client may read slowly or not at all, so neither adapter occupies a thread of tokio's blocking
//! pool while it waits. [`stream_blocking`] is for stored data, and [`relay`] for live events.

use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender};
use dagmar_daemon::{spawn_thread, tasks};
use dagmar_proto::convert::to_status;
use dagmar_proto::transport::ResponseStream;
use dagmar_types::error::{Code, Error};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Extensions;

/// The size of a chunk of a file. An unread stream keeps a few of them in memory.
pub const FILE_CHUNK_BYTES: u64 = 256 << 10;
/// Messages that are read from the disk ahead of the client.
const READ_AHEAD_MAX: usize = 2;
/// The time in which an idle stream notices that its client has gone.
const DISCONNECT_POLL_INTERVAL: Duration = Duration::from_millis(200);

/// Streams an iterator whose `next` may block on the disk. A thread is taken for one message at a
/// time, and only when there is capacity for that message. The first error ends the stream.
///
/// `request` holds the call's quota permit until the last read has returned, so that cancelled
/// calls cannot pile up reads.
pub fn stream_blocking<M: Send + 'static>(
    request: Extensions,
    mut messages: impl Iterator<Item = Result<M, Error>> + Send + 'static,
) -> ResponseStream<M> {
    let (sender, receiver) = mpsc::channel(READ_AHEAD_MAX);
    tasks::spawn(async move {
        let _request = request;
        while let Ok(permit) = sender.reserve().await {
            // The iterator moves to the blocking thread, and comes back with its next item.
            let read = tasks::spawn_blocking(|| (messages.next(), messages)).await;
            let Ok((next, rest)) = read else {
                let error = Error::new(Code::Internal, "the response stream panicked");
                permit.send(Err(to_status(&error)));
                return;
            };
            match next {
                Some(Ok(message)) => {
                    permit.send(Ok(message));
                    messages = rest;
                }
                Some(Err(error)) => {
                    permit.send(Err(to_status(&error)));
                    return;
                }
                None => return,
            }
        }
    });
    Box::pin(ReceiverStream::new(receiver))
}

/// Streams the events of a run, which may be hours apart, from a thread of its own.
/// `alive` is dropped when the client has gone. At most `queued_max` events wait for a slow client,
/// and the first error ends the stream.
pub(crate) fn relay<T: Send + 'static, M: Send + 'static>(
    source: Receiver<T>,
    alive: Sender<()>,
    queued_max: usize,
    mut to_message: impl FnMut(T) -> Result<M, Error> + Send + 'static,
) -> Result<ResponseStream<M>, Error> {
    let (sender, receiver) = mpsc::channel(queued_max);
    let work = move || {
        let _alive = alive;
        loop {
            match source.recv_timeout(DISCONNECT_POLL_INTERVAL) {
                Ok(event) => {
                    let message = to_message(event).map_err(|error| to_status(&error));
                    let is_last = message.is_err();
                    if sender.blocking_send(message).is_err() || is_last {
                        return;
                    }
                }
                Err(RecvTimeoutError::Timeout) if !sender.is_closed() => {}
                Err(_) => return,
            }
        }
    };
    spawn_thread("relay", work)?;
    Ok(Box::pin(ReceiverStream::new(receiver)))
}
