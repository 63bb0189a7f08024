//! Properties of an output stream: terminal or not, width, symbols and colours.

use std::ffi::OsString;
use std::io::IsTerminal;

use anstyle::{AnsiColor, Style};
use dagmar_run_log::{NodeStatus, RunStatus};

use crate::options::ColorChoice;
use crate::terminal;

/// Narrower terminals are treated as this wide, and wrap.
const WIDTH_MIN: usize = 20;
const DEFAULT_WIDTH: usize = 80;
const DEFAULT_HEIGHT: usize = 24;

/// Properties of one output stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Screen {
    /// Whether lines can be redrawn: a terminal that is not dumb.
    pub(crate) is_live: bool,
    pub(crate) has_color: bool,
    /// Whether characters outside ASCII, such as `✓`, can be shown.
    pub(crate) has_symbols: bool,
    pub(crate) width: usize,
    pub(crate) height: usize,
}

/// A state as symbol, word and colour; colour alone never carries meaning.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StatusMark {
    symbol: &'static str,
    ascii: &'static str,
    pub(crate) label: &'static str,
    color: Option<AnsiColor>,
}

impl Screen {
    pub fn stderr(color: ColorChoice) -> Self {
        Screen::of(&rustix::stdio::stderr(), color, &|name| {
            std::env::var_os(name)
        })
    }

    pub fn stdout(color: ColorChoice) -> Self {
        Screen::of(&rustix::stdio::stdout(), color, &|name| {
            std::env::var_os(name)
        })
    }

    fn of(
        stream: &(impl IsTerminal + std::os::fd::AsFd),
        color: ColorChoice,
        variable: &dyn Fn(&str) -> Option<OsString>,
    ) -> Self {
        let size = rustix::termios::tcgetwinsize(stream)
            .ok()
            .map(|size| (usize::from(size.ws_col), usize::from(size.ws_row)));
        Screen::detect(stream.is_terminal(), size, color, variable)
    }

    /// `size` is the width and height of the window, and `variable` reads an environment variable.
    fn detect(
        is_terminal: bool,
        size: Option<(usize, usize)>,
        color: ColorChoice,
        variable: &dyn Fn(&str) -> Option<OsString>,
    ) -> Self {
        let is_set = |name: &str| variable(name).is_some_and(|value| !value.is_empty());
        let is_forced = |name: &str| variable(name).is_some_and(|v| !v.is_empty() && v != "0");
        let is_dumb = variable("TERM").is_some_and(|term| term == "dumb");
        let locale = ["LC_ALL", "LC_CTYPE", "LANG"].into_iter().find_map(|name| {
            variable(name)
                .filter(|value| !value.is_empty())
                .map(|v| v.to_string_lossy().to_lowercase())
        });

        // A terminal without a window, as in some CI systems, reports a size of zero.
        let size = size.filter(|&(width, height)| width > 0 && height > 0);
        let (width, height) = size.unwrap_or((DEFAULT_WIDTH, DEFAULT_HEIGHT));
        let requested_width = variable("COLUMNS").and_then(|text| text.to_str()?.parse().ok());
        Screen {
            is_live: is_terminal && !is_dumb,
            has_color: match color {
                ColorChoice::Always => true,
                ColorChoice::Never => false,
                ColorChoice::Auto if is_set("NO_COLOR") => false,
                ColorChoice::Auto if is_forced("CLICOLOR_FORCE") || is_forced("FORCE_COLOR") => {
                    true
                }
                ColorChoice::Auto => is_terminal && !is_dumb,
            },
            // Without a locale, assume UTF-8, as other tools do.
            has_symbols: !is_dumb
                && locale.is_none_or(|locale| locale.contains("utf-8") || locale.contains("utf8")),
            width: requested_width.unwrap_or(width).max(WIDTH_MIN),
            height,
        }
    }

    /// A stream that is not a terminal: plain text, 80 columns.
    pub fn plain() -> Self {
        Screen {
            is_live: false,
            has_color: false,
            has_symbols: true,
            width: DEFAULT_WIDTH,
            height: DEFAULT_HEIGHT,
        }
    }

    pub fn symbol(&self, mark: StatusMark) -> String {
        let text = if self.has_symbols {
            mark.symbol
        } else {
            mark.ascii
        };
        match mark.color {
            Some(color) => self.paint(Style::new().fg_color(Some(color.into())), text),
            None => text.to_owned(),
        }
    }

    pub fn bold(&self, text: &str) -> String {
        self.paint(Style::new().bold(), text)
    }

    pub fn red(&self, text: &str) -> String {
        self.paint(
            Style::new().bold().fg_color(Some(AnsiColor::Red.into())),
            text,
        )
    }

    pub fn paint(&self, style: Style, text: &str) -> String {
        if !self.has_color {
            return text.to_owned();
        }
        let start = terminal::trusted(&style.to_string());
        let end = terminal::trusted(&format!("{style:#}"));
        format!("{start}{text}{end}")
    }
}

const fn mark(
    symbol: &'static str,
    ascii: &'static str,
    label: &'static str,
    color: Option<AnsiColor>,
) -> StatusMark {
    StatusMark {
        symbol,
        ascii,
        label,
        color,
    }
}

const DONE: StatusMark = mark("✓", "ok", "done", Some(AnsiColor::Green));
pub const CACHED: StatusMark = mark("✓", "ok", "cached", Some(AnsiColor::Green));
pub const STALE: StatusMark = mark("!", "STALE", "stale", Some(AnsiColor::Yellow));
const FAILED: StatusMark = mark("✗", "FAIL", "failed", Some(AnsiColor::Red));
const CANCELLED: StatusMark = mark("⊘", "canc", "cancelled", Some(AnsiColor::Yellow));
const RUNNING: StatusMark = mark("●", "run", "running", Some(AnsiColor::Blue));
const WAITING: StatusMark = mark("◐", "wait", "waiting", None);
const SKIPPED: StatusMark = mark("–", "skip", "skipped", None);
pub const QUEUED: StatusMark = mark("◐", "wait", "queued", None);
/// The run's process is gone; `resume` continues it.
pub const INTERRUPTED: StatusMark = mark("⏸", "intr", "interrupted", Some(AnsiColor::Yellow));

/// States of workers.
pub const READY: StatusMark = mark("✓", "ok", "ready", Some(AnsiColor::Green));
pub const DRAINING: StatusMark = mark("◐", "drain", "draining", Some(AnsiColor::Yellow));
pub const DISCONNECTED: StatusMark = mark("⏸", "disc", "disconnected", Some(AnsiColor::Yellow));
pub const NO_STORE: StatusMark = mark("!", "STORE", "no store", Some(AnsiColor::Red));
pub const UNHEALTHY: StatusMark = mark("!", "UNHEALTHY", "unhealthy", Some(AnsiColor::Red));
pub const EXCLUDED: StatusMark = mark("!", "EXCLUDED", "excluded", Some(AnsiColor::Yellow));
pub const LOST: StatusMark = mark("✗", "LOST", "lost", Some(AnsiColor::Red));

pub fn mark_of_run(status: RunStatus) -> StatusMark {
    match status {
        RunStatus::Running => RUNNING,
        RunStatus::Succeeded => DONE,
        RunStatus::Failed => FAILED,
        RunStatus::Cancelled => CANCELLED,
    }
}

pub fn mark_of_node(status: NodeStatus) -> StatusMark {
    match status {
        NodeStatus::Waiting | NodeStatus::Ready => WAITING,
        NodeStatus::Leased => RUNNING,
        NodeStatus::Succeeded => DONE,
        NodeStatus::Failed => FAILED,
        NodeStatus::Skipped => SKIPPED,
        NodeStatus::Cancelled => CANCELLED,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn screen(is_terminal: bool, color: ColorChoice, variables: &[(&str, &str)]) -> Screen {
        let size = is_terminal.then_some((120, 40));
        Screen::detect(is_terminal, size, color, &|name| {
            let found = variables.iter().find(|(key, _)| *key == name);
            found.map(|(_, value)| OsString::from(value))
        })
    }

    #[test]
    fn colour_follows_the_terminal_the_environment_and_the_flag() {
        use ColorChoice::{Always, Auto, Never};
        let check = |is_terminal, choice, variables: &[(&str, &str)], expected| {
            assert_eq!(
                screen(is_terminal, choice, variables).has_color,
                expected,
                "{variables:?}"
            );
        };

        check(true, Auto, &[], true);
        check(false, Auto, &[], false);
        check(true, Auto, &[("NO_COLOR", "1")], false);
        check(true, Auto, &[("NO_COLOR", "")], true);
        check(true, Auto, &[("TERM", "dumb")], false);
        check(false, Auto, &[("CLICOLOR_FORCE", "1")], true);
        check(false, Auto, &[("FORCE_COLOR", "0")], false);
        check(true, Never, &[("FORCE_COLOR", "1")], false);
        check(false, Always, &[("NO_COLOR", "1")], true);
    }

    #[test]
    fn a_dumb_terminal_or_another_encoding_gets_plain_words() {
        let plain = screen(true, ColorChoice::Auto, &[("LANG", "de_DE.ISO-8859-1")]);
        assert_eq!(
            terminal::shown(&plain.symbol(DONE)),
            "\u{1b}[32mok\u{1b}[0m"
        );
        assert!(!screen(true, ColorChoice::Auto, &[("TERM", "dumb")]).is_live);
        let utf8 = [("LC_ALL", "C.UTF-8"), ("NO_COLOR", "1")];
        assert_eq!(screen(true, ColorChoice::Auto, &utf8).symbol(DONE), "✓");
    }

    #[test]
    fn the_width_has_a_minimum() {
        let narrow = screen(true, ColorChoice::Auto, &[("COLUMNS", "1")]);
        assert_eq!((narrow.width, narrow.height), (WIDTH_MIN, 40));
        let unknown = Screen::detect(true, Some((0, 0)), ColorChoice::Auto, &|_| None);
        assert_eq!(
            (unknown.width, unknown.height),
            (DEFAULT_WIDTH, DEFAULT_HEIGHT)
        );
    }
}
