//! The software with which an attempt ran: the image, the system, the GPU, Python and its packages.

use dagmar_run_log::NodeRecord;
use dagmar_storage::BlobSource;
use dagmar_types::error::Error;
use dagmar_types::host_environment::HostEnvironment;
use dagmar_types::inputs::{InputChange, InputList, StepInput};

use crate::recorded_run::environments;
use crate::recorded_run::recorded_inputs::if_available;

/// How the software of a step differs, as far as both runs have recorded it. Packages come last.
pub fn software_changes(
    blobs: &dyn BlobSource,
    steps: [&NodeRecord; 2],
) -> Result<Vec<InputChange>, Error> {
    let load = |step| if_available(environments::of_step(blobs, step)).map(Option::flatten);
    let hosts = [load(steps[0])?, load(steps[1])?];
    let [old, new] = [0, 1].map(|side| software_of(steps[side], hosts[side].as_ref()));
    let mut changes = old.changes(&new);

    // A step can also use the environments inside the project, such as `.venv`.
    if let [Some(left), Some(right)] = &hosts {
        for (path, old) in &left.project_environments {
            if let Some(new) = right.project_environments.get(path) {
                let versions = [old, new].map(|environment| {
                    let packages = environment.packages.iter();
                    packages.map(|(name, package)| (name, &package.version))
                });
                add_package_changes(&mut changes, versions);
            }
        }
    }
    Ok(changes)
}

/// Compares the versions of packages by name, apart from those that `changes` has already.
pub(crate) fn add_package_changes<'a>(
    changes: &mut Vec<InputChange>,
    versions: [impl Iterator<Item = (&'a String, &'a String)>; 2],
) {
    let [old, new] = versions.map(packages);
    for change in old.changes(&new) {
        if changes.iter().all(|known| known.input != change.input) {
            changes.push(change);
        }
    }
}

fn packages<'a>(versions: impl Iterator<Item = (&'a String, &'a String)>) -> InputList {
    let mut inputs = InputList::default();
    for (name, version) in versions {
        inputs.observe(StepInput::Package(name.clone()), version);
    }
    inputs
}

fn software_of(step: &NodeRecord, host: Option<&HostEnvironment>) -> InputList {
    use StepInput::{Architecture, Gpu, GpuDriver, Image, OperatingSystem, Package, Python};

    let mut inputs = InputList::default();
    if let Some(python) = host.and_then(|host| host.python.as_ref()) {
        inputs = packages(python.packages.iter());
        inputs.observe(Python, &python.version);
    } else {
        inputs.mark_unknown(|input| matches!(input, Package(_)));
    }
    if let Some(host) = host {
        inputs.observe(OperatingSystem, &host.os);
        inputs.observe(Architecture, &host.architecture);
    } else {
        inputs.mark_unknown(|input| matches!(input, OperatingSystem | Architecture | Python));
    }
    if let Some(image) = step.metadata.image() {
        inputs.observe(Image, image);
    } else if step.metadata.environment.is_none() {
        // A step that has recorded nothing may still have run in a container.
        inputs.mark_unknown(|input| *input == Image);
    }
    if let Some(gpu) = &step.metadata.gpu {
        inputs.observe(Gpu, &gpu.model);
        inputs.observe(GpuDriver, &gpu.driver);
    } else {
        // Whether a step requests a GPU is in its definition.
        inputs.mark_unknown(|input| matches!(input, Gpu | GpuDriver));
    }
    inputs
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::node;
    use dagmar_run_log::NodeStatus;
    use dagmar_storage::NoBlobs;
    use dagmar_types::code_identity;
    use dagmar_types::ids::Digest;

    use super::*;

    #[test]
    fn a_step_had_no_image_only_if_it_has_recorded_its_software() {
        let unrecorded = node("a", NodeStatus::Succeeded);
        let mut on_host = unrecorded.clone();
        on_host.metadata.environment = Some(Digest::of(b"host"));
        let mut in_container = unrecorded.clone();
        let identities = &mut in_container.metadata.code_identities;
        identities.insert(code_identity::IMAGE.to_owned(), "sha256:1".to_owned());

        let changes = software_changes(&NoBlobs, [&in_container, &on_host]).unwrap();
        assert_eq!(changes[0].values, [Some("sha256:1".to_owned()), None]);
        let changes = software_changes(&NoBlobs, [&in_container, &unrecorded]).unwrap();
        assert_eq!(changes, []);
    }
}
