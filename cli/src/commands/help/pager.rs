//! Shows a long text of `dagmar help` in the user's `$PAGER`, or prints it if that is not possible.

use std::io::{ErrorKind, Write};
use std::process::{Command, Stdio};

use crate::terminal::{self, stdout};

/// Shows text in the user's pager if stdout is a terminal.
pub fn show(text: &str) -> Result<(), std::io::Error> {
    if !terminal::is_stdout_terminal() {
        return print(text);
    }
    let pager = std::env::var("PAGER")
        .ok()
        .filter(|pager| !pager.is_empty())
        .unwrap_or_else(|| "less".to_owned());
    let mut command = Command::new("/bin/sh");
    command.args(["-c", &pager]).stdin(Stdio::piped());
    if std::env::var_os("LESS").is_none() {
        // Make `less` exit immediately if the text fits on one screen.
        command.env("LESS", "FRX");
    }

    let mut child = command.spawn()?;
    let written = child
        .stdin
        .take()
        .map_or(Ok(()), |mut pipe| pipe.write_all(text.as_bytes()));
    let status = child.wait()?;
    match written {
        // The user quit the pager before the end.
        Err(error) if error.kind() == ErrorKind::BrokenPipe && status.success() => Ok(()),
        Ok(()) if status.success() => Ok(()),
        // The pager has failed, perhaps because it is not installed.
        _ => print(text),
    }
}

fn print(text: &str) -> Result<(), std::io::Error> {
    let mut out = stdout();
    out.write_all(text.as_bytes())?;
    out.flush()
}
