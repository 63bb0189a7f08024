//! The stable codes of all errors and warnings about pipelines and parameters.

/// Declares codes with their numbers, which are never reused.
macro_rules! codes {
    ($($(#[$doc:meta])* $name:ident = $number:literal,)*) => {
        /// The kind of a diagnostic. Errors have numbers below 0200, warnings above.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum DiagnosticCode {
            $($(#[$doc])* $name,)*
        }

        impl DiagnosticCode {
            pub fn as_str(self) -> &'static str {
                match self {
                    $(DiagnosticCode::$name => $number,)*
                }
            }

            #[cfg(test)]
            pub(crate) const ALL: &'static [DiagnosticCode] = &[$(DiagnosticCode::$name,)*];
        }
    };
}

codes! {
    /// The text is not valid YAML.
    Syntax = "E0101",
    UnknownKey = "E0102",
    /// A mapping has the same key twice.
    DuplicateKey = "E0103",
    /// A value has the wrong type: a list instead of a mapping, for example.
    WrongType = "E0104",
    /// The file is empty, or a section has no steps.
    Empty = "E0105",
    MultipleDocuments = "E0106",
    /// The file is larger or nested more deeply than allowed.
    TooLarge = "E0107",
    /// An alias has no anchor, or is inside its own anchor.
    Alias = "E0108",
    Tag = "E0109",
    /// A reference to a step that does not exist.
    UnknownStep = "E0110",
    /// A step needs itself, a terminal, or the same step twice.
    Needs = "E0111",
    /// A step belongs to two chains that can both run.
    TwoChains = "E0112",
    Cycle = "E0113",
    /// The name of a step is not allowed.
    StepName = "E0114",
    /// A section has a second success or fail step, or one with keys of other step types.
    Terminal = "E0115",
    StartAt = "E0116",
    /// A step has `needs` and is also reached by `next` or `on_failure`.
    NeedsAndNext = "E0117",
    /// A feature of the language that this version does not support yet.
    NotImplemented = "E0118",
    /// A value is not a number, or out of range.
    Number = "E0119",
    Duration = "E0120",
    MissingKey = "E0122",
    Command = "E0123",
    /// Two synonymous keys are both present.
    SynonymousKeys = "E0124",
    /// The file cannot be read.
    File = "E0126",
    UnknownType = "E0127",
    /// The declaration of a parameter contradicts itself.
    Declaration = "E0130",
    /// A value does not match the declared type.
    ParameterType = "E0131",
    /// An argument `-p` lacks its name or value, or repeats a name.
    ParameterArgument = "E0132",
    /// A parameter without a default was not given.
    MissingParameter = "E0133",
    /// The name of a mutex is not allowed.
    MutexName = "E0134",
    /// `env` cannot set this variable, or not to this value.
    Variable = "E0135",
    /// A condition has a syntax error, or refers to something that does not exist.
    Condition = "E0150",
    /// A finalizer is reached, needed or followed by a step that is not a finalizer.
    Finalizer = "E0151",
    /// A configuration selects a service that Dagmar does not have.
    Service = "E0152",
    /// A `$name` in a configuration has no value.
    Template = "E0153",
    /// The cron expression or the time zone of a schedule is invalid.
    Schedule = "E0154",
    /// A pattern in `catalog` is malformed, or escapes the directory of the step.
    CatalogPath = "E0160",
    /// A step is unreachable.
    Unreachable = "E0201",
    /// A key next to `dag:` resembles a key of the language.
    KeyOutsideDag = "E0202",
    /// Tasks cannot see a parameter under its plain name.
    HiddenParameter = "E0203",
    /// A value was given for a parameter that the pipeline does not declare.
    UndeclaredParameter = "E0204",
    /// A map iterates over a parameter whose declared type is not a list.
    NotAList = "E0205",
    /// An `x-…` key among the steps looks like a step, but is an annotation.
    StepLikeAnnotation = "E0206",
    /// `next` and `on_failure` lead to the same step, which masks the failure.
    MaskedFailure = "E0207",
    /// Two unordered steps return the same name.
    ConflictingReturns = "E0208",
    /// A configuration has a patch for a step that the pipeline does not have.
    UnusedPatch = "E0209",
    /// A step needs more CPUs than the worker has.
    ExceedsCapacity = "E0217",
}

impl std::fmt::Display for DiagnosticCode {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.as_str())
    }
}
