//! Validation of closing steps (finalizers), and of cleanup steps that should be closing steps.

use dagmar_common::graph::EdgeKind;

use super::chains::{is_chain_link, word};
use super::links::{Link, Links};
use crate::diagnostic::{Code, PendingDiagnostic, Report, shown};
use crate::spec::StepSpec;

pub(super) fn check(steps: &[StepSpec<'_>], links: &Links, report: &mut Report<'_>) {
    for link in links.all() {
        let (Some(from), Some(to)) =
            (steps.get(link.from.0 as usize), steps.get(link.to.0 as usize))
        else {
            continue;
        };
        let (from_name, to_name) = (shown(from.name.value), shown(to.name.value));
        let way = word(link.kind);
        let (message, help) = match (from.closes(), to.closes()) {
            (_, true) if is_chain_link(link) => (
                format!(
                    "`{to_name}` runs at the end by itself; `{way}` of `{from_name}` cannot \
                     lead to it"
                ),
                "leave it out: an `on_failure` to a clean-up would turn a broken run green",
            ),
            (true, _) if is_chain_link(link) && !to.kind.is_terminal() => (
                format!(
                    "`{from_name}` runs at the end; its `{way}` can only be `success` or `fail`"
                ),
                "let the other step need this one, and run at the end as well",
            ),
            (true, false) if !is_chain_link(link) => (
                format!("`{to_name}` waits for `{from_name}`, which runs at the end"),
                "only a step that runs at the end itself can: `when: always()`",
            ),
            _ => continue,
        };
        report.add(PendingDiagnostic::error(Code::Closing, link.span, message).help(help));
    }
    report_masked_failure(steps, links, report);
}

/// Warns if `next` and `on_failure` lead to the same step, because that masks the failure.
fn report_masked_failure(steps: &[StepSpec<'_>], links: &Links, report: &mut Report<'_>) {
    let follows = |one: &&Link| one.kind == EdgeKind::OnFailure;
    for handler in links.all().iter().filter(follows) {
        let Some(to) = steps.get(handler.to.0 as usize) else { continue };
        let leads_here = |link: &Link| link.kind == EdgeKind::Next && link.to == handler.to;
        if to.kind.is_terminal() || to.closes() || !links.of(handler.from).iter().any(leads_here) {
            continue;
        }
        let (from, to) = (&steps[handler.from.0 as usize], shown(to.name.value));
        let from = shown(from.name.value);
        let message =
            format!("a failure of `{from}` counts as handled by `{to}`, which always runs");
        let diagnostic = PendingDiagnostic::warning(Code::MaskedFailure, handler.span, message);
        report.add(diagnostic.help(format!(
            "if `{to}` only cleans up or tells, write `when: always()` in it instead of both ways"
        )));
    }
}
