//! The inherited variables that are left out of every cache key.
//!
//! Reading a variable is not a system call, so the tracer cannot tell which ones a step has used,
//! and all of them count. The exceptions here identify a terminal, a login or a run. They differ
//! every time, so nothing would ever hit if they counted. Guarantee C23 says so to users.
//!
//! A pattern must not match a name that somebody might choose for a setting: `SSH_*` would hide
//! `SSH_HOST`, and `TERM_*` would hide `TERM_MONTHS`.

use super::key::matches;

/// `*` matches any text.
const SESSION_VARIABLES: &[&str] = &[
    // The shell. The directory of the step is in the key by itself.
    "PWD",
    "OLDPWD",
    "SHLVL",
    "_",
    "PS1",
    "DIRENV_*",
    "STARSHIP_SESSION_KEY",
    "STARSHIP_SHELL",
    // The terminal, to which a traced step is not connected.
    "TERM",
    "TERM_PROGRAM",
    "TERM_PROGRAM_VERSION",
    "TERM_SESSION_ID",
    "TERMINFO",
    "COLORTERM",
    "GPG_TTY",
    "MAKE_TERMOUT",
    "MAKE_TERMERR",
    "TMUX",
    "TMUX_*",
    "STY",
    "WINDOWID",
    "ALACRITTY_*",
    "GNOME_TERMINAL_*",
    "ITERM_*",
    "KITTY_INSTALLATION_DIR",
    "KITTY_LISTEN_ON",
    "KITTY_PID",
    "KITTY_PUBLIC_KEY",
    "KITTY_WINDOW_ID",
    "KONSOLE_*",
    "VSCODE_*",
    "WEZTERM_*",
    "WT_SESSION",
    "ZELLIJ",
    "ZELLIJ_*",
    // The Jupyter kernel.
    "JPY_PARENT_PID",
    "JPY_SESSION_NAME",
    // The login, and the addresses of its services.
    "SSH_AGENT_PID",
    "SSH_AUTH_SOCK",
    "SSH_CLIENT",
    "SSH_CONNECTION",
    "SSH_TTY",
    "DISPLAY",
    "WAYLAND_DISPLAY",
    "XAUTHORITY",
    "XDG_SESSION_*",
    "DBUS_SESSION_BUS_ADDRESS",
    "WSL_INTEROP",
    // systemd.
    "INVOCATION_ID",
    "JOURNAL_STREAM",
    "SYSTEMD_EXEC_PID",
    // Dagmar's settings, and the identifiers of runs and spans.
    "DAGMAR_*",
    "RUNNABLE_RETRY_RUN_ID",
    "TRACEPARENT",
    "TRACESTATE",
];

/// These variables have Dagmar's prefix, but hold values of the user.
const USER_VALUES: &str = "DAGMAR_VAR_*";

pub fn is_session_variable(name: &str) -> bool {
    if matches(USER_VALUES, name) {
        return false;
    }
    SESSION_VARIABLES
        .iter()
        .any(|pattern| matches(pattern, name))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_setting_with_a_similar_name_is_no_session_variable() {
        for name in ["SSH_TTY", "TERM_PROGRAM", "TMUX_PANE", "DAGMAR_LOG"] {
            assert!(is_session_variable(name), "{name}");
        }
        for name in ["SSH_HOST", "TERM_MONTHS", "PATH", "DAGMAR_VAR_stage"] {
            assert!(!is_session_variable(name), "{name}");
        }
    }
}
