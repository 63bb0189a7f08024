//! Connects the user's terminal to an interactive shell in a step's container.
//!
//! `client` forwards the input with [`forward_stdin`], and polls [`size`] to resize the container's
//! terminal.

use std::io::{self, Read};
use std::pin::Pin;

use rustix::termios::tcgetwinsize;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::mpsc::unbounded_channel;

/// The largest chunk of input that is forwarded at once.
const CHUNK_BYTES: usize = 4_096;

#[derive(Clone, Copy, PartialEq, Eq)]
pub struct TerminalSize {
    pub(crate) rows: i32,
    pub(crate) columns: i32,
}

pub fn size() -> Option<TerminalSize> {
    let size = tcgetwinsize(io::stdin()).ok()?;
    Some(TerminalSize {
        rows: size.ws_row.into(),
        columns: size.ws_col.into(),
    })
}

/// Forwards stdin to the container until EOF.
pub async fn forward_stdin(mut input: Pin<Box<dyn AsyncWrite + Send>>) {
    let (sender, mut chunks) = unbounded_channel();
    let read = move || {
        let mut chunk = [0; CHUNK_BYTES];
        while let Ok(length @ 1..) = io::stdin().read(&mut chunk) {
            if sender.send(chunk[..length].to_vec()).is_err() {
                return;
            }
        }
    };

    // The read blocks even after the container has exited, so the runtime must not wait for it.
    let _ = std::thread::Builder::new()
        .name("stdin".to_owned())
        .spawn(read);
    while let Some(chunk) = chunks.recv().await {
        if input.write_all(&chunk).await.is_err() || input.flush().await.is_err() {
            return;
        }
    }
    let _ = input.shutdown().await;
}
