//! The panic hook: reports a panic as an error with a code, then exits.

use std::panic::PanicHookInfo;

use dagmar_common::error::{Code, Error};
use dagmar_coordinator::raft::panic_context::{self, LogOperation};
use dagmar_daemon::panics;

use crate::failure::Failure;
use crate::render::Screen;
use dagmar_standalone::damage;

/// Installs the hook. A panic that is not isolated ends the process at once, on any thread.
/// Acknowledged data is durable, and the supervisor kills the running tasks.
///
/// A panic while a log is being opened means damage: the storage engine panics on bad bytes.
pub fn install_panic_hook(as_json: bool) {
    panics::set_hook(move |info| {
        let error = match panic_context::here() {
            Some(LogOperation::Opening(directory)) => {
                let why = "the storage engine cannot read it";
                damage::store_directory_error(&directory, format!("{why}: {}", said(info)))
            }
            Some(LogOperation::Applying(index)) => {
                fault(info).with_detail(format!("while applying entry {index} of the log"))
            }
            None => fault(info),
        };
        let exit = Failure::from(error).tell(&Screen::plain(), as_json);
        std::process::exit(exit as i32);
    });
}

fn said(info: &PanicHookInfo<'_>) -> String {
    panics::message(info.payload()).to_owned()
}

fn fault(info: &PanicHookInfo<'_>) -> Error {
    let place = info.location().map_or_else(String::new, ToString::to_string);
    Error::new(Code::Internal, format!("internal error: {}", said(info)))
        .at(place)
        .with_detail("acknowledged data is on disk")
        .with_help("report this text and `dagmar version`; then dagmar resume RUN")
}
