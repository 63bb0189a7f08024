//! Containers: a process for each, which the supervisor starts, stops and kills like any other.
//!
//! This *client* is the worker's program, executed again. It asks the engine for the container of
//! one trial, passes on its output, and ends with its exit code. A second process, the *keeper*,
//! removes the container if the client dies, whatever killed it. So a container never outlives its
//! client, and nothing else here has to know of containers.

mod client;
mod engine;
mod images;
mod keeper;
mod order;
mod terminal;

use std::ffi::OsString;
use std::path::Path;
use std::process::ExitCode;

pub use images::digests_here;
pub use order::{ContainerExecutor, Order};

use crate::executor::NOT_STARTED;

/// The first argument that makes a program the client of a container.
pub const ARGUMENT: &str = "__container";

/// Starts the best shell of an image. `$0` is the folder of the program `step`.
const SHELL: &str = r#"
PATH="$0:$PATH"; export PATH
if command -v bash >/dev/null 2>&1; then exec bash; else exec sh; fi"#;

/// The command line of a shell in the container of a step, and the command of the step in there.
/// `words` start the step; None if they start no container. `tools` has the program `step`.
pub fn shell(words: &[String], tools: &Path) -> Option<(Vec<String>, Vec<String>)> {
    let [_, argument, order, command @ ..] = words else { return None };
    let order: Order = serde_json::from_str(order).ok().filter(|_| argument == ARGUMENT)?;
    let order = Order { tools: Some(tools.to_owned()), ..order };
    let folder = tools.to_string_lossy().into_owned();
    let inside = ["/bin/sh", "-c", SHELL].map(str::to_owned).into_iter().chain([folder]);
    Some((order.words().into_iter().chain(inside).collect(), command.to_vec()))
}

/// Runs the client of a container, or its keeper.
pub fn main(mut arguments: impl Iterator<Item = OsString>) -> ExitCode {
    let Some(first) = arguments.next().and_then(|text| text.into_string().ok()) else {
        return ExitCode::from(2);
    };
    let runtime = match tokio::runtime::Builder::new_current_thread().enable_all().build() {
        Ok(runtime) => runtime,
        Err(error) => return refuse(&format!("cannot start: {error}")),
    };
    if first == keeper::ARGUMENT_OF_KEEPER {
        let name = arguments.next().unwrap_or_default();
        runtime.block_on(keeper::keep(&name.to_string_lossy()));
        return ExitCode::SUCCESS;
    }
    let words = arguments.map(|word| word.to_string_lossy().into_owned()).collect();
    let done = match serde_json::from_str(&first) {
        Ok(order) => runtime.block_on(client::run(&order, words)),
        Err(error) => Err(format!("its order cannot be read: {error}")),
    };
    match done {
        Ok(code) => ExitCode::from(code),
        Err(why) => refuse(&why),
    }
}

fn refuse(why: &str) -> ExitCode {
    eprintln!("dagmar: no container for this step: {why}");
    ExitCode::from(NOT_STARTED)
}
