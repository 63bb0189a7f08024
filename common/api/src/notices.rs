//! Progress messages and warnings that a service emits while it handles a call.
//!
//! Library code sends them to [`Notices`], and the program that called it decides how to show them.
//! The CLI, for example, prints them on stderr.

use std::fmt::Display;
use std::sync::{Arc, Mutex, PoisonError};

use dagmar_types::collections::SortedSet;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeLevel {
    /// Progress, which `--quiet` hides.
    Info,
    Warning,
}

/// How far the upload of a `file` or `dir` parameter is.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DataProgress {
    pub parameter: String,
    pub done_bytes: u64,
    /// Excludes the files that are known to be stored already. It can grow between reports.
    pub total_bytes: u64,
    /// Whether the files are only hashed.
    pub is_dry_run: bool,
    /// True in the last report, also after an error.
    pub has_ended: bool,
}

type Handler = dyn Fn(NoticeLevel, &str) + Send + Sync;
type ProgressHandler = dyn Fn(&DataProgress) + Send + Sync;

/// Where a service sends its notices. Libraries never print; by default notices are dropped.
#[derive(Clone, Default)]
pub struct Notices {
    on_message: Option<Arc<Handler>>,
    on_progress: Option<Arc<ProgressHandler>>,
}

impl Notices {
    pub fn new(handler: impl Fn(NoticeLevel, &str) + Send + Sync + 'static) -> Self {
        Notices {
            on_message: Some(Arc::new(handler)),
            on_progress: None,
        }
    }

    /// Also receives the progress of uploads, a few times a second.
    pub fn with_progress(self, handler: impl Fn(&DataProgress) + Send + Sync + 'static) -> Self {
        Notices {
            on_progress: Some(Arc::new(handler)),
            ..self
        }
    }

    /// The same receiver, which gets each message only the first time.
    #[must_use]
    pub fn without_repeats(self) -> Notices {
        let Some(inner) = self.on_message.clone() else {
            return self;
        };
        let seen = Mutex::new(SortedSet::new());
        let filtered = Notices::new(move |level, message| {
            let mut seen = seen.lock().unwrap_or_else(PoisonError::into_inner);
            if seen.insert(message.to_owned()) {
                inner(level, message);
            }
        });
        Notices {
            on_progress: self.on_progress,
            ..filtered
        }
    }

    pub fn info(&self, message: impl Display) {
        self.send(NoticeLevel::Info, &message);
    }

    pub fn warn(&self, message: impl Display) {
        self.send(NoticeLevel::Warning, &message);
    }

    pub fn progress(&self, progress: &DataProgress) {
        if let Some(handler) = &self.on_progress {
            handler(progress);
        }
    }

    fn send(&self, level: NoticeLevel, message: &dyn Display) {
        if let Some(handler) = &self.on_message {
            handler(level, &message.to_string());
        }
    }
}
