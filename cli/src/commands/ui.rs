//! `dagmar ui`: serves the web UI for this directory or a cluster, until Ctrl-C.

use std::path::PathBuf;
use std::process::{Command, Stdio};

use clap::Args;
use dagmar_api::client::connection::{runtime_directory, write_private_file};
use dagmar_standalone::signals;
use dagmar_standalone::web_ui::UiServer;
use dagmar_types::error::Error;

use crate::exit::Exit;
use crate::failure::CommandResult;
use crate::session::{Session, print_line};

#[derive(Clone, Debug, Default, Args)]
pub struct UiArguments {
    /// Run or exported file to open [default: the overview]
    #[arg(value_name = "RUN|FILE", add = crate::completion::runs_and_files())]
    pub(crate) run: Option<String>,
    /// Port to listen on [default: any free port]
    #[arg(long, default_value_t = 0, hide_default_value = true)]
    port: u16,
    /// Print the URL without opening a browser
    #[arg(long)]
    no_browser: bool,
}

pub fn execute(session: &Session, arguments: &UiArguments) -> CommandResult {
    let target = arguments
        .run
        .as_deref()
        .map(|run| session.resolve(run))
        .transpose()?;
    let view = target.map_or_else(String::new, |target| format!("/run/{}", target.run));
    let interrupts = signals::listen();
    let server = UiServer::start(&*session.ui, arguments.port)?;
    let link = server.link(&view);
    print_line(&link)?;
    let redirect = if arguments.no_browser {
        None
    } else {
        open_browser(&link, server.address.port())
    };

    if redirect.is_none() {
        session.hint("open this URL in a browser on this machine");
    }
    session.hint("press Ctrl-C to stop the web UI; runs are not affected");

    // An error means that no signal handler is installed; the default action then ends the process.
    let _ = interrupts.recv();
    server.shutdown();
    Ok(Exit::Success)
}

/// Opens a browser if a display is available. The caller must keep the returned file, because the
/// browser reads it at some later time.
fn open_browser(link: &str, port: u16) -> Option<Redirect> {
    let has_display = ["DISPLAY", "WAYLAND_DISPLAY"]
        .iter()
        .any(|variable| std::env::var_os(variable).is_some());
    let program = if cfg!(target_os = "macos") {
        "open"
    } else if has_display {
        "xdg-open"
    } else {
        return None;
    };

    let redirect = Redirect::write(link, port)
        .inspect_err(|error| tracing::warn!("{error}"))
        .ok()?;
    let mut command = Command::new(program);
    command
        .arg(&redirect.0)
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.spawn().ok()?;
    Some(redirect)
}

/// A private file that redirects a browser to the link, and is removed on drop. The browser is
/// given this file instead of the link, because the link contains the token and any user can read
/// the arguments of a process.
struct Redirect(PathBuf);

impl Redirect {
    fn write(link: &str, port: u16) -> Result<Redirect, Error> {
        let path = runtime_directory()?.join(format!("ui-{port}.html"));
        let link = link.replace('&', "&amp;").replace('"', "&quot;");
        let html = format!(
            "<!doctype html>\n<meta charset=\"utf-8\">\n<title>Dagmar</title>\n\
             <meta http-equiv=\"refresh\" content=\"0;url={link}\">\n\
             <a href=\"{link}\">Open Dagmar</a>"
        );
        write_private_file(&path, &html)?;
        Ok(Redirect(path))
    }
}

impl Drop for Redirect {
    fn drop(&mut self) {
        // A leftover file is harmless: its token expires with this process.
        let _ = std::fs::remove_file(&self.0);
    }
}
