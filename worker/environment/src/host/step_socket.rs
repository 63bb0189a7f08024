//! A Unix socket server through which running steps reach their worker.
//!
//! The data socket and the container broker are built on it. Steps are untrusted, so the cost is
//! bounded however many connections they open: one thread reads all requests, and handlers use
//! [`AttemptPermits`] to limit how many they serve at once.
//!
//! A client first sends one line. Each reply is a 32-bit big-endian length and a JSON object. A
//! reply with `busy` ends the connection, and asks the client to make another after a pause.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::thread;
use std::time::Duration;

use dagmar_storage::files;
use dagmar_supervisor::sync::lock;
use dagmar_types::ids::Fence;
use rustix::event::{PollFd, PollFlags, poll};
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendFlags, Shutdown};
use serde_json::{Value as Json, json};

use crate::host::limits::{IDLE_CONNECTIONS_MAX, SOCKET_REQUEST_BYTES_MAX};
use crate::host::run_as;
use crate::host::supervisor::short_socket_path;

/// The pause after an error of the host, such as a lack of descriptors.
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// Accepts connections until it is dropped.
pub struct StepSocket(UnixListener);

/// Why a request is not served.
#[derive(Clone, Copy, Debug)]
pub enum Refusal {
    Busy,
    TooLong,
    UnknownStep,
    AddsNoWork,
}

/// The attempts whose requests are being served, once for each request.
#[derive(Clone, Default)]
pub struct AttemptPermits(Arc<Mutex<Vec<Fence>>>);

/// Frees its place in [`AttemptPermits`] when dropped.
pub struct AttemptPermit {
    permits: AttemptPermits,
    fence: Fence,
}

/// A connection whose line is not complete yet.
struct Caller {
    stream: UnixStream,
    line: Vec<u8>,
}

impl StepSocket {
    /// Replaces the socket of an earlier daemon.
    pub fn bind(path: &Path) -> io::Result<StepSocket> {
        files::remove_if_exists(path).map_err(io::Error::other)?;
        let (_directory, short_path) = short_socket_path(path)?;
        let listener = UnixListener::bind(short_path)?;
        listener.set_nonblocking(true)?;
        Ok(StepSocket(listener))
    }

    /// Calls `on_request` with each line, on one thread for this tenant. It must not block.
    pub fn serve(
        &self,
        name: &str,
        on_request: impl FnMut(&UnixStream, &[u8]) -> Result<(), Refusal> + Send + 'static,
    ) -> io::Result<()> {
        let listener = self.0.try_clone()?;
        let work = run_as::inherit(move || receive(&listener, on_request));
        thread::Builder::new()
            .name(name.to_owned())
            .spawn(work)
            .map(drop)
    }
}

impl Drop for StepSocket {
    fn drop(&mut self) {
        // Ends the thread in `receive`.
        let _ = rustix::net::shutdown(&self.0, Shutdown::Both);
    }
}

fn receive(
    listener: &UnixListener,
    mut on_request: impl FnMut(&UnixStream, &[u8]) -> Result<(), Refusal>,
) {
    let mut callers = VecDeque::<Caller>::new();
    loop {
        let mut watched = vec![PollFd::new(listener, PollFlags::IN)];
        watched.extend(
            callers
                .iter()
                .map(|caller| PollFd::new(&caller.stream, PollFlags::IN)),
        );
        if poll(&mut watched, None).is_err() {
            thread::sleep(RETRY_DELAY);
            continue;
        }

        let listener_events = watched[0].revents();
        let caller_events: Vec<PollFlags> = watched[1..].iter().map(PollFd::revents).collect();
        if listener_events.contains(PollFlags::HUP) {
            return;
        }

        for (mut caller, events) in std::mem::take(&mut callers).into_iter().zip(caller_events) {
            let needs_more = events.is_empty() || caller.advance(&mut on_request);
            if needs_more {
                callers.push_back(caller);
            }
        }

        if listener_events.is_empty() {
            continue;
        }
        match listener.accept() {
            Ok((stream, _)) => callers.push_back(Caller {
                stream,
                line: Vec::new(),
            }),
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            Err(_) => thread::sleep(RETRY_DELAY),
        }

        // Drop the oldest rather than the newest, so that silent connections cannot lock out
        // others.
        if callers.len() > IDLE_CONNECTIONS_MAX
            && let Some(oldest) = callers.pop_front()
        {
            Refusal::Busy.send(&oldest.stream);
        }
    }
}

impl Caller {
    /// Reads what has arrived, and serves the request once its line is complete. Returns whether
    /// more input is needed.
    fn advance(
        &mut self,
        on_request: &mut impl FnMut(&UnixStream, &[u8]) -> Result<(), Refusal>,
    ) -> bool {
        let mut buffer = [0; 4096];
        let received = match rustix::net::recv(&self.stream, &mut buffer, RecvFlags::DONTWAIT) {
            Ok((length @ 1.., _)) => &buffer[..length],
            Err(Errno::AGAIN | Errno::INTR) => return true,
            Ok(_) | Err(_) => return false,
        };
        self.line.extend_from_slice(received);

        let served = if self.line.len() > SOCKET_REQUEST_BYTES_MAX {
            Err(Refusal::TooLong)
        } else if received.contains(&b'\n') {
            on_request(&self.stream, self.line.trim_ascii_end())
        } else {
            return true;
        };

        if let Err(refusal) = served {
            refusal.send(&self.stream);
        }
        false
    }
}

impl Refusal {
    fn send(self, stream: &UnixStream) {
        let message = match self {
            Refusal::Busy => json!({ "busy": true }),
            Refusal::TooLong => {
                let limit_kib = SOCKET_REQUEST_BYTES_MAX >> 10;
                json!({ "error": format!("the request exceeds the limit of {limit_kib} KiB") })
            }
            Refusal::UnknownStep => json!({ "error": "the request is not from a running step" }),
            Refusal::AddsNoWork => json!({ "error": "this step cannot add work to its run" }),
        };
        send_first_reply(stream, &message);
    }
}

/// Sends a short reply without blocking. It always fits, because the send buffer is still empty.
pub fn send_first_reply(stream: &UnixStream, message: &Json) {
    // This fails only if the client has left.
    let _ = frame(message).and_then(|frame| {
        Ok(rustix::net::send(
            stream,
            &frame,
            SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        )?)
    });
}

pub fn frame(message: &Json) -> io::Result<Vec<u8>> {
    let text = message.to_string();
    let length = u32::try_from(text.len()).map_err(io::Error::other)?;
    Ok([&length.to_be_bytes()[..], text.as_bytes()].concat())
}

/// In a client: reads one reply.
pub fn read_reply(mut stream: &UnixStream) -> io::Result<Json> {
    let mut length = [0; 4];
    stream.read_exact(&mut length)?;
    Ok(serde_json::from_reader(
        stream.take(u32::from_be_bytes(length).into()),
    )?)
}

impl AttemptPermits {
    /// Takes a permit for an attempt if `has_room` returns true for the current holders.
    pub fn take(
        &self,
        fence: Fence,
        has_room: impl FnOnce(&[Fence]) -> bool,
    ) -> Result<AttemptPermit, Refusal> {
        let mut holders = lock(&self.0);
        if !has_room(&holders) {
            return Err(Refusal::Busy);
        }
        holders.push(fence);
        Ok(AttemptPermit {
            permits: self.clone(),
            fence,
        })
    }
}

impl Drop for AttemptPermit {
    fn drop(&mut self) {
        let mut holders = lock(&self.permits.0);
        if let Some(index) = holders.iter().position(|holder| *holder == self.fence) {
            holders.swap_remove(index);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write;

    use super::*;

    #[test]
    fn idle_connections_are_dropped_and_keep_no_request_out() {
        let directory = tempfile::TempDir::new().unwrap();
        let path = directory.path().join("socket");
        let socket = StepSocket::bind(&path).unwrap();
        let echo = |stream: &UnixStream, line: &[u8]| {
            send_first_reply(stream, &json!(String::from_utf8_lossy(line)));
            Ok(())
        };
        socket.serve("test", echo).unwrap();
        let connect = || UnixStream::connect(&path).unwrap();

        let idle: Vec<UnixStream> = (0..2 * IDLE_CONNECTIONS_MAX).map(|_| connect()).collect();
        let mut caller = connect();
        caller.write_all(b"hel").unwrap();
        caller.write_all(b"lo\n").unwrap();
        assert_eq!(read_reply(&caller).unwrap(), "hello");

        for dropped in &idle[..=IDLE_CONNECTIONS_MAX] {
            assert_eq!(read_reply(dropped).unwrap(), json!({ "busy": true }));
        }

        let mut endless = connect();
        endless
            .write_all(&[b'x'; SOCKET_REQUEST_BYTES_MAX + 1])
            .unwrap();
        assert_eq!(
            read_reply(&endless).unwrap()["error"],
            "the request exceeds the limit of 64 KiB"
        );

        drop(socket);
        assert!(
            read_reply(idle.last().unwrap()).is_err(),
            "the thread ends with the socket"
        );
    }
}
