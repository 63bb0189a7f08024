//! Explanations as the API describes them.
//!
//! An explanation is one answer of `dagmar why`: the reason for a step's state, with the prompt if
//! the step waits for approval. Servers call `to_wire`, and clients `from_wire`.

use dagmar_proto::v1::{self, ArtifactKind};
use dagmar_run_log::watch::Explanation;
use dagmar_run_log::{ApprovalPrompt, ShownFile};
use dagmar_types::error::Error;
use dagmar_types::graph::Approvers;
use dagmar_types::ids::RunId;
use dagmar_types::step_path::{format_step_path, to_dot_path};

use crate::artifacts;

/// Leaves out `operator_details`, because they may concern other namespaces. If the caller is
/// allowed to see them, the server has already moved them into `details`.
pub fn to_wire(run: &RunId, explanation: Explanation) -> v1::Explanation {
    let path = &explanation.path;
    v1::Explanation {
        path: format_step_path(path),
        message: explanation.message,
        details: explanation.details,
        awaiting_approval: explanation.awaiting_approval,
        approval: explanation
            .approval
            .map(|prompt| prompt_to_wire(run, path, *prompt)),
    }
}

pub fn from_wire(explanation: v1::Explanation) -> Result<Explanation, Error> {
    let approval = explanation.approval.map(prompt_from_wire).transpose()?;
    Ok(Explanation {
        path: to_dot_path(&explanation.path).into(),
        message: explanation.message,
        details: explanation.details,
        operator_details: Vec::new(),
        awaiting_approval: explanation.awaiting_approval,
        approval: approval.map(Box::new),
    })
}

/// Describes a file that an approval step lists under `show`, for the approver to look at. A file
/// that holds a serialized Python object gets the kind `Object`.
pub fn describe_shown_file(file: &ShownFile) -> v1::Artifact {
    let mut artifact = artifacts::describe_file(&file.path, &file.content);
    if file.is_object {
        artifact.set_kind(ArtifactKind::Object);
    }
    artifact
}

/// Converts the prompt of the step at `dot_path`. Each file for the approver comes with a selector,
/// which the client can send back to download that file.
fn prompt_to_wire(run: &RunId, dot_path: &str, prompt: ApprovalPrompt) -> v1::ApprovalPrompt {
    let file_to_wire = |file: &ShownFile| v1::ShownArtifact {
        selector: Some(artifacts::selector(run, Some(dot_path), &file.path)),
        artifact: Some(describe_shown_file(file)),
    };
    let role = prompt.approvers.role.map(|role| role.to_string());
    v1::ApprovalPrompt {
        artifacts: prompt.files.iter().map(file_to_wire).collect(),
        truncated: prompt.is_truncated,
        message: prompt.message,
        missing: prompt.missing,
        role: role.unwrap_or_default(),
        second_person: prompt.approvers.second_person,
    }
}

fn prompt_from_wire(prompt: v1::ApprovalPrompt) -> Result<ApprovalPrompt, Error> {
    let approvers = Approvers {
        role: Approvers::parse_role(&prompt.role),
        second_person: prompt.second_person,
    };
    let mut files = Vec::new();
    for artifact in prompt
        .artifacts
        .into_iter()
        .filter_map(|shown| shown.artifact)
    {
        files.push(ShownFile {
            path: artifacts::path_from_wire(&artifact.path, &artifact.raw_path).to_owned(),
            content: artifacts::content_of(&artifact)?,
            is_object: artifact.kind() == ArtifactKind::Object,
        });
    }

    Ok(ApprovalPrompt {
        message: prompt.message,
        approvers,
        // This would be the step's unresolved `show`, but the server has already resolved it into
        // the three fields below.
        request: None,
        files,
        missing: prompt.missing,
        is_truncated: prompt.truncated,
    })
}
