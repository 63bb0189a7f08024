//! Reads the keys of a step that decide which worker may run it, and how soon.
//!
//! `resources` has the amounts that the step needs: of `memory`, of `gpus`, or of any custom
//! resource that workers offer. (`cpus` is read by the `retry_and_limits` module.) `requires` has
//! the labels that the worker must have, such as `zone: a`. `priority` orders the steps that
//! wait.

use dagmar_types::graph::{
    self, GPU_SHARE, GPUS, MEMORY, Placement, RESOURCE_NAME_RULE, WHOLE_GPU, amount_of,
    format_amount, is_resource_name, parse_bytes, parse_thousandths,
};
use dagmar_types::limits::{PLACEMENT_ENTRIES_MAX, PRIORITY_MAX};

use super::field_reader::{Field, Fields};
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::yaml::Scalar;

/// Resource names that users may try, with the correct ones. Names are looked up in lower case, so
/// the entry `("cpus", "cpus")` corrects `CPUs`.
const RESOURCE_ALIASES: [(&str, &str); 10] = [
    ("cpu", "cpus"),
    ("cpus", "cpus"),
    ("core", "cpus"),
    ("cores", "cpus"),
    ("gpu", "gpus"),
    ("gpus", "gpus"),
    ("mem", "memory"),
    ("memory", "memory"),
    ("ram", "memory"),
    ("memory_gb", "memory"),
];

/// Reads `requires` and `priority` of a step. Call this after [`read_amounts`], because resources
/// and labels share one limit, which is checked here.
pub(crate) fn read(step: &Fields<'_>, placement: &mut Placement, report: &mut Report<'_>) {
    if let Some(field) = step.get("requires") {
        read_labels(field, placement, report);
    }
    if let Some(priority) = step.get("priority") {
        placement.priority = read_priority(priority, report).unwrap_or_default();
    }

    let entries = placement.requires.len() + placement.amounts.len();
    if let Some(field) = step.get("requires").or(step.get("resources"))
        && entries > PLACEMENT_ENTRIES_MAX
    {
        let message = format!(
            "a step can have at most {PLACEMENT_ENTRIES_MAX} resources and labels (got {entries})"
        );
        report.error(DiagnosticCode::Number, field.key.span, message);
    }
}

/// Reads the resources besides CPUs.
pub(crate) fn read_amounts(
    resources: &Fields<'_>,
    placement: &mut Placement,
    report: &mut Report<'_>,
) {
    for field in resources.all() {
        let name = field.key.value;
        let amount = match name {
            "cpus" => continue,
            MEMORY => read_memory(field, report),
            // GPUs skip the capacity warning below, because `crate::places` later checks whether
            // this machine has enough of them.
            GPUS => {
                read_gpus(field, placement, report);
                continue;
            }
            // As elsewhere in a pipeline, `x-` keys are the user's own, and we ignore them.
            _ if name.starts_with("x-") => continue,
            _ => {
                if !check_resource_name(field, report) {
                    continue;
                }
                field.unsigned(0, u64::from(u32::MAX), report)
            }
        };

        // An amount of zero is not a requirement.
        let Some(amount) = amount.filter(|amount| *amount > 0) else {
            continue;
        };
        warn_if_unschedulable(field, amount, report);
        placement.amounts.push((name.to_owned(), amount));
    }
    placement.amounts.sort();
}

/// Returns whether the name of a custom resource is valid, and reports an error if not. An alias of
/// a built-in resource is rejected, because the step would wait for a resource that no worker has.
fn check_resource_name(field: Field<'_>, report: &mut Report<'_>) -> bool {
    let name = field.key.value;
    let lower = name.to_ascii_lowercase();
    if let Some((_, suggestion)) = RESOURCE_ALIASES.iter().find(|(word, _)| *word == lower) {
        let message = format!("unknown key `{}` in `resources`", sanitize(name));
        let help = format!("did you mean `{suggestion}`?");
        report
            .error(DiagnosticCode::UnknownKey, field.key.span, message)
            .help(help);
        return false;
    }

    if !is_resource_name(name) {
        let message = format!("invalid resource name `{}`", sanitize(name));
        report
            .error(DiagnosticCode::UnknownKey, field.key.span, message)
            .help(RESOURCE_NAME_RULE);
        return false;
    }
    true
}

/// Warns if the pipeline runs locally and this machine has less than `amount`.
fn warn_if_unschedulable(field: Field<'_>, amount: u64, report: &mut Report<'_>) {
    let name = field.key.value;
    let Some(capacity) = &report.capacity else {
        return;
    };

    let available = amount_of(&capacity.amounts, name);
    if available < amount {
        let requested = format_amount(name, amount);
        let available = format_amount(name, available);
        let message = format!("the step requests {requested}, but this machine has {available}");
        let help = "the step will wait indefinitely; lower the request";
        report
            .warning(DiagnosticCode::ExceedsCapacity, field.span(), message)
            .help(help);
    }
}

/// Reads `gpus`, which is either a number of whole GPUs or a share of one. The two are recorded as
/// different resources: `2` becomes 2 of [`GPUS`], and `0.25` becomes 250 of [`GPU_SHARE`], which
/// counts thousandths of a GPU.
fn read_gpus(field: Field<'_>, placement: &mut Placement, report: &mut Report<'_>) {
    let is_valid = |thousandths: &u64| *thousandths < WHOLE_GPU || is_whole_gpu_count(*thousandths);
    let parse = |scalar: Scalar<'_>| parse_thousandths(scalar.text).filter(is_valid);
    let expected = "a whole number, or a share from 0.001 to 0.999";
    let help = "for example, `2`, or `0.333` for a third of one GPU";
    let (name, amount) = match field.number(parse, expected, help, report) {
        None | Some(0) => return,
        Some(share @ ..WHOLE_GPU) => (GPU_SHARE, share),
        Some(thousandths) => (GPUS, thousandths / WHOLE_GPU),
    };
    placement.amounts.push((name.to_owned(), amount));
}

fn is_whole_gpu_count(thousandths: u64) -> bool {
    thousandths.is_multiple_of(WHOLE_GPU) && thousandths / WHOLE_GPU <= u64::from(u32::MAX)
}

fn read_memory(field: Field<'_>, report: &mut Report<'_>) -> Option<u64> {
    let parse = |scalar: Scalar<'_>| parse_bytes(scalar.text);
    let help = "use MB, GB or TB, or MiB, GiB or TiB for powers of 1024";
    field.number(parse, "a size such as `4GB`", help, report)
}

fn read_priority(field: Field<'_>, report: &mut Report<'_>) -> Option<i32> {
    if field.value.as_scalar().is_none() {
        return field.reject("an integer", report);
    }
    let is_valid = |number: &i32| (-PRIORITY_MAX..=PRIORITY_MAX).contains(number);
    let parse = |scalar: Scalar<'_>| scalar.text.parse().ok().filter(is_valid);
    let expected = format!("an integer from -{PRIORITY_MAX} to {PRIORITY_MAX}");
    field.number(parse, &expected, "higher priorities run first", report)
}

fn read_labels(field: Field<'_>, placement: &mut Placement, report: &mut Report<'_>) {
    let Some(map) = field.map(report) else { return };
    for (key, value) in map.iter() {
        let Some(text) = Field { key, value }.text(report) else {
            continue;
        };
        if !is_resource_name(key.value) {
            report.invalid(
                DiagnosticCode::UnknownKey,
                "label name",
                key,
                RESOURCE_NAME_RULE,
            );
            continue;
        }
        if !graph::is_label_value(text.value) {
            let message = format!("invalid value for label `{}`", sanitize(key.value));
            let help = "a value has at most 255 bytes and no control characters, and is not `*`";
            report
                .error(DiagnosticCode::WrongType, text.span, message)
                .help(help);
            continue;
        }

        placement
            .requires
            .push((key.value.to_owned(), text.value.to_owned()));
    }
    placement.requires.sort();
}
