//! Explanations as the API describes them.
//!
//! An explanation is one answer of `dagmar why`: the reason for a step's state, with the prompt if
//! the step waits for approval. Servers call `to_wire`, and clients `from_wire`.

use dagmar_common::error::Error;
use dagmar_common::graph::Approvers;
use dagmar_common::ids::RunId;
use dagmar_common::record::watch::Explanation;
use dagmar_common::record::{ApprovalPrompt, ShownFile};
use dagmar_common::step_path::{format_step_path, to_dot_path};
use dagmar_proto::v1::{self, ArtifactKind};

use crate::artifacts;

pub fn to_wire(run: &RunId, explanation: Explanation) -> v1::Explanation {
    let Explanation {
        path,
        message,
        details,
        operator_details: _,
        awaiting_approval,
        approval,
    } = explanation;
    let shown = |file: &ShownFile| v1::ShownArtifact {
        selector: Some(artifacts::selector(run, Some(&*path), &file.path)),
        artifact: Some(describe_shown_file(file)),
    };
    let approval = approval.map(|prompt| v1::ApprovalPrompt {
        artifacts: prompt.files.iter().map(shown).collect(),
        truncated: prompt.is_truncated,
        message: prompt.message,
        missing: prompt.missing,
        role: prompt
            .approvers
            .role
            .map(|role| role.to_string())
            .unwrap_or_default(),
        second_person: prompt.approvers.second_person,
    });
    v1::Explanation {
        path: format_step_path(&path),
        message,
        details,
        awaiting_approval,
        approval,
    }
}

pub fn from_wire(explanation: v1::Explanation) -> Result<Explanation, Error> {
    let v1::Explanation {
        path,
        message,
        details,
        awaiting_approval,
        approval,
    } = explanation;
    let approval = approval.map(prompt_from_wire).transpose()?.map(Box::new);
    let path = to_dot_path(&path).into();
    Ok(Explanation {
        path,
        message,
        details,
        operator_details: Vec::new(),
        awaiting_approval,
        approval,
    })
}

pub fn describe_shown_file(file: &ShownFile) -> v1::Artifact {
    let mut artifact = artifacts::describe_file(&file.path, &file.content);
    if file.is_object {
        artifact.set_kind(ArtifactKind::Object);
    }
    artifact
}

fn prompt_from_wire(prompt: v1::ApprovalPrompt) -> Result<ApprovalPrompt, Error> {
    let v1::ApprovalPrompt {
        message,
        artifacts: shown,
        missing,
        truncated,
        role,
        second_person,
    } = prompt;
    let approvers = Approvers {
        role: Approvers::parse_role(&role),
        second_person,
    };
    let mut files = Vec::new();
    for artifact in shown.into_iter().filter_map(|shown| shown.artifact) {
        files.push(ShownFile {
            path: artifacts::path_from_wire(&artifact.path, &artifact.raw_path).to_owned(),
            content: artifacts::content_of(&artifact)?,
            is_object: artifact.kind() == ArtifactKind::Object,
        });
    }

    Ok(ApprovalPrompt {
        message,
        approvers,
        request: None,
        files,
        missing,
        is_truncated: truncated,
    })
}
