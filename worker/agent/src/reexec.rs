//! Entry points for which the worker re-executes its own binary: the supervisor and step helpers.

use std::process::ExitCode;

use dagmar_environment::host::cgroups;
use dagmar_environment::local::attached::stand_in;
use dagmar_environment::python::virtual_environment;

/// Runs the program that the first argument names; None if it names none. Call this before anything
/// else in `main`.
pub fn dispatch() -> Option<ExitCode> {
    let mut arguments = std::env::args_os().skip(1);
    let first = arguments.next()?;
    match first.to_str()? {
        dagmar_supervisor::ARGUMENT => Some(dagmar_supervisor::main()),
        dagmar_tracer::ARGUMENT => Some(dagmar_tracer::main(arguments)),
        dagmar_tracer::attached::ARGUMENT => Some(dagmar_tracer::main_attached(arguments)),
        dagmar_tracer::fork::ARGUMENT => Some(dagmar_tracer::fork::main(arguments)),
        dagmar_tracer::fork_server::ARGUMENT => Some(dagmar_tracer::fork_server::main(arguments)),
        stand_in::ARGUMENT => Some(stand_in::main(arguments)),
        cgroups::RELEASE_ARGUMENT => Some(cgroups::release()),
        dagmar_environment::container::ARGUMENT => {
            Some(dagmar_environment::container::main(arguments))
        }
        dagmar_environment::container::traced::ARGUMENT => {
            Some(dagmar_environment::container::traced::main(arguments))
        }
        crate::executor::plugin::ARGUMENT => Some(crate::executor::plugin::main(arguments)),
        virtual_environment::ARGUMENT => Some(virtual_environment::main(arguments)),
        _ => None,
    }
}
