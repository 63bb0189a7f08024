//! What the tests of both engines share.

use crate::Configuration;
use crate::export::{ExportRequest, exporter};
use crate::places::{self, Place, Unsupported, Workload};

/// The definition for the engine of the configuration, or what that engine refuses.
pub fn export(
    configuration: &Configuration,
    request: ExportRequest<'_>,
) -> Result<String, Vec<Unsupported>> {
    let engine = configuration.export_target().expect("an export target");
    let workload = Workload {
        graph: request.graph,
        configuration,
        parameters: &[],
        is_precompiled: false,
    };
    let place = Place::Export {
        engine,
        is_uploaded: &|_| true,
    };
    let refused = places::review(workload, place).refused;
    if !refused.is_empty() {
        return Err(refused);
    }
    Ok(exporter(engine).render(request))
}
