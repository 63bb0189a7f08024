//! The wire form of composites.

use super::codec::{malformed, plugin_from_wire, wire};
use super::{
    Branch, Composite, CompositeMode, DecodeError, DynamicSection, SectionArgument, secrets,
};
use crate::ids::{Digest, SectionNo};
use crate::value::Value;

pub(super) fn composite_to_wire(composite: &Composite) -> wire::Composite {
    use wire::composite::Mode;
    let mode = match &composite.mode {
        CompositeMode::Map { body, iterate_on, iterate_as, index_as, max_parallel, reducer } => {
            Mode::Map(wire::Map {
                body: body.0,
                iterate_on: iterate_on.clone(),
                iterate_as: iterate_as.clone(),
                index_as: index_as.clone(),
                max_parallel: *max_parallel,
                reducer: reducer.map(|section| section.0),
            })
        }
        CompositeMode::Parallel { branches, max_parallel } => Mode::Parallel(wire::Parallel {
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
            data_folder,
            secrets,
            executor,
            sections,
        } => Mode::Dynamic(wire::Dynamic {
            parameter: parameter.clone(),
            arguments: arguments.iter().map(argument_to_wire).collect(),
            sections: sections.iter().map(dynamic_section_to_wire).collect(),
            data_folder: data_folder.clone(),
            executor: executor.as_ref().map(ToString::to_string),
            secrets: secrets::source_to_wire(secrets),
        }),
        CompositeMode::Conditional { parameter, branches, has_default } => {
            Mode::Conditional(wire::Conditional {
                parameter: parameter.clone(),
                branches: branches_to_wire(branches),
                has_default: *has_default,
            })
        }
        CompositeMode::Loop { body, max_iterations, break_on, index_as } => {
            Mode::Loop(wire::Loop {
                body: body.0,
                max_iterations: *max_iterations,
                break_on: break_on.clone(),
                index_as: index_as.clone(),
            })
        }
    };
    wire::Composite { mode: Some(mode), fail_fast: composite.fail_fast }
}

pub(super) fn composite_from_wire(message: wire::Composite) -> Result<Composite, DecodeError> {
    use wire::composite::Mode;
    let mode = match message.mode {
        Some(Mode::Map(map)) => CompositeMode::Map {
            body: SectionNo(map.body),
            iterate_on: map.iterate_on,
            iterate_as: map.iterate_as,
            index_as: map.index_as,
            max_parallel: map.max_parallel,
            reducer: map.reducer.map(SectionNo),
        },
        Some(Mode::Parallel(parallel)) => CompositeMode::Parallel {
            branches: branches_from_wire(parallel.branches),
            max_parallel: parallel.max_parallel,
        },
        Some(Mode::Nested(nested)) => CompositeMode::Nested {
            body: SectionNo(nested.body),
            arguments: nested
                .arguments
                .into_iter()
                .map(argument_from_wire)
                .collect::<Result<_, _>>()?,
        },
        Some(Mode::Dynamic(dynamic)) => CompositeMode::Dynamic {
            parameter: dynamic.parameter,
            data_folder: dynamic.data_folder,
            executor: dynamic.executor.map(plugin_from_wire).transpose()?,
            secrets: {
                let secrets = dynamic.secrets.map(secrets::from_wire).transpose()?;
                secrets.unwrap_or_default().source
            },
            arguments: dynamic
                .arguments
                .into_iter()
                .map(argument_from_wire)
                .collect::<Result<_, _>>()?,
            sections: dynamic
                .sections
                .iter()
                .map(dynamic_section_from_wire)
                .collect::<Result<_, _>>()?,
        },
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
    Ok(Composite { mode, fail_fast: message.fail_fast })
}

fn branches_to_wire(branches: &[Branch]) -> Vec<wire::Branch> {
    let branch = |branch: &Branch| wire::Branch { name: branch.name.clone(), body: branch.body.0 };
    branches.iter().map(branch).collect()
}

fn branches_from_wire(branches: Vec<wire::Branch>) -> Vec<Branch> {
    let branch = |branch: wire::Branch| Branch { name: branch.name, body: SectionNo(branch.body) };
    branches.into_iter().map(branch).collect()
}

fn dynamic_section_to_wire(section: &DynamicSection) -> wire::DynamicSection {
    wire::DynamicSection { source_digest: section.source_digest.0.to_vec(), body: section.body.0 }
}

fn dynamic_section_from_wire(
    message: &wire::DynamicSection,
) -> Result<DynamicSection, DecodeError> {
    let source = message.source_digest.as_slice().try_into();
    let source = source.map_err(|_| malformed("a written section has no digest"))?;
    Ok(DynamicSection { source_digest: Digest(source), body: SectionNo(message.body) })
}

fn argument_to_wire(argument: &SectionArgument) -> wire::Argument {
    use wire::argument::Source;
    let source = match argument {
        SectionArgument::Value { value, .. } => Source::Value(value.raw_json().to_owned()),
        SectionArgument::Parameter { from, .. } => Source::Parameter(from.clone()),
    };
    wire::Argument { name: argument.name().to_owned(), source: Some(source) }
}

fn argument_from_wire(message: wire::Argument) -> Result<SectionArgument, DecodeError> {
    use wire::argument::Source;
    let name = message.name;
    match message.source {
        Some(Source::Parameter(from)) => Ok(SectionArgument::Parameter { name, from }),
        Some(Source::Value(text)) => match Value::parse(&text) {
            Ok(value) if value.raw_json() == text => Ok(SectionArgument::Value { name, value }),
            Ok(_) => Err(DecodeError::NotCanonical),
            Err(error) => Err(DecodeError::Malformed(format!("a value is not JSON: {error}"))),
        },
        None => Err(malformed("a parameter of a section has no value")),
    }
}
