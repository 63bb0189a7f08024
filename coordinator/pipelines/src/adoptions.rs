//! Adoption: accepting existing data as good without running anything. The data is that of a range of
//! partitions, for example from another tool, or what a rolled-back version or release has built.

use dagmar_automation::deployment::{AdoptionAction, DeployedPipeline, PipelineChange};
use dagmar_proto::convert::timestamp;
use dagmar_proto::v1;
use dagmar_runs::results::check_note;
use dagmar_types::context::Submitter;
use dagmar_types::error::{Code, Error};

use crate::{Pipelines, partitions};

impl Pipelines {
    pub fn adopt(
        &self,
        request: v1::AdoptRequest,
        author: Submitter,
    ) -> Result<v1::AdoptResponse, Error> {
        let is_for_range = !request.partitions.is_empty()
            || !request.dimension_keys.is_empty()
            || !request.reason.is_empty()
            || request.undo
            || request.dry_run
            || request.replace;
        let name = &request.pipeline;
        match (request.version, request.release) {
            (None, None) => return self.adopt_range(request, author),
            (Some(version), None) if !is_for_range => {
                self.adopt_version(name, version, &author.name)?;
            }
            (None, Some(release)) if !is_for_range && name.is_empty() => {
                self.adopt_release(release, &author.name)?;
            }
            _ => {
                let message = "adopt either a range with its options, a version or a release";
                return Err(Error::new(Code::Usage, message));
            }
        }
        Ok(v1::AdoptResponse::default())
    }

    fn adopt_range(
        &self,
        request: v1::AdoptRequest,
        author: Submitter,
    ) -> Result<v1::AdoptResponse, Error> {
        check_note("reason", &request.reason)?;
        if request.undo && request.replace {
            return Err(Error::new(Code::Usage, "an undo cannot replace partitions"));
        }
        let action = if request.undo {
            AdoptionAction::Undo
        } else if request.reason.trim().is_empty() && !request.dry_run {
            return Err(Error::new(Code::Usage, "an adoption needs a reason")
                .with_help("-m TEXT    says where the data comes from"));
        } else {
            AdoptionAction::Adopt {
                author: author.name,
                reason: request.reason,
            }
        };

        let name = &request.pipeline;
        self.find(name)?;
        let (preview, range) = self.with_status(|reconciler| {
            let keys = &request.dimension_keys;
            let mut preview = reconciler.plan_adoption(name, &request.partitions, keys, action)?;
            if request.replace {
                reconciler.plan_replacement(name, keys, &mut preview)?;
            }
            let range =
                partitions::format_range(&reconciler.require_rules(name)?, &preview.periods);
            Ok::<_, Error>((preview, range))
        })??;

        // An undo also drops a range in which every partition has been built since.
        if !request.dry_run && (request.undo || preview.changed > 0) {
            self.change(name, PipelineChange::Adopt(preview.change))?;
        }
        Ok(v1::AdoptResponse {
            partitions: range,
            changed_count: preview.changed as u64,
            built_count: preview.built as u64,
            stale_count: preview.stale as u64,
            warnings: preview.warnings,
        })
    }
}

pub(crate) fn describe(pipeline: &DeployedPipeline) -> Result<Vec<v1::Adoption>, Error> {
    let mut described = Vec::new();
    let Some(calendar) = pipeline.settings.calendar()? else {
        return Ok(described);
    };
    for listed in pipeline.adoptions.list() {
        let adoption = listed.adoption;
        let first = calendar.label(*listed.periods.start());
        let last = calendar.label(*listed.periods.end());
        described.push(v1::Adoption {
            partitions: format!("{first}..{last}"),
            dimension_keys: listed.keys.iter().map(ToString::to_string).collect(),
            author: adoption.author.clone(),
            reason: adoption.reason.clone(),
            create_time: Some(timestamp(adoption.moment.time)),
        });
    }
    Ok(described)
}
