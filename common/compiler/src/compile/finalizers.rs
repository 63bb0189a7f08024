//! Validation of finalizers, and of cleanup steps that should be finalizers.

use dagmar_common::graph::EdgeKind;

use super::chains::{edge_keyword, is_chain_link};
use super::links::{Link, Links};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::spec::StepSpec;

pub(super) fn check(steps: &[StepSpec<'_>], links: &Links, report: &mut Report<'_>) {
    for link in links.all() {
        let (Some(from), Some(to)) =
            (steps.get(link.from.0 as usize), steps.get(link.to.0 as usize))
        else {
            continue;
        };
        let (from_name, to_name) = (sanitize(from.name.value), sanitize(to.name.value));
        let keyword = edge_keyword(link.kind);
        let (message, help) = match (from.is_finalizer(), to.is_finalizer()) {
            (_, true) if is_chain_link(link) => (
                format!(
                    "`{to_name}` runs at the end by itself; `{keyword}` of `{from_name}` cannot \
                     lead to it"
                ),
                "leave it out: an `on_failure` to a clean-up would turn a broken run green",
            ),
            (true, _) if is_chain_link(link) && !to.kind.is_terminal() => (
                format!(
                    "`{from_name}` runs at the end; its `{keyword}` can only be `success` or `fail`"
                ),
                "let the other step need this one, and run at the end as well",
            ),
            (true, false) if !is_chain_link(link) => (
                format!("`{to_name}` waits for `{from_name}`, which runs at the end"),
                "only a step that runs at the end itself can: `when: always()`",
            ),
            _ => continue,
        };
        report.error(DiagnosticCode::Finalizer, link.span, message).help(help);
    }
    report_masked_failure(steps, links, report);
}

/// Warns if `next` and `on_failure` lead to the same step, because that masks the failure.
fn report_masked_failure(steps: &[StepSpec<'_>], links: &Links, report: &mut Report<'_>) {
    let is_handler = |link: &&Link| link.kind == EdgeKind::OnFailure;
    for handler in links.all().iter().filter(is_handler) {
        let Some(to) = steps.get(handler.to.0 as usize) else { continue };
        let has_same_target = |link: &Link| link.kind == EdgeKind::Next && link.to == handler.to;
        if to.kind.is_terminal()
            || to.is_finalizer()
            || !links.outgoing(handler.from).iter().any(has_same_target)
        {
            continue;
        }
        let (from, to) = (&steps[handler.from.0 as usize], sanitize(to.name.value));
        let from = sanitize(from.name.value);
        let message =
            format!("a failure of `{from}` counts as handled by `{to}`, which always runs");
        let help = format!(
            "if `{to}` only cleans up or tells, write `when: always()` in it instead of both ways"
        );
        report.warning(DiagnosticCode::MaskedFailure, handler.span, message).help(help);
    }
}
