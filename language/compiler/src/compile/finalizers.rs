//! Validation of finalizers, and of cleanup steps that should be finalizers.
//!
//! A finalizer is a step whose `when` calls `always()` or `failure()`, like a `finally` block.
//! Unlike an `on_failure` handler, it does not mark the failure as handled.

use dagmar_types::graph::EdgeKind;

use super::links::{Link, Links, is_chain_link};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::StepSpec;

pub(super) fn check(steps: &[StepSpec<'_>], links: &Links, report: &mut Report<'_>) {
    for link in links.all() {
        // Implied terminals are not in `steps`, and any step may lead to one.
        let (Some(from), Some(to)) = (
            steps.get(link.from.0 as usize),
            steps.get(link.to.0 as usize),
        ) else {
            continue;
        };

        let from_name = sanitize(from.name.value);
        let to_name = sanitize(to.name.value);
        let keyword = link.kind.keyword();
        let (message, help) = if is_chain_link(link) && to.is_finalizer() {
            (
                format!("the finalizer `{to_name}` cannot be the `{keyword}` of `{from_name}`"),
                "remove this key: finalizers run automatically, and an `on_failure` would hide the \
                 failure",
            )
        } else if is_chain_link(link) && from.is_finalizer() && !to.kind.is_terminal() {
            (
                format!("`{keyword}` of the finalizer `{from_name}` must be `success` or `fail`"),
                "to run a step after a finalizer, give it `when: always()` and `needs`",
            )
        } else if !is_chain_link(link) && from.is_finalizer() && !to.is_finalizer() {
            (
                format!("`{to_name}` cannot depend on the finalizer `{from_name}`"),
                "a finalizer runs after all other steps, so only another finalizer can depend on it",
            )
        } else {
            continue;
        };

        report
            .error(DiagnosticCode::Finalizer, link.span, message)
            .help(help);
    }
    report_masked_failure(steps, links, report);
}

/// Warns if `next` and `on_failure` lead to the same step, because that masks the failure.
fn report_masked_failure(steps: &[StepSpec<'_>], links: &Links, report: &mut Report<'_>) {
    let is_handler = |link: &&Link| link.kind == EdgeKind::OnFailure;
    for handler in links.all().iter().filter(is_handler) {
        let Some(to) = steps.get(handler.to.0 as usize) else {
            continue;
        };
        let has_same_target = |link: &Link| link.kind == EdgeKind::Next && link.to == handler.to;
        if to.kind.is_terminal()
            || to.is_finalizer()
            || !links.outgoing(handler.from).iter().any(has_same_target)
        {
            continue;
        }

        let from = &steps[handler.from.0 as usize];
        let to = sanitize(to.name.value);
        let from = sanitize(from.name.value);
        let message = format!(
            "a failure of `{from}` is hidden, because `{to}` is both its `next` and its \
             `on_failure`"
        );
        let help = format!(
            "if `{to}` only cleans up or notifies, give it `when: always()` and remove both keys"
        );
        report
            .warning(DiagnosticCode::MaskedFailure, handler.span, message)
            .help(help);
    }
}
