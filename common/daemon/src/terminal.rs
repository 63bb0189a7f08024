//! Temporary changes to the mode of the terminal.

use std::io::stdin;

use rustix::termios::{OptionalActions, Termios, tcgetattr, tcsetattr};

/// Restores the mode of the terminal on stdin when it is dropped.
pub struct TerminalGuard(Termios);

impl TerminalGuard {
    /// Changes the mode. Returns None if stdin is not a terminal.
    pub fn change(edit: impl FnOnce(&mut Termios)) -> Option<TerminalGuard> {
        let original = tcgetattr(stdin()).ok()?;
        let mut mode = original.clone();
        edit(&mut mode);
        tcsetattr(stdin(), OptionalActions::Now, &mode).ok()?;
        Some(TerminalGuard(original))
    }
}

impl Drop for TerminalGuard {
    fn drop(&mut self) {
        // If the terminal is gone, there is nothing to restore.
        let _ = tcsetattr(stdin(), OptionalActions::Now, &self.0);
    }
}
