//! Messages for the user that are not the result of a call.

use std::fmt::Display;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeLevel {
    /// Progress, which `--quiet` hides.
    Info,
    Warning,
}

type Handler = dyn Fn(NoticeLevel, &str) + Send + Sync;

/// Where a service sends its notices. Libraries never print; by default notices are dropped.
#[derive(Clone, Default)]
pub struct Notices(Option<Arc<Handler>>);

impl Notices {
    pub fn new(handler: impl Fn(NoticeLevel, &str) + Send + Sync + 'static) -> Self {
        Notices(Some(Arc::new(handler)))
    }

    /// The same receiver, for warnings only.
    pub fn warnings_only(&self) -> Notices {
        let inner = self.clone();
        Notices::new(move |level, message| {
            if level == NoticeLevel::Warning {
                inner.warn(message);
            }
        })
    }

    pub fn info(&self, message: impl Display) {
        self.send(NoticeLevel::Info, &message);
    }

    pub fn warn(&self, message: impl Display) {
        self.send(NoticeLevel::Warning, &message);
    }

    fn send(&self, level: NoticeLevel, message: &dyn Display) {
        if let Some(handler) = &self.0 {
            handler(level, &message.to_string());
        }
    }
}
