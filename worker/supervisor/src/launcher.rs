//! How a launcher, such as the tracer, reports that it could not start the command of its task.
//!
//! An exit code cannot say that, because the command itself may exit with any code.

use std::fs::File;
use std::io::Write;

/// The kind of code identity that carries the errno. It never appears in a run log.
pub const NOT_STARTED: &str = "not-started";

/// Appends the report to the task's output file. If that fails, the task counts as having run.
pub fn report_not_started(errno: i32) {
    let Some(path) = std::env::var_os("DAGMAR_OUTPUT") else {
        return;
    };
    if let Ok(mut file) = File::options().append(true).create(true).open(path) {
        let line = format!("\n\u{1e}code {NOT_STARTED}=\"{errno}\"\n");
        let _ = file.write_all(line.as_bytes());
    }
}
