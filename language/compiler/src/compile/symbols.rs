//! The symbol table of a section: declared steps and implied terminals.
//!
//! A terminal is a `success` or `fail` step. A pipeline may write `next: success` without declaring
//! that step; the table then creates it, numbered after the declared steps.

use std::collections::HashMap;

use dagmar_types::graph::NodeKind;
use dagmar_types::ids::NodeNo;

use super::node_at;
use crate::diagnostic::{DiagnosticCode, Report, sanitize};
use crate::source::Spanned;
use crate::spec::{StepKind, StepSpec};
use crate::suggest::did_you_mean;

/// The maximum number of step names in a message.
const LISTED_MAX: usize = 8;

pub(super) struct SymbolTable<'t> {
    nodes: HashMap<&'t str, NodeNo>,
    /// All names in order of declaration, for suggestions.
    names: Vec<&'t str>,
    success: Terminal<'t>,
    fail: Terminal<'t>,
    implied: Vec<(&'static str, NodeKind)>,
}

/// A terminal of the section: declared, implied by a reference, or absent.
#[derive(Clone, Copy)]
enum Terminal<'t> {
    Declared(Spanned<&'t str>),
    Implied(NodeNo),
    Unused,
}

impl<'t> SymbolTable<'t> {
    /// Collects the names and checks the terminals.
    pub fn of(steps: &[StepSpec<'t>], report: &mut Report<'_>) -> Self {
        let mut table = SymbolTable {
            nodes: HashMap::with_capacity(steps.len()),
            names: steps.iter().map(|step| step.name.value).collect(),
            success: Terminal::Unused,
            fail: Terminal::Unused,
            implied: Vec::new(),
        };
        for (index, step) in steps.iter().enumerate() {
            table.nodes.insert(step.name.value, node_at(index));
            check_reserved(step, report);
            let (terminal, keyword) = match step.kind {
                StepKind::Success => (&mut table.success, "success"),
                StepKind::Fail => (&mut table.fail, "fail"),
                _ => continue,
            };

            if let Terminal::Declared(first) = *terminal {
                let message = format!("a section can have only one step of `type: {keyword}`");
                report
                    .error(DiagnosticCode::Terminal, step.name.span, message)
                    .note(first.span, "first defined here")
                    .help("remove one of them and point its references to the other");
                continue;
            }
            *terminal = Terminal::Declared(step.name);
        }
        table
    }

    /// Finds the node with this name. A terminal that was not declared is created at its first use.
    pub fn find_or_imply(&mut self, name: &str) -> Option<NodeNo> {
        if let Some(node) = self.nodes.get(name) {
            return Some(*node);
        }
        let next = node_at(self.count());
        let (terminal, keyword, kind) = match name {
            "success" => (&mut self.success, "success", NodeKind::Success),
            "fail" => (&mut self.fail, "fail", NodeKind::Fail),
            _ => return None,
        };

        match *terminal {
            // The terminal was declared under another name, and a section has only one of each
            // kind.
            Terminal::Declared(_) => None,
            Terminal::Implied(node) => Some(node),
            Terminal::Unused => {
                *terminal = Terminal::Implied(next);
                self.implied.push((keyword, kind));
                Some(next)
            }
        }
    }

    pub fn declared(&self, name: &str) -> Option<NodeNo> {
        self.nodes.get(name).copied()
    }

    /// Reports that the step `reference` does not exist; `referrer` describes the reference.
    pub fn report_unknown(
        &self,
        referrer: &str,
        reference: Spanned<&str>,
        report: &mut Report<'_>,
    ) {
        let name = reference.value;
        // The error will only be counted, so skip the search for a suggestion.
        if report.is_full() {
            report.error(DiagnosticCode::UnknownStep, reference.span, "");
            return;
        }

        let message = format!("{referrer} unknown step `{}`", sanitize(name));
        let declared = match (name, self.success, self.fail) {
            ("success", Terminal::Declared(step), _) => Some(step.value),
            ("fail", _, Terminal::Declared(step)) => Some(step.value),
            _ => None,
        };

        let known = self.names.iter().copied().chain(["success", "fail"]);
        let help = if let Some(declared) = declared {
            Some(format!(
                "the `{name}` step of this section is named `{}`",
                sanitize(declared)
            ))
        } else if name.starts_with("x-") {
            Some("keys that start with `x-` are annotations, not steps".to_owned())
        } else if let Some(suggestion) = did_you_mean(name, known) {
            Some(suggestion)
        } else if self.names.len() <= LISTED_MAX {
            let names: Vec<_> = self.names.iter().map(|name| sanitize(name)).collect();
            Some(format!("available steps: {}", names.join(", ")))
        } else {
            None
        };

        report
            .error(DiagnosticCode::UnknownStep, reference.span, message)
            .help_if(help);
    }

    /// The terminals that were created by a reference; they come after all declared steps.
    pub fn implied(self) -> Vec<(&'static str, NodeKind)> {
        self.implied
    }

    /// The number of nodes, created terminals included.
    pub fn count(&self) -> usize {
        self.names.len() + self.implied.len()
    }
}

/// Reports a step named `success` or `fail` that has a different type.
fn check_reserved(step: &StepSpec<'_>, report: &mut Report<'_>) {
    let name = step.name.value;
    let is_valid = match (name, &step.kind) {
        (_, StepKind::Invalid) => true,
        ("success", kind) => matches!(kind, StepKind::Success),
        ("fail", kind) => matches!(kind, StepKind::Fail),
        _ => true,
    };

    if !is_valid {
        let message = format!("a step named `{name}` must have `type: {name}`");
        let help = "rename the step";
        report
            .error(DiagnosticCode::Terminal, step.name.span, message)
            .help(help);
    }
}
