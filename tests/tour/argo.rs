//! Workflows for Argo give the run log of a local run.

use crate::support::argo_controller::Phase;
use crate::support::export::{
    COMPOSITES, HANDLED_FAILURE, UNHANDLED_FAILURE, VALUES_AND_FILES, assert_same_as_local,
};

#[test]
fn argo_steps_pass_values_and_files() {
    assert_eq!(
        assert_same_as_local(VALUES_AND_FILES, &[("day", "friday")]),
        Phase::Succeeded
    );
}

#[test]
fn composites_run_the_frames_that_a_local_run_has() {
    assert_eq!(assert_same_as_local(COMPOSITES, &[]), Phase::Succeeded);
}

#[test]
fn failures_lead_to_handlers_and_closing_steps() {
    assert_eq!(assert_same_as_local(HANDLED_FAILURE, &[]), Phase::Succeeded);
    assert_eq!(assert_same_as_local(UNHANDLED_FAILURE, &[]), Phase::Failed);
}
