//! The context of a run: who submitted it, from which files, and with which services.
//!
//! The types are generated from `proto/dagmar/v1/context.proto`. The same message is sent, stored
//! and used in memory, so a new field needs only a line there.

mod code_identity;
mod project_edits;
mod scalars;
mod trigger;

use std::fmt;
use std::path::Path;

use bincode::de::Decoder;
use bincode::enc::Encoder;
use bincode::error::{DecodeError, EncodeError};
use bytes::Bytes;
use prost::Message as _;

pub use self::code_identity::CodeIdentity;
pub use self::generated::service_target::Address as ServiceAddress;
pub use self::generated::*;
use crate::artifact::Artifact;
use crate::collections::SortedSet;
use crate::error::{Code, Error};
use crate::ids::{Digest, check_run_id};
use crate::limits::{
    FORCED_STEPS_MAX, REFERENCES_MAX, RUN_CONTEXT_BYTES_MAX, RUN_CONTEXT_NAME_BYTES_MAX,
};
use crate::namespace::Namespace;
use crate::project_path;
use crate::time::WallTime;

#[allow(clippy::all, clippy::doc_markdown)]
mod generated {
    include!(concat!(env!("OUT_DIR"), "/context/dagmar.v1.rs"));
}

impl Eq for RunContext {}

/// Archives hold the protobuf bytes, so a new field of the context needs no new stored version.
impl bincode::Encode for RunContext {
    fn encode<E: Encoder>(&self, encoder: &mut E) -> Result<(), EncodeError> {
        bincode::Encode::encode(&self.encode_to_vec(), encoder)
    }
}

impl<C> bincode::Decode<C> for RunContext {
    fn decode<D: Decoder<Context = C>>(decoder: &mut D) -> Result<Self, DecodeError> {
        let bytes: Vec<u8> = bincode::Decode::decode(decoder)?;
        RunContext::from_bytes(&bytes).map_err(|error| DecodeError::OtherString(error.to_string()))
    }
}

bincode::impl_borrow_decode!(RunContext);

/// The reason why a context is rejected.
#[derive(Debug, thiserror::Error)]
pub enum InvalidContext {
    #[error("the size must be at most {RUN_CONTEXT_BYTES_MAX} bytes (got {0})")]
    TooLarge(usize),
    #[error("`{0}` is longer than {RUN_CONTEXT_NAME_BYTES_MAX} bytes")]
    TooLong(&'static str),
    #[error("`{0}` is missing or malformed")]
    Malformed(&'static str),
    #[error("{message} has no field number {number}")]
    UnknownField { message: String, number: u32 },
    #[error(transparent)]
    Undecodable(#[from] prost::DecodeError),
}

impl From<InvalidContext> for Error {
    fn from(invalid: InvalidContext) -> Error {
        Error::new(Code::Usage, format!("invalid run context: {invalid}"))
    }
}

/// Whether `name` means the pipeline that a run has `recorded`. A pipeline without a name goes by
/// the name of its file, with or without the extension.
pub fn names_pipeline(name: &str, recorded: &str) -> bool {
    let file = recorded.rsplit('/').next().unwrap_or_default();
    let stem = file.strip_suffix(".yaml").or(file.strip_suffix(".yml"));
    name == recorded || name == file || stem == Some(name)
}

fn require(field: &'static str, is_valid: bool) -> Result<(), InvalidContext> {
    if is_valid {
        Ok(())
    } else {
        Err(InvalidContext::Malformed(field))
    }
}

impl RunContext {
    pub fn from_bytes(bytes: &[u8]) -> Result<RunContext, InvalidContext> {
        Ok(RunContext::decode(bytes)?)
    }

    pub fn to_bytes(&self) -> Bytes {
        self.encode_to_vec().into()
    }

    pub fn namespace(&self) -> Result<Namespace, InvalidContext> {
        Namespace::from_field(&self.namespace).map_err(|_| InvalidContext::Malformed("namespace"))
    }

    /// The artifacts with which the run starts.
    pub fn initial_artifacts(&self) -> Vec<Artifact> {
        let records = self.given_artifacts.iter();
        records.flat_map(Artifact::try_from).collect()
    }

    /// Whether the user has asked to run the tasks with this name, whatever the cache holds.
    pub fn forces(&self, step: &str) -> bool {
        self.forced_steps
            .as_ref()
            .is_some_and(|forced| forced.all || forced.names.iter().any(|name| name == step))
    }

    /// Checks what the types cannot express.
    pub fn validate(&self) -> Result<(), InvalidContext> {
        self.validate_sizes()?;
        self.namespace()?;
        require("jobs", self.jobs != Some(0))?;
        require("references", self.references.len() <= REFERENCES_MAX)?;
        require("base_dir", project_path::is_directory(&self.base_dir))?;
        for module in &self.pinned_modules {
            require("pinned_modules", project_path::is_directory(module))?;
        }
        if let Some(forced) = &self.forced_steps {
            require("forced_steps", forced.names.len() <= FORCED_STEPS_MAX)?;
        }
        for record in &self.given_artifacts {
            require("given_artifacts", Artifact::try_from(record).is_ok())?;
        }
        self.validate_services()?;
        self.validate_history()?;
        self.validate_preceding_steps()
    }

    fn validate_sizes(&self) -> Result<(), InvalidContext> {
        let size = self.encoded_len();
        if size > RUN_CONTEXT_BYTES_MAX {
            return Err(InvalidContext::TooLarge(size));
        }
        let names = [
            ("client", &self.client),
            ("client_host", &self.client_host),
            ("project", &self.project),
            ("base_dir", &self.base_dir),
            ("pipeline_name", &self.pipeline_name),
            ("pipeline_file", &self.pipeline_file),
            ("parameters_file", &self.parameters_file),
            ("configuration_file", &self.configuration_file),
        ];
        for (field, text) in names {
            if text.len() > RUN_CONTEXT_NAME_BYTES_MAX {
                return Err(InvalidContext::TooLong(field));
            }
        }
        Ok(())
    }

    fn validate_services(&self) -> Result<(), InvalidContext> {
        require(
            "notifier.target",
            self.notifier.is_none() || self.notifier_address().is_some(),
        )?;

        // The outbox of alerts keeps a copy of the notifier, so it must be small.
        let notifier_size = self
            .notifier
            .as_ref()
            .map_or(0, |notifier| notifier.encoded_len());
        if notifier_size > RUN_CONTEXT_NAME_BYTES_MAX {
            return Err(InvalidContext::TooLong("notifier"));
        }

        // Every lease has a copy of these variables.
        let variables = self.tracker.iter().flat_map(|tracker| &tracker.variables);
        let sizes = variables.map(|(name, value)| name.len() + value.len());
        if sizes.sum::<usize>() > RUN_CONTEXT_NAME_BYTES_MAX {
            return Err(InvalidContext::TooLong("tracker"));
        }

        require(
            "tracker.target",
            self.tracker.is_none() || self.tracker_address().is_some(),
        )?;
        let stores = [
            ("run_log_store.target", &self.run_log_store),
            ("catalog.target", &self.catalog),
        ];
        for (field, store) in stores {
            let target = store.as_ref().and_then(|store| store.target.as_ref());
            require(field, target.is_none_or(|target| target.address.is_some()))?;
        }
        Ok(())
    }

    /// Checks what refers to earlier runs, generations and attempts.
    fn validate_history(&self) -> Result<(), InvalidContext> {
        let original = self.original_run_id.as_deref();
        require(
            "original_run_id",
            original.is_none_or(|run| check_run_id(run).is_ok()),
        )?;
        if let Some(Reproduction {
            original_run_id,
            recorded_results,
            ..
        }) = &self.reproduction
        {
            let is_valid = check_run_id(original_run_id).is_ok() && recorded_results.is_some();
            require("reproduction", is_valid)?;
        }

        for replaced in &self.replaced_snapshots {
            require("replaced_snapshots", replaced.until.is_some())?;
        }
        if let Some(transfer) = &self.transfer {
            for checkpoint in &transfer.checkpoints {
                let is_complete = checkpoint.key.is_some() && checkpoint.tree.is_some();
                require("transfer.checkpoints", is_complete)?;
            }
        }
        Ok(())
    }

    fn validate_preceding_steps(&self) -> Result<(), InvalidContext> {
        let Some(PrecedingSteps {
            state,
            failures_json,
        }) = &self.preceding_steps
        else {
            return Ok(());
        };

        let is_state = matches!(state.as_str(), "succeeded" | "failed" | "cancelled");
        require("preceding_steps.state", is_state)?;
        let failures = serde_json::from_str::<Vec<serde_json::Value>>(failures_json);
        require("preceding_steps.failures_json", failures.is_ok())
    }

    /// The name under which the pipeline is deployed, or else its own name, or that of its file.
    pub fn pipeline(&self) -> &str {
        if let Some(deployment) = &self.deployment {
            return &deployment.pipeline;
        }
        if self.pipeline_name.is_empty() {
            &self.pipeline_file
        } else {
            &self.pipeline_name
        }
    }

    /// See [`names_pipeline`].
    pub fn is_of_pipeline(&self, name: &str) -> bool {
        names_pipeline(name, self.pipeline())
    }

    /// The files that contain nothing but the definition of the pipeline. Any relevant change to
    /// them is visible in the compiled graph. A pipeline file in Python is not among them, because
    /// it also holds the code of steps.
    pub fn definition_files(&self) -> impl Iterator<Item = &String> {
        let main = Some(&self.pipeline_file).filter(|file| !file.ends_with(".py"));
        self.nested_files.keys().chain(main)
    }

    /// The names of everybody who has caused this generation of the run, or an earlier one.
    pub fn initiators(&self) -> SortedSet<String> {
        let submitter = self.submitter.iter().map(|submitter| &submitter.name);
        submitter.chain(&self.other_initiators).cloned().collect()
    }

    /// Whether the run only simulates its steps.
    pub fn is_mocked(&self) -> bool {
        self.executor
            .as_ref()
            .is_some_and(|executor| executor.kind == "mocked")
    }

    /// The user who started the run. Others may have retried it since.
    pub fn owner(&self) -> Option<&Submitter> {
        self.first_submitter.as_ref().or(self.submitter.as_ref())
    }

    pub fn notifier_address(&self) -> Option<&ServiceAddress> {
        self.notifier.as_ref()?.target.as_ref()?.address.as_ref()
    }

    pub fn tracker_address(&self) -> Option<&ServiceAddress> {
        self.tracker.as_ref()?.target.as_ref()?.address.as_ref()
    }

    pub fn run_log_store_address(&self) -> Option<&ServiceAddress> {
        self.run_log_store
            .as_ref()?
            .target
            .as_ref()?
            .address
            .as_ref()
    }

    pub fn catalog_address(&self) -> Option<&ServiceAddress> {
        self.catalog.as_ref()?.target.as_ref()?.address.as_ref()
    }

    /// The latest snapshot of the project, whether steps run in copies of it or in place.
    pub fn snapshot(&self) -> Option<Digest> {
        self.code_snapshot.or(self.in_place_snapshot)
    }

    /// The snapshot for an attempt of the step at a dot path. Without `started_at`, it is the
    /// snapshot that an attempt would get now.
    pub fn snapshot_at(&self, path: &str, started_at: Option<WallTime>) -> Option<Digest> {
        if let Some(pinned) = self.step_snapshots.get(path) {
            return Some(*pinned);
        }
        if let Some(started_at) = started_at {
            // The run may have got new code since then. The list is ordered oldest first, so the
            // first snapshot that was replaced after the start is the one that the attempt used.
            for replaced in &self.replaced_snapshots {
                if replaced.until.is_some_and(|until| until >= started_at) {
                    return replaced.snapshot;
                }
            }
        }
        self.snapshot()
    }

    /// The commit from which a snapshot was taken, regardless of later changes of the working tree.
    pub fn identity_of(&self, snapshot: Option<Digest>) -> Option<&CodeIdentity> {
        self.code_identities
            .iter()
            .rfind(|identity| identity.snapshot == snapshot && !identity.is_change)
    }

    /// Whether a file, relative to the project, is one of the `pinned_modules`.
    pub fn pins(&self, path: &Path) -> bool {
        self.pinned_modules
            .iter()
            .any(|name| path == Path::new(name))
    }

    /// Forgets the snapshots and their commits, for a run that gets other code.
    pub fn clear_code(&mut self) {
        self.code_snapshot = None;
        self.in_place_snapshot = None;
        self.snapshot_time = None;
        self.snapshot_gaps.clear();
        self.code_identities.clear();
        self.clear_snapshot_overrides();
    }

    /// Makes all steps run in `code_snapshot`.
    pub fn clear_snapshot_overrides(&mut self) {
        self.replaced_snapshots.clear();
        self.step_snapshots.clear();
        self.project_edits.clear();
    }
}

impl StoreConfig {
    /// The directory or bucket that gets a copy. The state directory has the run already.
    pub fn copy_location(&self) -> Option<&str> {
        let location = self.location.as_deref()?;
        let first_name = location.trim_start_matches("./").split('/').next();
        (first_name != Some(".dagmar")).then_some(location)
    }
}

impl From<ServiceAddress> for ServiceTarget {
    fn from(address: ServiceAddress) -> Self {
        ServiceTarget {
            address: Some(address),
        }
    }
}

impl fmt::Display for Submitter {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.role.as_str() {
            "" => f.write_str(&self.name),
            role => write!(f, "{} ({role})", self.name),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ids::Digest;
    use crate::time::WallTime;

    #[test]
    fn digests_and_times_round_trip() {
        for micros in [
            0,
            1,
            -1,
            1_700_000_000_123_456,
            i64::MAX,
            i64::MIN + 1_000_000,
        ] {
            let context = RunContext {
                code_snapshot: Some(Digest::of(b"manifest")),
                step_snapshots: [("a".to_owned(), Digest::default())].into(),
                export_time: Some(WallTime(micros)),
                ..RunContext::default()
            };
            assert_eq!(
                RunContext::from_bytes(&context.to_bytes()).unwrap(),
                context
            );
        }
    }

    #[test]
    fn a_digest_of_the_wrong_length_is_rejected() {
        // `pipeline_digest { sha256: "x" }`
        let error = RunContext::from_bytes(b"\x32\x03\x0a\x01x")
            .unwrap_err()
            .to_string();
        assert!(
            error.contains("pipeline_digest") && error.contains("32 bytes"),
            "{error}"
        );
    }

    #[test]
    fn validation_names_the_field() {
        let error_after = |change: fn(&mut RunContext)| {
            let mut context = RunContext::default();
            context.validate().unwrap();
            change(&mut context);
            context.validate().unwrap_err().to_string()
        };

        assert!(
            error_after(|context| context.pipeline_name = "x".repeat(5_000))
                .contains("`pipeline_name`")
        );
        assert!(
            error_after(|context| context.explicit_parameters.push("x".repeat(2 << 20)))
                .contains("must be at most")
        );
        assert!(
            error_after(|context| context.original_run_id = Some("../x".into()))
                .contains("original_run_id")
        );
        assert!(
            error_after(|context| context.notifier = Some(NotifierConfig::default()))
                .contains("notifier")
        );
        assert!(
            error_after(|context| context.preceding_steps = Some(Default::default()))
                .contains("state")
        );
    }
}
