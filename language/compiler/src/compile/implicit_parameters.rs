//! The parameters that `partition` and `on.objects` declare.
//!
//! For example, a partition named `day` gives the pipeline `day`, `day_start` and `day_end` without
//! an entry under `parameters`.

use dagmar_types::graph::{Graph, OBJECT_PARAMETER, Parameter, Triggers};
use dagmar_types::parameter_kind::ParameterKind;
use dagmar_types::partition::{KeyDimension, Partitioning};
use dagmar_types::value::Value;

/// Adds the implicit parameters that the pipeline does not declare itself.
pub(super) fn declare(graph: &mut Graph) {
    let settings = &graph.settings;
    let mut parameters = if let Some(partitioning) = &settings.partition {
        partition_parameters(partitioning)
    } else if settings.triggers.objects.is_some() {
        vec![object_parameter(&settings.triggers)]
    } else {
        Vec::new()
    };
    parameters.retain(|new| {
        graph
            .parameters
            .iter()
            .all(|declared| declared.name != new.name)
    });
    graph.parameters.append(&mut parameters);

    if let Some(partitioning) = &graph.settings.partition
        && let Some(dimension) = &partitioning.dimension
    {
        restrict_to_keys(&mut graph.parameters, dimension);
    }
}

fn partition_parameters(partitioning: &Partitioning) -> Vec<Parameter> {
    let [label, start, end] = partitioning.parameter_names();
    let period = partitioning.period.noun();
    let time = ParameterKind::DateTime;
    let label_kind = if partitioning.has_ranges() {
        ParameterKind::Text
    } else if partitioning.period.is_shorter_than_day() {
        time
    } else {
        ParameterKind::Date
    };

    let descriptions = if partitioning.has_ranges() {
        [
            format!("The {period}s that the run is for, as FIRST..LAST."),
            format!("The start of the first {period}."),
            format!("The start of the {period} after the last."),
        ]
    } else {
        [
            format!("The {period} that the run is for."),
            format!("The start of the {period}."),
            format!("The start of the next {period}."),
        ]
    };
    let [of_label, of_start, of_end] = descriptions;
    let mut parameters = vec![
        implicit(label, label_kind, of_label),
        implicit(start, time, of_start),
        implicit(end, time, of_end),
    ];
    if let Some(name) = partitioning.key_parameter() {
        let description = format!("The {name} that the run is for.");
        parameters.push(implicit(name.to_owned(), ParameterKind::Text, description));
    }
    parameters
}

fn object_parameter(triggers: &Triggers) -> Parameter {
    let name = OBJECT_PARAMETER.to_owned();
    let description = "The URL of the object that started the run.".to_owned();
    // A run that another trigger starts has no object.
    let has_other_triggers = triggers.schedule.is_some() || !triggers.success.is_empty();
    Parameter {
        default: has_other_triggers.then(|| Value::text("")),
        ..implicit(name, ParameterKind::Text, description)
    }
}

fn implicit(name: String, kind: ParameterKind, description: String) -> Parameter {
    Parameter {
        name,
        kind,
        description,
        is_implicit: true,
        ..Parameter::default()
    }
}

/// Makes the keys the choices of their parameter, even if the pipeline declares it itself.
fn restrict_to_keys(parameters: &mut [Parameter], dimension: &KeyDimension) {
    for parameter in parameters {
        if parameter.name == dimension.name {
            // A key such as `007` must not be read as a number.
            parameter.kind = ParameterKind::Text;
            parameter.choices = dimension.choices();
        }
    }
}
