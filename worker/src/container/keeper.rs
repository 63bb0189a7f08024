//! The keeper of a container: a process that removes it if the client dies.
//!
//! The keeper reads a pipe whose other end only the client holds. It has the marks of the trial, so
//! that the supervisor waits for it before it reports the end of the trial.

use std::io::{self, Read, Write};
use std::os::unix::process::CommandExt;
use std::process::{Child, Stdio};

use dagmar_supervisor::family::KEEPER;

use super::ARGUMENT;
use super::engine::Engine;
use crate::tenant;

/// The second argument of a keeper; the name of the container follows.
pub const ARGUMENT_OF_KEEPER: &str = "keep";

pub struct Keeper(Child);

impl Keeper {
    pub fn start(container: &str) -> io::Result<Keeper> {
        let child = tenant::command("/proc/self/exe")
            .arg0(KEEPER)
            .args([ARGUMENT, ARGUMENT_OF_KEEPER, container])
            // A signal to the group of the client does not reach it.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        Ok(Keeper(child))
    }

    /// Ends the keeper: its container is removed.
    pub fn release(mut self) {
        let told = self.0.stdin.take().map(|mut pipe| pipe.write_all(b"."));
        if matches!(told, Some(Ok(()))) {
            let _ = self.0.wait();
        }
    }
}

/// Waits for the end of the client, and removes its container unless the client did.
pub async fn keep(container: &str) {
    let mut told = Vec::new();
    let _ = io::stdin().read_to_end(&mut told);
    if told.is_empty()
        && let Ok(engine) = Engine::connect().await
    {
        engine.remove(container).await;
    }
}
