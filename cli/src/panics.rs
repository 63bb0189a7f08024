//! The panic hook: reports a panic as an error with a code, then exits.

use std::panic::PanicHookInfo;

use dagmar_daemon::panics;
use dagmar_raft_io::panic_context::{self, LogOperation};
use dagmar_standalone::corruption;
use dagmar_types::error::{Code, Error};

use crate::failure::Failure;
use crate::render::Screen;

/// Installs the hook. A panic that is not isolated ends the process at once, on any thread.
/// Acknowledged data is durable, and the supervisor kills the running tasks.
///
/// A panic while a log is being opened means damage: the storage engine panics on bad bytes.
pub fn install_panic_hook(as_json: bool) {
    panics::set_hook(move |info| {
        let error = match panic_context::current() {
            Some(LogOperation::Opening(directory)) => {
                let reason = "the storage engine cannot read it";
                corruption::store_directory_error(
                    &directory,
                    format!("{reason}: {}", panic_message(info)),
                )
            }
            Some(LogOperation::Applying(index)) => {
                internal_error(info).with_detail(format!("while applying entry {index} of the log"))
            }
            None => internal_error(info),
        };
        let exit = Failure::from(error).print_to_stderr(&Screen::plain(), as_json);
        std::process::exit(exit as i32);
    });
}

fn panic_message(info: &PanicHookInfo<'_>) -> String {
    panics::message(info.payload()).to_owned()
}

fn internal_error(info: &PanicHookInfo<'_>) -> Error {
    let location = info
        .location()
        .map_or_else(String::new, ToString::to_string);
    Error::new(
        Code::Internal,
        format!("internal error: {}", panic_message(info)),
    )
    .at(location)
    .with_detail("all acknowledged data is safe on disk")
    .with_help("report this error with the output of `dagmar version`, then run dagmar resume RUN")
}
