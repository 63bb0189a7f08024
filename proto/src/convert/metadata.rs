//! Converts the metadata of a step to and from protobuf.

use dagmar_types::cache_status::{CacheStatus, ReplayStatus};
use dagmar_types::changed_files::ChangedFiles;
use dagmar_types::data::TreeRef;
use dagmar_types::metadata::{GlobalHashes, MetadataFields, StepAdoption, StepMetadata};
use dagmar_types::race::Race;
use dagmar_types::scratch_files::ScratchFiles;
use dagmar_types::step_metrics::{LastValue, MetricSummary};
use dagmar_types::unstored_files::{UnstoredFile, UnstoredFiles};
use dagmar_types::usage::GpuUsage;

use super::MalformedMessage;
use super::fields::{or_default, required_field, step_path, wire_field, wire_struct};
use super::scalars::required;
use crate::v1;
use crate::v1::cache_status::Status;

wire_field! {
    StepMetadata => Option<Box<v1::StepMetadata>>,
    |metadata| (!metadata.is_empty()).then(|| Box::new((&**metadata).into())),
    |message| match message {
        Some(message) => MetadataFields::try_from(*message).map(Into::into),
        None => Ok(StepMetadata::default()),
    }
}

wire_struct! {
    MetadataFields <=> StepMetadata {
        metrics with or_default,
        code_identities,
        trace,
        environment,
        gpu,
        has_missed_gpu,
        cache,
        replay,
        adoption,
        changed_files,
        unstored_files,
        scratch_files,
        cold_start,
        exception,
        globals,
        races,
        ; unsent: awaits_repetition, requested_files
    }
}

wire_struct! {
    ChangedFiles <=> ChangedFiles {
        first,
        last,
        step,
    }
}

wire_struct! {
    UnstoredFiles <=> UnstoredFiles {
        largest,
        count,
    }
}

wire_struct! {
    UnstoredFile <=> UnstoredFile {
        path,
        size,
    }
}

wire_struct! {
    ScratchFiles <=> ScratchFiles {
        kept,
        dropped,
    }
}

wire_struct! {
    TreeRef <=> TreeRef {
        root,
        hash,
        files => file_count,
        size,
    }
}

wire_struct! {
    GlobalHashes <=> GlobalHashes {
        salt,
        hashes,
    }
}

wire_struct! {
    GpuUsage <=> GpuUsage {
        model,
        driver,
        requested_millis,
        utilization_percent,
        peak_memory_bytes,
    }
}

wire_struct! {
    Race <=> Race {
        path,
        step with step_path,
        other with step_path,
        is_written_by_both,
        is_error,
    }
}

wire_struct! {
    MetricSummary <=> MetricSummary {
        last_values,
        is_partial,
    }
}

wire_struct! {
    LastValue <=> LastMetricValue {
        json with canonical_json,
        count,
        is_tracked,
    }
}

/// JSON that is copied into run logs as it is.
mod canonical_json {
    use crate::convert::MalformedMessage;
    use crate::convert::payload::parse_value;

    pub fn to_wire(json: &str) -> String {
        json.to_owned()
    }

    pub fn from_wire(json: String, name: &'static str) -> Result<String, MalformedMessage> {
        parse_value(name, &json).map_err(|_| MalformedMessage(name))?;
        Ok(json)
    }
}

wire_struct! {
    ReplayStatus <=> ReplayStatus {
        is_recorded,
        changes,
        unrestored,
    }
}

wire_struct! {
    StepAdoption <=> StepAdoption {
        user,
        reason,
        adopted_at => adopt_time with required_field,
    }
}

wire_field! {
    CacheStatus => v1::CacheStatus,
    |status| status_to_wire(status),
    |message| status_from_wire(message)
}

fn status_to_wire(status: &CacheStatus) -> v1::CacheStatus {
    let status = match status.clone() {
        CacheStatus::Hit { from, up_to_date } => Status::Hit(v1::CacheHit {
            source_step: from,
            up_to_date_files: up_to_date,
        }),
        CacheStatus::Miss {
            since,
            reasons,
            not_stored,
            has_clues,
        } => Status::Miss(v1::CacheMiss {
            since,
            reasons,
            not_stored,
            has_clues,
        }),
    };
    v1::CacheStatus {
        status: Some(status),
    }
}

fn status_from_wire(message: v1::CacheStatus) -> Result<CacheStatus, MalformedMessage> {
    Ok(match required(message.status, "cache")? {
        Status::Hit(hit) => CacheStatus::Hit {
            from: hit.source_step,
            up_to_date: hit.up_to_date_files,
        },
        Status::Miss(miss) => CacheStatus::Miss {
            since: miss.since,
            reasons: miss.reasons,
            not_stored: miss.not_stored,
            has_clues: miss.has_clues,
        },
    })
}

#[cfg(test)]
mod tests {
    use dagmar_types::ids::{Digest, Fence};
    use dagmar_types::lease::{ExitReason, FromWorker, Outcome, Sequenced, TrialStatus};
    use dagmar_types::time::{Span, WallTime};

    use super::*;
    use crate::convert::{from_worker, lease_request};

    fn outcome_with_metric(json: &str) -> Outcome {
        let loss = LastValue {
            json: json.to_owned(),
            count: 2,
            is_tracked: true,
        };
        let mut metadata = StepMetadata::default();
        metadata.metrics.last_values.insert("loss".to_owned(), loss);
        metadata.trace = Some(Digest([1; 32]));
        metadata.cache = Some(Box::new(CacheStatus::hit("etl-7/load".to_owned())));
        Outcome {
            fence: Fence(1),
            status: TrialStatus::Succeeded,
            started_at: WallTime(2),
            duration: Span(3),
            outputs: Vec::new(),
            artifacts: Vec::new(),
            metadata,
            log: None,
            last_lines: "".into(),
            usage: None,
        }
    }

    #[test]
    fn invalid_metadata_fails_only_its_own_trial() {
        let sent = ["0.5", "{oops"].map(outcome_with_metric);
        let message = FromWorker::Outcomes(sent.to_vec());
        let request = lease_request(Sequenced {
            sequence: 1,
            message,
        });
        let FromWorker::Outcomes(received) = from_worker(request).unwrap().message else {
            panic!("expected outcomes");
        };

        assert_eq!(received[0], sent[0]);
        assert_eq!(
            received[1].status,
            TrialStatus::Failed(ExitReason::InvalidOutput)
        );
        assert!(!received[1].has_results());
    }
}
