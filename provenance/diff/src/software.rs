//! Compares the software with which a step ran: the image, the system, the GPU, Python and its
//! packages.
//!
//! Arrays of two hold the values of the left and the right run.

use dagmar_run_log::NodeRecord;
use dagmar_storage::BlobSource;
use dagmar_types::collections::SortedMap;
use dagmar_types::error::Error;
use dagmar_types::host_environment::HostEnvironment;

use crate::Texts;
use crate::compare::Difference;
use crate::reads::Reads;
use crate::recorded_run::environments;
use crate::recorded_run::recorded_inputs::if_available;

/// The name of a difference between the images of a step.
pub(crate) const IMAGE: &str = "container image";

/// The software of a step in the two runs. None unless both have recorded it.
pub(crate) type Environments = Option<[HostEnvironment; 2]>;

/// How the software of a step differs, as far as both runs have recorded it. Packages come last.
pub fn software_changes(
    blobs: &dyn BlobSource,
    steps: [&NodeRecord; 2],
) -> Result<Vec<Difference>, Error> {
    let environments = load_environments(blobs, steps)?;
    let mut changes = Vec::from_iter(image_change(steps));
    changes.extend(system_changes(&environments));
    changes.extend(gpu_changes(steps));
    changes.extend(python_change(&environments));
    for (name, values) in package_versions(&environments, None) {
        changes.push(Difference { name, values });
    }
    Ok(changes)
}

pub(crate) fn load_environments(
    blobs: &dyn BlobSource,
    steps: [&NodeRecord; 2],
) -> Result<Environments, Error> {
    let load = |step| if_available(environments::of_step(blobs, step)).map(Option::flatten);
    Ok(load(steps[0])?.zip(load(steps[1])?).map(<[_; 2]>::from))
}

fn image_change(steps: [&NodeRecord; 2]) -> Option<Difference> {
    // A step that has recorded nothing may still have run in a container.
    let is_recorded =
        |step: &NodeRecord| step.metadata.image().is_some() || step.metadata.environment.is_some();
    if !steps.into_iter().all(is_recorded) {
        return None;
    }
    change(IMAGE, steps.map(|step| step.metadata.image()))
}

/// Empty unless both steps have recorded a GPU. Whether a step requests one is in its definition.
pub(crate) fn gpu_changes(steps: [&NodeRecord; 2]) -> Vec<Difference> {
    let [Some(left), Some(right)] = steps.map(|step| step.metadata.gpu.as_ref()) else {
        return Vec::new();
    };
    let models = [left, right].map(|gpu| Some(gpu.model.clone()));
    let drivers = [left, right].map(|gpu| Some(gpu.driver.clone()));
    change("GPU", models)
        .into_iter()
        .chain(change("GPU driver", drivers))
        .collect()
}

pub(crate) fn python_change(environments: &Environments) -> Option<Difference> {
    let both = environments.as_ref()?.each_ref();
    change(
        "Python",
        both.map(|host| Some(host.python.as_ref()?.version.clone())),
    )
}

pub(crate) fn system_changes(environments: &Environments) -> Vec<Difference> {
    let Some(both) = environments else {
        return Vec::new();
    };
    let names = both.each_ref().map(|host| Some(host.os.clone()));
    let architectures = both.each_ref().map(|host| Some(host.architecture.clone()));
    change("operating system", names)
        .into_iter()
        .chain(change("architecture", architectures))
        .collect()
}

/// None if the versions are equal. A side without a version did not have the software.
fn change(name: &str, values: Texts) -> Option<Difference> {
    let has_changed = values[0] != values[1];
    has_changed.then(|| Difference {
        name: name.to_owned(),
        values,
    })
}

/// The packages whose versions differ. The traces also know the packages of interpreters that a
/// script has started itself.
pub(crate) fn package_versions(
    environments: &Environments,
    reads: Option<[&Reads; 2]>,
) -> SortedMap<String, Texts> {
    let listed = reads
        .map(|reads| reads.map(|side| &side.versions))
        .filter(|both| both.iter().all(|versions| !versions.is_empty()));
    let recorded = environments.as_ref().and_then(|[left, right]| {
        Some([
            &left.python.as_ref()?.packages,
            &right.python.as_ref()?.packages,
        ])
    });

    let mut changed = environments
        .as_ref()
        .map(project_package_versions)
        .unwrap_or_default();
    for both in listed.into_iter().chain(recorded) {
        for name in both.iter().flat_map(|versions| versions.keys()) {
            let values = both.map(|versions| versions.get(name).cloned());
            if values[0] != values[1] {
                changed.insert(name.clone(), values);
            }
        }
    }
    changed
}

/// The packages whose versions differ in the environments inside the project, such as `.venv`.
fn project_package_versions([left, right]: &[HostEnvironment; 2]) -> SortedMap<String, Texts> {
    let mut changed = SortedMap::new();
    for (path, left) in &left.project_environments {
        let Some(right) = right.project_environments.get(path) else {
            continue;
        };
        for name in left.packages.keys().chain(right.packages.keys()) {
            let values = [left, right].map(|side| Some(side.packages.get(name)?.version.clone()));
            if values[0] != values[1] {
                changed.insert(name.clone(), values);
            }
        }
    }
    changed
}

#[cfg(test)]
mod tests {
    use dagmar_fixtures::node;
    use dagmar_run_log::NodeStatus;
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

        let change = image_change([&in_container, &on_host]).unwrap();
        assert_eq!(change.values, [Some("sha256:1".to_owned()), None]);
        assert_eq!(image_change([&in_container, &unrecorded]), None);
    }
}
