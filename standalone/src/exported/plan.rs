//! The plan of an exported pipeline: the submission from which all its runs are made.
//!
//! `dagmar compile --to argo` uploads the plan, and writes its hash into the workflow. Each
//! container of the workflow then fetches the plan by that hash.

use dagmar_history::blobs;
use dagmar_run_log::Submission;
use dagmar_storage::BlobSource as _;
use dagmar_storage::references::References;
use dagmar_types::collections::{SortedMap, SortedSet};
use dagmar_types::error::{Code, Error, sanitize};
use dagmar_types::ids::Digest;
use serde::{Deserialize, Serialize};

use super::ExportStore;
use super::inputs::GivenInputs;
use super::submission::StoredSubmission;

/// Everything that the runs of an exported pipeline share.
#[derive(Serialize, Deserialize)]
pub struct ExportPlan {
    pub(super) template: StoredSubmission,
    /// The parameters that a run can set, each with the text that the engine passes otherwise.
    inputs: SortedMap<String, Option<String>>,
}

impl ExportPlan {
    /// Stores the plan of `template`, with all that it references in the store's cache. Returns the
    /// hash by which the exported steps refer to it.
    pub fn upload(
        store: &ExportStore,
        template: Submission,
        inputs: SortedMap<String, Option<String>>,
    ) -> Result<Digest, Error> {
        let mut referenced = SortedSet::new();
        blobs::follow_submission(
            &mut References::new(store, &mut |used| {
                referenced.insert(used.blob());
            }),
            &template,
        )?;
        let referenced = Vec::from_iter(referenced);
        store.block_on(store.shared.upload(&store.cache, &referenced))?;

        let plan = ExportPlan {
            template: StoredSubmission::new(store, template)?,
            inputs,
        };
        store.put(&super::store::to_json(&plan)?)
    }

    pub fn fetch(store: &ExportStore, name: &str) -> Result<ExportPlan, Error> {
        let invalid = || {
            let message = format!("{name} is not an export plan of this version of Dagmar");
            Error::new(Code::Usage, message)
                .with_help("dagmar compile FILE --to ENGINE    writes a workflow with a new plan")
        };
        let digest = Digest::from_hex(name).ok_or_else(invalid)?;
        serde_json::from_slice(&store.read_blob(digest)?).map_err(|_| invalid())
    }

    /// The inputs that the user has set. Fails for a name that is not an input.
    pub(super) fn chosen_inputs(&self, given: &GivenInputs) -> Result<GivenInputs, Error> {
        let mut chosen = GivenInputs::new();
        for (name, text) in given {
            let Some(default) = self.inputs.get(name) else {
                return Err(self.unknown_input(name));
            };
            if default.as_ref() != Some(text) {
                chosen.insert(name.clone(), text.clone());
            }
        }
        Ok(chosen)
    }

    fn unknown_input(&self, name: &str) -> Error {
        let message = format!("the pipeline has no input `{}`", sanitize(name));
        let names = Vec::from_iter(self.inputs.keys().map(String::as_str));
        let help = if names.is_empty() {
            "start a new run without inputs".to_owned()
        } else {
            format!("start a new run with its inputs: {}", names.join(", "))
        };
        Error::new(Code::Usage, message).with_help(help)
    }
}
