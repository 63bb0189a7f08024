//! The panic policy: a panic ends the process at once, unless it happens inside [`isolate`].
//!
//! A daemon that has lost a thread would hang, so it is better restarted. But a panic that one run
//! or request causes would recur after every restart, so such work is isolated and fails alone.

use std::any::Any;
use std::cell::Cell;
use std::fmt;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind, resume_unwind};

use dagmar_types::error::{Code, Error};

#[cfg(panic = "abort")]
compile_error!("`isolate` needs panic = \"unwind\"; the hook ends the process for other panics");

thread_local! {
    static IS_ISOLATED: Cell<bool> = const { Cell::new(false) };
}

/// A panic that [`isolate`] caught.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Panicked {
    message: String,
}

impl Panicked {
    /// Continues the panic on this thread, which must be isolated too: the hook does not run again.
    pub fn resume(self) -> ! {
        resume_unwind(Box::new(self.message))
    }
}

impl fmt::Display for Panicked {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "internal error: {}", self.message)
    }
}

impl std::error::Error for Panicked {}

/// Runs `work` on this thread so that a panic fails the work and not the process.
///
/// After an error, the caller must discard whatever `work` may have left half changed. Threads that
/// `work` starts are not isolated.
pub fn isolate<T>(work: impl FnOnce() -> T) -> Result<T, Panicked> {
    // Calls can nest, so restore the previous value afterwards.
    let outer = IS_ISOLATED.replace(true);
    let result = catch_unwind(AssertUnwindSafe(work));
    IS_ISOLATED.set(outer);
    result.map_err(|payload| Panicked {
        message: message(&*payload).to_owned(),
    })
}

/// Whether this thread is inside [`isolate`].
pub fn is_isolated() -> bool {
    IS_ISOLATED.get()
}

/// Installs the panic hook. `exit` reports a panic that is not isolated and ends the process; if it
/// returns, the process aborts. Other threads would otherwise wait for the dead one for ever.
pub fn set_hook(exit: impl Fn(&PanicHookInfo<'_>) + Send + Sync + 'static) {
    std::panic::set_hook(Box::new(move |info| {
        if is_isolated() {
            let location = info.location().map(tracing::field::display);
            tracing::error!(location, "isolated a panic: {}", message(info.payload()));
            return;
        }
        exit(info);
        std::process::abort();
    }));
}

/// Installs the hook with the standard library's panic message. Every binary calls this first.
pub fn abort_unless_isolated() {
    set_hook(std::panic::take_hook());
}

/// The text of a panic.
pub fn message(payload: &(dyn Any + Send)) -> &str {
    let text = payload.downcast_ref::<&str>().copied();
    text.or_else(|| payload.downcast_ref::<String>().map(String::as_str))
        .unwrap_or("no message")
}

/// Like [`isolate`], for work that already returns an [`Error`]: a panic becomes an internal error.
pub fn isolated<T>(work: impl FnOnce() -> Result<T, Error>) -> Result<T, Error> {
    isolate(work).unwrap_or_else(|panicked| {
        Err(Error::new(Code::Internal, panicked.to_string())
            .with_help("report this error with the output of `dagmar version`"))
    })
}

#[cfg(test)]
mod tests {
    use std::os::unix::process::ExitStatusExt;
    use std::process::Command;

    use super::*;

    const IS_CHILD: &str = "DAGMAR_TEST_PANICS";

    /// The hook is global, so the test runs itself in a child process.
    #[test]
    fn only_isolated_panics_are_survived() {
        if std::env::var_os(IS_CHILD).is_some() {
            abort_unless_isolated();
            let outer = isolate(|| {
                assert!(isolate(|| panic!("inner")).is_err());
                panic!("outer {}", 1);
            });
            println!("survived {}", outer.unwrap_err());
            let _ = std::thread::spawn(|| panic!("not isolated")).join();
            println!("survived again");
            return;
        }

        let mut child = Command::new(std::env::current_exe().unwrap());
        child
            .args(["only_isolated_panics_are_survived", "--nocapture"])
            .env(IS_CHILD, "1");

        // A core dump must not land in the repository.
        let output = child.current_dir(std::env::temp_dir()).output().unwrap();
        let out = String::from_utf8_lossy(&output.stdout);
        assert!(
            out.contains("survived internal error: outer 1") && !out.contains("again"),
            "{out}"
        );
        assert_eq!(
            output.status.signal(),
            Some(rustix::process::Signal::ABORT.as_raw())
        );
    }
}
