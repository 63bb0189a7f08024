//! The `dagmar` binary.

use std::process::ExitCode;

fn main() -> ExitCode {
    dagmar_cli::main()
}
