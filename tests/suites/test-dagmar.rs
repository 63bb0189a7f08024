//! The program `dagmar`, as tests with real processes start it.

use std::env;
use std::process::ExitCode;

use dagmar_suites::project_mark::ProjectMark;

fn main() -> ExitCode {
    if let Ok(directory) = env::current_dir()
        && let Some(mark) = ProjectMark::of_directory(&directory)
    {
        mark.apply_to_this_process();
    }
    dagmar_cli::main()
}
