//! Remembers, for each deployed pipeline, why the launcher has last failed to start a run of it.
//! The API and the metrics show these errors. They are only in the leader's memory.

use std::sync::Arc;

use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use parking_lot::Mutex;

#[derive(Debug, Default)]
pub struct LaunchErrors(Mutex<SortedMap<Arc<str>, Error>>);

impl LaunchErrors {
    /// Replaces the pipeline's error, and returns a message to report if the error code is new.
    /// Texts are not compared, since they may have numbers that change with every attempt.
    pub fn record(&self, pipeline: &Arc<str>, error: &Error) -> Option<String> {
        let message = format!("cannot start a run of {pipeline}: {error}");
        let previous = self
            .0
            .lock()
            .insert(pipeline.clone(), Error::new(error.code, &message));
        previous
            .is_none_or(|previous| previous.code != error.code)
            .then_some(message)
    }

    pub fn message(&self, pipeline: &str) -> Option<String> {
        self.0
            .lock()
            .get(pipeline)
            .map(|error| error.message.clone())
    }

    pub fn remove(&self, pipeline: &str) {
        self.0.lock().remove(pipeline);
    }

    pub fn clear(&self) {
        self.0.lock().clear();
    }
}

#[cfg(test)]
mod tests {
    use dagmar_types::error::Code;

    use super::*;

    #[test]
    fn each_kind_of_error_is_reported_once_and_the_latest_text_is_shown() {
        let errors = LaunchErrors::default();
        let is_reported = |pipeline: &str, code, text: &str| {
            errors
                .record(&pipeline.into(), &Error::new(code, text))
                .is_some()
        };

        assert!(is_reported("etl", Code::Busy, "10 runs wait"));
        assert!(!is_reported("etl", Code::Busy, "11 runs wait"));
        assert!(
            errors
                .message("etl")
                .is_some_and(|text| text.ends_with("11 runs wait"))
        );
        assert!(is_reported("train", Code::Busy, "11 runs wait"));
        assert!(is_reported("etl", Code::Storage, "the disk is full"));

        errors.remove("etl");
        assert!(is_reported("etl", Code::Storage, "the disk is full"));
    }
}
