//! Converts a [`Composite`] to and from its protobuf message.
//!
//! A composite's mode says how its steps run: as a map, a loop, in parallel, and so on. The `wire`
//! types are generated from `graph.proto`.

use super::secrets;
use super::step_options::{
    argument_from_wire, argument_to_wire, arguments_from_wire, cache_from_wire, cache_to_wire,
    non_empty, plugin_from_wire,
};
use crate::graph::decode_error::{DecodeError, malformed};
use crate::graph::{
    Branch, CacheDefaults, Composite, CompositeMode, Dimension, DimensionValues, DynamicSection,
    ItemFill, ItemSource, MapItems, PassedVariables, ProjectDefaults, SectionDefaults, SectionRole,
    ValueConversion, ValueDefaults, wire,
};
use crate::ids::{Digest, SectionNo};

pub(super) fn composite_to_wire(composite: &Composite) -> wire::Composite {
    wire::Composite {
        mode: Some(mode_to_wire(&composite.mode)),
        fail_fast: composite.fail_fast,
    }
}

fn mode_to_wire(mode: &CompositeMode) -> wire::composite::Mode {
    use wire::composite::Mode;
    match mode {
        CompositeMode::Map {
            body,
            items,
            index_as,
            max_parallel,
            reducer,
            allowance,
        } => {
            let (iterate_on, matrix) = item_source_to_wire(&items.source);
            Mode::Map(wire::Map {
                body: body.0,
                iterate_on,
                iterate_as: items.iterate_as.clone().unwrap_or_default(),
                index_as: index_as.clone(),
                max_parallel: *max_parallel,
                reducer: reducer.map(|section| section.0),
                glob: items.glob.clone(),
                batch: items.batch,
                matrix,
                allowance: allowance.clone(),
                stream: items.stream,
                fill: items.fill.as_ref().map(fill_to_wire),
            })
        }
        CompositeMode::Parallel {
            branches,
            max_parallel,
        } => Mode::Parallel(wire::Parallel {
            branches: branches_to_wire(branches),
            max_parallel: *max_parallel,
        }),
        CompositeMode::Nested { body, arguments } => Mode::Nested(wire::Nested {
            body: body.0,
            arguments: arguments.iter().map(argument_to_wire).collect(),
        }),
        CompositeMode::Dynamic {
            parameter,
            arguments,
            defaults,
            has_calls,
            sections,
        } => Mode::Dynamic(wire::Dynamic {
            has_calls: *has_calls,
            parameter: parameter.clone(),
            arguments: arguments.iter().map(argument_to_wire).collect(),
            sections: sections.iter().map(dynamic_section_to_wire).collect(),
            data_folder: defaults.data_folder.clone(),
            executor: defaults.executor.as_ref().map(ToString::to_string),
            secrets: secrets::source_to_wire(&defaults.secrets),
            cache: defaults.caching.cache.as_ref().map(cache_to_wire),
            trace: defaults.caching.trace,
            convert_values: defaults.values.conversion.to_key(),
            python_values: defaults.values.python_values.clone(),
            pass_env: defaults.pass_env.as_ref().map(PassedVariables::to_wire),
            base_dir: defaults.project.base_dir.clone(),
            packages_file: defaults.project.packages_file.clone(),
        }),
        CompositeMode::Conditional {
            parameter,
            branches,
            has_default,
        } => Mode::Conditional(wire::Conditional {
            parameter: parameter.clone(),
            branches: branches_to_wire(branches),
            has_default: *has_default,
        }),
        CompositeMode::Loop {
            body,
            max_iterations,
            break_on,
            index_as,
        } => Mode::Loop(wire::Loop {
            body: body.0,
            max_iterations: *max_iterations,
            break_on: break_on.clone(),
            index_as: index_as.clone(),
        }),
    }
}

pub(in crate::graph) fn composite_from_wire(
    message: wire::Composite,
) -> Result<Composite, DecodeError> {
    use wire::composite::Mode;
    let mode = match message.mode {
        Some(Mode::Map(map)) => map_from_wire(map)?,
        Some(Mode::Parallel(parallel)) => CompositeMode::Parallel {
            branches: branches_from_wire(parallel.branches),
            max_parallel: parallel.max_parallel,
        },
        Some(Mode::Nested(nested)) => CompositeMode::Nested {
            body: SectionNo(nested.body),
            arguments: arguments_from_wire(nested.arguments)?,
        },
        Some(Mode::Dynamic(dynamic)) => dynamic_from_wire(dynamic)?,
        Some(Mode::Conditional(conditional)) => CompositeMode::Conditional {
            parameter: conditional.parameter,
            branches: branches_from_wire(conditional.branches),
            has_default: conditional.has_default,
        },
        Some(Mode::Loop(loop_mode)) => CompositeMode::Loop {
            body: SectionNo(loop_mode.body),
            max_iterations: loop_mode.max_iterations,
            break_on: loop_mode.break_on,
            index_as: loop_mode.index_as,
        },
        None => return Err(malformed("a composite has an unknown mode")),
    };

    Ok(Composite {
        mode,
        fail_fast: message.fail_fast,
    })
}

fn map_from_wire(map: wire::Map) -> Result<CompositeMode, DecodeError> {
    let source = if map.matrix.is_empty() {
        ItemSource::Parameter(map.iterate_on)
    } else {
        let dimensions = map.matrix.into_iter().map(dimension_from_wire);
        ItemSource::Matrix(dimensions.collect::<Result<_, _>>()?)
    };

    let iterate_as = non_empty(map.iterate_as);
    Ok(CompositeMode::Map {
        body: SectionNo(map.body),
        items: MapItems {
            source,
            glob: map.glob,
            batch: map.batch,
            iterate_as,
            stream: map.stream,
            fill: map.fill.map(fill_from_wire).transpose()?,
        },
        index_as: map.index_as,
        max_parallel: map.max_parallel,
        reducer: map.reducer.map(SectionNo),
        allowance: map.allowance,
    })
}

fn dynamic_from_wire(dynamic: wire::Dynamic) -> Result<CompositeMode, DecodeError> {
    let secrets = dynamic.secrets.map(secrets::from_wire).transpose()?;
    let defaults = SectionDefaults {
        data_folder: dynamic.data_folder,
        secrets: secrets.unwrap_or_default().source,
        executor: dynamic.executor.map(plugin_from_wire).transpose()?,
        caching: CacheDefaults {
            cache: dynamic.cache.map(cache_from_wire),
            trace: dynamic.trace,
        },
        values: ValueDefaults {
            conversion: ValueConversion::from_key(dynamic.convert_values),
            python_values: dynamic.python_values,
        },
        pass_env: dynamic.pass_env.map(PassedVariables::from_wire),
        project: ProjectDefaults {
            base_dir: dynamic.base_dir,
            packages_file: dynamic.packages_file,
        },
    };

    let sections = dynamic.sections.iter().map(dynamic_section_from_wire);
    Ok(CompositeMode::Dynamic {
        parameter: dynamic.parameter,
        arguments: arguments_from_wire(dynamic.arguments)?,
        defaults,
        has_calls: dynamic.has_calls,
        sections: sections.collect::<Result<_, _>>()?,
    })
}

/// The fields `iterate_on` and `matrix` of a map, of which one is empty.
fn item_source_to_wire(source: &ItemSource) -> (String, Vec<wire::Dimension>) {
    match source {
        ItemSource::Parameter(name) => (name.clone(), Vec::new()),
        ItemSource::Matrix(dimensions) => (
            String::new(),
            dimensions.iter().map(dimension_to_wire).collect(),
        ),
    }
}

fn dimension_to_wire(dimension: &Dimension) -> wire::Dimension {
    use wire::dimension::Values;
    let values = match &dimension.values {
        DimensionValues::Parameter(name) => Values::Parameter(name.clone()),
        DimensionValues::List(list) => Values::List(list.raw_json().to_owned()),
    };
    wire::Dimension {
        key: dimension.key.clone(),
        values: Some(values),
    }
}

fn dimension_from_wire(message: wire::Dimension) -> Result<Dimension, DecodeError> {
    use wire::dimension::Values;
    let values = match message.values {
        Some(Values::Parameter(name)) => DimensionValues::Parameter(name),
        Some(Values::List(text)) => {
            DimensionValues::List(super::value_from_wire(&text, "a list of a matrix")?)
        }
        None => return Err(malformed("a key of a matrix has no values")),
    };

    Ok(Dimension {
        key: message.key,
        values,
    })
}

fn fill_to_wire(fill: &ItemFill) -> wire::ItemFill {
    wire::ItemFill {
        failures: fill.failures.clone(),
        value: Some(argument_to_wire(&fill.value)),
    }
}

fn fill_from_wire(message: wire::ItemFill) -> Result<ItemFill, DecodeError> {
    let value = message
        .value
        .ok_or_else(|| malformed("a fill has no value"))?;
    Ok(ItemFill {
        failures: message.failures,
        value: argument_from_wire(value)?,
    })
}

fn branches_to_wire(branches: &[Branch]) -> Vec<wire::Branch> {
    branches
        .iter()
        .map(|branch| wire::Branch {
            name: branch.name.clone(),
            body: branch.body.0,
        })
        .collect()
}

fn branches_from_wire(branches: Vec<wire::Branch>) -> Vec<Branch> {
    branches
        .into_iter()
        .map(|branch| Branch {
            name: branch.name,
            body: SectionNo(branch.body),
        })
        .collect()
}

fn dynamic_section_to_wire(section: &DynamicSection) -> wire::DynamicSection {
    wire::DynamicSection {
        source_digest: section.source_digest.0.to_vec(),
        body: section.body.0,
        is_definition: section.role == SectionRole::Definition,
    }
}

fn dynamic_section_from_wire(
    message: &wire::DynamicSection,
) -> Result<DynamicSection, DecodeError> {
    let source = message
        .source_digest
        .as_slice()
        .try_into()
        .map_err(|_| malformed("a generated section has no digest"))?;
    Ok(DynamicSection {
        source_digest: Digest(source),
        role: if message.is_definition {
            SectionRole::Definition
        } else {
            SectionRole::Generated
        },
        body: SectionNo(message.body),
    })
}
