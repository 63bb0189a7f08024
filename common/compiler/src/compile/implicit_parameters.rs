//! The parameters that `partition` and `on.objects` declare.
//!
//! For example, a partition named `day` gives the pipeline `day`, `day_start` and `day_end` without
//! an entry under `parameters`.

use dagmar_common::graph::{Graph, OBJECT_PARAMETER, Parameter, ParameterKind};
use dagmar_common::partition::Period;
use dagmar_common::value::Value;

/// Adds the implicit parameters that the pipeline does not declare itself.
pub(super) fn declare(graph: &mut Graph) {
    let implicit = |name: String, kind, description: String| Parameter {
        name,
        kind,
        description,
        is_implicit: true,
        ..Parameter::default()
    };

    let triggers = &graph.settings.triggers;
    let mut parameters = Vec::new();
    if let Some(partitioning) = &graph.settings.partition {
        let [key, start, end] = partitioning.parameter_names();
        let period = partitioning.period.as_str();
        let time = ParameterKind::DateTime;
        let key_kind = if partitioning.period == Period::Hour {
            time
        } else {
            ParameterKind::Date
        };

        parameters.extend([
            implicit(key, key_kind, format!("The {period} that the run is for.")),
            implicit(start, time, format!("The start of the {period}.")),
            implicit(end, time, format!("The start of the next {period}.")),
        ]);
    } else if triggers.objects.is_some() {
        let description = "The URL of the object that started the run.".to_owned();
        // A run that another trigger starts has no object.
        let has_other_triggers = triggers.schedule.is_some() || !triggers.success.is_empty();
        parameters.push(Parameter {
            default: has_other_triggers.then(|| Value::text("")),
            ..implicit(
                OBJECT_PARAMETER.to_owned(),
                ParameterKind::Text,
                description,
            )
        });
    }

    parameters.retain(|new| {
        graph
            .parameters
            .iter()
            .all(|declared| declared.name != new.name)
    });
    graph.parameters.append(&mut parameters);
}
