//! How the graph records the command of `dagmar run --cache -- COMMAND`.
//!
//! Such a command is attached to the standard streams of whoever called Dagmar. What those streams
//! are can change its result, so they are part of its task. The record grants no access to any
//! stream: without that caller, as in a retry, the task runs like any other.

use super::wire;

/// The standard streams with which a command was called.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AttachedStreams {
    pub input: CommandInput,
    /// Whether stdout and stderr lead to the same place. The command then gets one pipe for both,
    /// since only that keeps their order.
    pub is_merged: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum CommandInput {
    /// There is nothing to read, as with `/dev/null`.
    Empty,
    /// The result is cached only if the command does not read from it.
    Terminal,
    /// A pipe or an open file. Its data is not recorded, so the result is never cached.
    Redirected,
}

impl CommandInput {
    pub fn as_str(self) -> &'static str {
        match self {
            CommandInput::Empty => "empty",
            CommandInput::Terminal => "terminal",
            CommandInput::Redirected => "redirected",
        }
    }
}

impl AttachedStreams {
    pub(super) fn to_wire(self) -> wire::AttachedStreams {
        wire::AttachedStreams {
            terminal_input: self.input == CommandInput::Terminal,
            redirected_input: self.input == CommandInput::Redirected,
            merged_output: self.is_merged,
        }
    }

    pub(super) fn from_wire(message: wire::AttachedStreams) -> Self {
        let input = if message.redirected_input {
            CommandInput::Redirected
        } else if message.terminal_input {
            CommandInput::Terminal
        } else {
            CommandInput::Empty
        };
        AttachedStreams {
            input,
            is_merged: message.merged_output,
        }
    }
}
