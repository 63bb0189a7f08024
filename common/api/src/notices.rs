//! Messages for the user that are not the result of a call.

use std::fmt::Display;
use std::sync::Arc;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum NoticeLevel {
    /// Progress, which `--quiet` hides.
    Info,
    Warning,
}

type Receiver = dyn Fn(NoticeLevel, &str) + Send + Sync;

/// Where a service sends its notices. Libraries never print; by default notices are dropped.
#[derive(Clone, Default)]
pub struct Notices(Option<Arc<Receiver>>);

impl Notices {
    pub fn new(receiver: impl Fn(NoticeLevel, &str) + Send + Sync + 'static) -> Self {
        Notices(Some(Arc::new(receiver)))
    }

    /// The same receiver, for warnings only.
    pub fn warnings(&self) -> Notices {
        let all = self.clone();
        Notices::new(move |level, message| {
            if level == NoticeLevel::Warning {
                all.warn(message);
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
        if let Some(receiver) = &self.0 {
            receiver(level, &message.to_string());
        }
    }
}
