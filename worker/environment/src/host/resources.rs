//! Detection and parsing of the resources that a worker offers besides CPUs.

use std::fs;
use std::path::Path;

use dagmar_daemon::memory::host_memory;
use dagmar_types::collections::SortedMap;
use dagmar_types::graph::{
    GPUS, MEMORY, RESOURCE_NAME_RULE, is_label_value, is_resource_name, parse_bytes,
};
use dagmar_types::time::Span;
use rustix::fs::Access;
use rustix::io::Errno;

use crate::host::gpu_monitor;

/// The prefix of NVIDIA's device files, as in `/dev/nvidia0`.
const GPU_DEVICE_PREFIX: &str = "nvidia";
/// Restricts a program to some GPUs. The worker obeys its own value and sets the variable for
/// tasks.
pub const VISIBLE_GPUS: &str = "CUDA_VISIBLE_DEVICES";

/// The order in which CUDA numbers GPUs. Its default, fastest first, differs from that of
/// `nvidia-smi` and of container engines.
pub const GPU_ORDER: &str = "CUDA_DEVICE_ORDER";
pub const BUS_ORDER: &str = "PCI_BUS_ID";

const DEVICES_DIR: &str = "/dev";
/// Has a directory for each GPU of the host, named by its address on the bus.
const DRIVER_DIR: &str = "/proc/driver/nvidia/gpus";

/// The GPUs that tasks here may use, by the names that [`VISIBLE_GPUS`] takes.
pub fn detect_gpus() -> Vec<String> {
    if let Ok(visible) = std::env::var(VISIBLE_GPUS) {
        return visible_gpus(&visible);
    }
    // Counting files is faster than starting the driver, but WSL has no such files.
    let count = match usable_minors(Path::new(DEVICES_DIR)).len() {
        0 => gpu_monitor::device_count(),
        count => count,
    };
    // CUDA counts from 0. In a container that has only `/dev/nvidia5`, that device is number 0.
    (0..count).map(|index| index.to_string()).collect()
}

/// The name of a GPU that means the same to all processes of this host: its UUID, if the driver
/// tells it. An index does not, because each container and each Slurm job counts from 0.
pub fn gpu_identity(name: &str) -> String {
    let uuids = uuids_in_bus_order(Path::new(DEVICES_DIR), Path::new(DRIVER_DIR));
    let uuid = match name.parse::<usize>() {
        Ok(index) => uuids.get(index),
        // CUDA accepts the start of a UUID.
        Err(_) => uuids.iter().find(|uuid| uuid.starts_with(name)),
    };
    // The driver prints question marks for a device that it has not initialized.
    let known = uuid.filter(|uuid| !uuid.contains('?'));
    known.map_or(name, String::as_str).to_owned()
}

/// The number of `gpus` and the usable memory in bytes, sorted by resource name. An amount of 0 is
/// left out.
pub fn detect_amounts(gpus: &[String]) -> Vec<(String, u64)> {
    let amounts = [
        (GPUS, gpus.len() as u64),
        (MEMORY, host_memory(Path::new("/"))),
    ];
    let nonzero = amounts.into_iter().filter(|(_, amount)| *amount > 0);
    nonzero
        .map(|(name, amount)| (name.to_owned(), amount))
        .collect()
}

/// Returns the names of a worker's GPUs, and the amount of each resource.
///
/// The `overrides` replace detected amounts, and the last one for a name wins. If they ask for more
/// GPUs than were detected, the additional GPUs are named by the lowest unused numbers.
pub fn with_overrides(overrides: Vec<(String, u64)>) -> (Vec<String>, Vec<(String, u64)>) {
    let mut gpus = detect_gpus();
    if let Some((_, count)) = overrides.iter().rev().find(|(name, _)| name == GPUS) {
        let numbers = (0..*count).map(|number| number.to_string());
        let missing = numbers
            .filter(|name| !gpus.contains(name))
            .collect::<Vec<_>>();
        gpus.extend(missing);
        gpus.truncate(usize::try_from(*count).unwrap_or(usize::MAX));
    }

    let mut totals: SortedMap<String, u64> = detect_amounts(&gpus).into_iter().collect();
    totals.extend(overrides);
    totals.retain(|_, amount| *amount > 0);
    (gpus, totals.into_iter().collect())
}

/// Why the value of a flag is invalid.
#[derive(Debug, thiserror::Error)]
pub enum FlagError {
    #[error("expected a duration such as 90s, 5m or 4h")]
    NotADuration,
    #[error("expected KEY=VALUE")]
    NotALabel,
    #[error("expected NAME=AMOUNT")]
    NotAResource,
    #[error("{}", RESOURCE_NAME_RULE)]
    InvalidName,
    #[error("use --cpus N instead")]
    CpusAsResource,
    #[error("memory needs a unit, such as memory=8GB")]
    InvalidMemory,
    #[error("the amount must be an integer")]
    InvalidAmount,
}

/// Parses a duration such as `5m`.
pub fn parse_duration(text: &str) -> Result<Span, FlagError> {
    Span::parse(text).ok_or(FlagError::NotADuration)
}

/// Reads `KEY=VALUE`.
pub fn parse_label(text: &str) -> Result<(String, String), FlagError> {
    let (key, value) = text.split_once('=').ok_or(FlagError::NotALabel)?;
    if !is_resource_name(key) || !is_label_value(value) {
        return Err(FlagError::InvalidName);
    }
    Ok((key.to_owned(), value.to_owned()))
}

/// Reads `NAME=AMOUNT`.
pub fn parse_resource(text: &str) -> Result<(String, u64), FlagError> {
    let (name, amount) = text.split_once('=').ok_or(FlagError::NotAResource)?;
    if name == "cpus" {
        return Err(FlagError::CpusAsResource);
    }
    if !is_resource_name(name) {
        return Err(FlagError::InvalidName);
    }

    let number = if name == MEMORY {
        parse_bytes(amount).ok_or(FlagError::InvalidMemory)?
    } else {
        amount.parse().map_err(|_| FlagError::InvalidAmount)?
    };
    Ok((name.to_owned(), number))
}

/// The GPUs that a value of [`VISIBLE_GPUS`] lists. The first -1 ends the list, as it does for CUDA.
fn visible_gpus(visible: &str) -> Vec<String> {
    let names = visible.split(',').map(str::trim);
    names
        .take_while(|name| !name.is_empty() && *name != "-1")
        .map(str::to_owned)
        .collect()
}

/// The N of each `/dev/nvidiaN`, except those that a cgroup denies, as in a job of Slurm.
fn usable_minors(devices: &Path) -> Vec<u32> {
    let entries = fs::read_dir(devices).into_iter().flatten().flatten();
    entries
        .filter_map(|entry| {
            let name = entry.file_name().into_string().ok()?;
            let minor = name.strip_prefix(GPU_DEVICE_PREFIX)?.parse().ok()?;
            let is_denied = rustix::fs::access(entry.path(), Access::READ_OK) == Err(Errno::PERM);
            (!is_denied).then_some(minor)
        })
        .collect()
}

fn uuids_in_bus_order(devices: &Path, driver: &Path) -> Vec<String> {
    let usable = usable_minors(devices);
    let mut by_address = SortedMap::new();
    for entry in fs::read_dir(driver).into_iter().flatten().flatten() {
        let text = fs::read_to_string(entry.path().join("information")).unwrap_or_default();
        let field = |label: &str| {
            text.lines()
                .find_map(|line| line.strip_prefix(label))
                .map(str::trim)
        };
        let minor = field("Device Minor:").and_then(|minor| minor.parse().ok());
        if minor.is_some_and(|minor| usable.contains(&minor)) {
            let uuid = field("GPU UUID:").unwrap_or("?");
            by_address.insert(entry.file_name(), uuid.to_owned());
        }
    }
    by_address.into_values().collect()
}

#[cfg(test)]
mod tests {
    use tempfile::TempDir;

    use super::*;

    #[test]
    fn only_numbered_device_files_are_gpus() {
        let directory = TempDir::new().unwrap();
        for name in [
            "nvidia10",
            "nvidia0",
            "nvidiactl",
            "nvidia-uvm",
            "null",
            "nvidia2",
        ] {
            fs::write(directory.path().join(name), "").unwrap();
        }
        assert_eq!(usable_minors(directory.path()).len(), 3);
        assert!(usable_minors(&directory.path().join("none")).is_empty());
    }

    #[test]
    fn an_index_counts_the_usable_gpus_along_the_bus() {
        let devices = TempDir::new().unwrap();
        for name in ["nvidia1", "nvidia5"] {
            fs::write(devices.path().join(name), "").unwrap();
        }
        let driver = TempDir::new().unwrap();
        for (address, minor) in [("0000:0a", 5), ("0000:1b", 0), ("0000:2c", 1)] {
            let directory = driver.path().join(address);
            fs::create_dir(&directory).unwrap();
            let text = format!("GPU UUID: \t GPU-{minor}\nDevice Minor: \t {minor}\n");
            fs::write(directory.join("information"), text).unwrap();
        }
        let uuids = uuids_in_bus_order(devices.path(), driver.path());
        assert_eq!(uuids, ["GPU-5", "GPU-1"]);
    }

    #[test]
    fn only_visible_gpus_are_offered() {
        assert!(visible_gpus("").is_empty());
        assert_eq!(visible_gpus("3, GPU-8932f937"), ["3", "GPU-8932f937"]);
        assert_eq!(visible_gpus("1,-1,2"), ["1"]);
    }

    #[test]
    fn configured_amounts_override_detected_ones() {
        let check = |text: &str, expected: Result<u64, &str>| {
            let read = parse_resource(text)
                .map(|(_, amount)| amount)
                .map_err(|error| error.to_string());
            assert_eq!(read, expected.map_err(str::to_owned), "{text}");
        };
        check("memory=1GB", Ok(1_000_000_000));
        check("licences=3", Ok(3));
        check("memory=1", Err("memory needs a unit, such as memory=8GB"));
        check("licences=many", Err("the amount must be an integer"));
        check("cpus=3", Err("use --cpus N instead"));
        let overrides =
            ["gpus=2", "licences=3", "memory=1GB"].map(|text| parse_resource(text).unwrap());
        let (gpus, all) = with_overrides(overrides.to_vec());
        assert_eq!((gpus.len(), all), (2, overrides.to_vec()));
    }

    #[test]
    fn this_machine_has_memory() {
        assert!(
            detect_amounts(&[])
                .iter()
                .any(|(name, bytes)| name == MEMORY && *bytes > 1 << 20)
        );
    }
}
