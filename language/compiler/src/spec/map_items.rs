//! The keys of a map that define its items, and how many of them may fail.
//!
//! A map runs its branch once per item. Items come from a parameter (`iterate_on: cities`), or are
//! all combinations of several lists (`matrix: {rate: [1, 2], city: $cities}`).

use std::collections::HashMap;

use dagmar_types::artifact::PathPattern;
use dagmar_types::graph::{
    Dimension, DimensionValues, FailureAllowance, ItemFill, ItemSource, MapItems,
};

use super::arguments;
use super::composite::{CompositeReader, read_parameter_name};
use super::field_reader::{Field, Fields, describe_value};
use super::parameter::check_parameter_name;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::yaml::{View, to_value};

/// The parameters that a map reads.
type UsedParameters<'t> = Vec<Spanned<&'t str>>;

pub(super) fn read<'t>(
    map: &CompositeReader<'_, 't>,
    report: &mut Report<'_>,
) -> Option<(MapItems, UsedParameters<'t>)> {
    let fields = map.fields;
    let mut used_parameters = Vec::new();
    let matrix = fields.get("matrix");
    let batch = fields.get("batch");
    let source = match (matrix, fields.get("iterate_on")) {
        (Some(matrix), Some(list)) => {
            let message = "`iterate_on` and `matrix` cannot be combined";
            report
                .error(DiagnosticCode::SynonymousKeys, matrix.key.span, message)
                .note(list.key.span, "`iterate_on` is set here")
                .help("make the list a key of the matrix");
            None
        }
        (Some(matrix), None) => {
            read_matrix(matrix, &mut used_parameters, report).map(ItemSource::Matrix)
        }
        (None, _) => {
            let name = map
                .required("iterate_on", report)
                .and_then(|field| read_parameter_name(field, report));
            used_parameters.extend(name);
            name.map(|name| ItemSource::Parameter(name.value.to_owned()))
        }
    };

    // The keys of a matrix already name the parts of an item, so `iterate_as` is optional there. A
    // batch is a list of items, and needs a name.
    let item_field = if matrix.is_some() && batch.is_none() {
        fields.get("iterate_as")
    } else {
        map.required("iterate_as", report)
    };

    let iterate_as = item_field
        .and_then(|field| read_parameter_name(field, report))
        .map(|name| name.value.to_owned());
    let glob = fields
        .text("glob", report)
        .and_then(|glob| check_glob(glob, report));
    let batch = batch
        .and_then(|field| field.unsigned(1, u32::MAX.into(), report))
        .map(|size| size as u32);
    let stream = read_stream(fields, report);
    let fill = read_fill(fields, stream, report);

    // Only an invalid source discards the map. After any other error it is kept, so that later
    // stages still check its branch.
    Some((
        MapItems {
            source: source?,
            glob,
            batch,
            iterate_as,
            stream,
            fill,
        },
        used_parameters,
    ))
}

fn read_stream(fields: &Fields<'_>, report: &mut Report<'_>) -> bool {
    if fields.boolean("stream", report) != Some(true) {
        return false;
    }
    let conflicts = [
        ("matrix", "let the producer yield the combinations"),
        ("glob", "let the producer yield the files"),
        ("index_as", "make the index a part of each item"),
    ];
    for (key, remedy) in conflicts {
        if let Some(field) = fields.non_empty(key) {
            let message = format!("`stream` and `{key}` cannot be combined");
            report
                .error(DiagnosticCode::Stream, field.key.span, message)
                .help(format!("{remedy}, or remove `stream`"));
        }
    }
    true
}

fn read_fill(fields: &Fields<'_>, is_stream: bool, report: &mut Report<'_>) -> Option<ItemFill> {
    let field = fields.get("fill")?;
    if !is_stream {
        report
            .error(
                DiagnosticCode::Stream,
                field.key.span,
                "`fill` needs `stream: true`",
            )
            .help(
                "set both on the map that iterates over the results of a map with `allow_failures`",
            );
        return None;
    }
    Some(ItemFill {
        // `compile::streams` puts the other map's `failures_as` here, once the edges are known.
        failures: FailureAllowance::DEFAULT_FAILURES_AS.to_owned(),
        value: arguments::read_entry("fill", field, report)?,
    })
}

fn read_matrix<'t>(
    matrix: Field<'t>,
    used_parameters: &mut UsedParameters<'t>,
    report: &mut Report<'_>,
) -> Option<Vec<Dimension>> {
    let keys = matrix.map(report)?;
    if keys.is_empty() {
        report.error(DiagnosticCode::Empty, matrix.key.span, "`matrix` is empty");
        return None;
    }

    // Continue after an invalid key, so that all errors are reported.
    let mut dimensions = Vec::new();
    let mut is_valid = true;
    for (key, value) in keys.iter() {
        is_valid &= check_parameter_name(key, report);
        match read_values(Field { key, value }, used_parameters, report) {
            Some(values) => dimensions.push(Dimension {
                key: key.value.to_owned(),
                values,
            }),
            None => is_valid = false,
        }
    }
    is_valid.then_some(dimensions)
}

fn read_values<'t>(
    field: Field<'t>,
    used_parameters: &mut UsedParameters<'t>,
    report: &mut Report<'_>,
) -> Option<DimensionValues> {
    match field.value.view() {
        View::List(_) => to_value(field.value, report).map(DimensionValues::List),
        View::Scalar(scalar) if scalar.text.starts_with('$') => {
            let name = Spanned {
                value: &scalar.text[1..],
                span: scalar.span,
            };
            used_parameters.push(name);
            check_parameter_name(name, report)
                .then(|| DimensionValues::Parameter(name.value.to_owned()))
        }
        _ => field.reject("a list, or a parameter such as `$rates`", report),
    }
}

fn check_glob(glob: Spanned<&str>, report: &mut Report<'_>) -> Option<String> {
    if let Err(reason) = PathPattern::validate(glob.value) {
        let message = format!("invalid path pattern `{}`: {reason}", sanitize(glob.value));
        let help = "use a pattern relative to the directory, such as `*.csv` or `**/*.jpg`";
        report
            .error(DiagnosticCode::CatalogPath, glob.span, message)
            .help(help);
        return None;
    }
    Some(glob.value.to_owned())
}

/// The keys of `matrix`, `iterate_as` and `index_as` each name a parameter of the branch. Rejects a
/// name that is used twice.
pub(super) fn reject_duplicate_names(fields: &Fields<'_>, report: &mut Report<'_>) {
    let matrix = fields.get("matrix").and_then(|field| field.value.as_map());
    let keys = matrix.into_iter().flat_map(|keys| keys.iter());
    let mut seen: HashMap<_, _> = keys
        .map(|(key, _)| (key.value, ("a key of `matrix`", key.span)))
        .collect();
    for (key, owner) in [("iterate_as", "`iterate_as`"), ("index_as", "`index_as`")] {
        let Some(View::Scalar(name)) = fields.non_empty(key).map(|field| field.value.view()) else {
            continue;
        };
        if let Some((first, span)) = seen.insert(name.text, (owner, name.span)) {
            let message = format!(
                "{first} and {owner} are both set to `{}`",
                sanitize(name.text)
            );
            report
                .error(DiagnosticCode::Declaration, name.span, message)
                .note(span, "also used here")
                .help("rename one of them");
        }
    }
}

pub(super) fn read_allowance(
    fields: &Fields<'_>,
    report: &mut Report<'_>,
) -> Option<FailureAllowance> {
    let failures_as = fields.get("failures_as");
    let Some(field) = fields.get("allow_failures") else {
        if let Some(failures_as) = failures_as
            && !fields.has_misspelling_of("allow_failures")
        {
            let message = "`failures_as` needs `allow_failures`";
            let help = "add `allow_failures: all`, or the number of items that may fail";
            report
                .error(DiagnosticCode::MissingKey, failures_as.key.span, message)
                .help(help);
        }
        return None;
    };

    let is_unlimited = matches!(field.value.view(), View::Scalar(scalar) if scalar.text == "all");
    let max = match field.value.view() {
        View::Invalid => return None,
        View::Scalar(scalar) => scalar.unsigned().and_then(|max| u32::try_from(max).ok()),
        View::List(_) | View::Map(_) => None,
    };
    let is_valid = is_unlimited || max.is_some();
    if !is_valid {
        let found = describe_value(field.value);
        let message = format!("`allow_failures` must be a number of items or `all`, found {found}");
        report.error(DiagnosticCode::Number, field.span(), message);
    }

    let name = failures_as
        .and_then(|field| read_parameter_name(field, report))
        .map_or(FailureAllowance::DEFAULT_FAILURES_AS, |name| name.value);
    is_valid.then(|| FailureAllowance {
        max,
        failures_as: name.to_owned(),
    })
}
