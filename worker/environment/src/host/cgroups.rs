//! Prepares the parent cgroups, in which the supervisor creates a cgroup for each step.
//!
//! Everything is below the cgroup that the worker was started in. In version 1, the hierarchies of
//! `pids`, `memory` and `cpu` each get a `dagmar-steps-UID`. In version 2, a cgroup has either
//! processes or children with controllers, so the layout is:
//!
//! ```text
//! dagmar-worker/        this daemon
//! dagmar-steps-UID/     belongs to the task user
//!   supervisor/         with its fork servers and guards
//!   PID-FENCE/          a step with a memory limit
//!   unbounded/
//!     PID-FENCE/        a step without one
//! ```

use std::os::unix::fs::chown;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::{fs, io};

use dagmar_supervisor::cgroup::{self, CgroupParents};
use dagmar_supervisor::protocol::CgroupVersion;
use dagmar_types::usage::Enforcement;

use crate::host::run_as;
use crate::host::trial_records::with_path;

/// The first argument that makes this program [`release`] the cgroup of its service.
pub const RELEASE_ARGUMENT: &str = "__release-cgroup";

const DAEMON: &str = "dagmar-worker";
const SUPERVISOR: &str = "supervisor";
const UNBOUNDED: &str = "unbounded";
/// The child of a service's cgroup in which systemd runs `ExecStopPost`.
const SYSTEMD_CONTROL: &str = ".control";

const PROCESSES: &str = "cgroup.procs";
const SUBTREE_CONTROL: &str = "cgroup.subtree_control";

#[derive(Clone, Debug)]
pub struct Cgroups {
    parents: CgroupParents,
    /// The cgroup with the CPU weight of the supervisor and all of its steps.
    cpu: Option<PathBuf>,
}

impl Cgroups {
    /// The error says why this worker cannot use cgroups.
    pub fn set_up() -> io::Result<Cgroups> {
        let own = OwnCgroups::read()?;
        let uid = run_as::current().map_or(rustix::process::geteuid().as_raw(), |user| user.uid);
        let steps_name = format!("dagmar-steps-{uid}");
        let parents = match (
            own.find(Hierarchy::V1("pids")),
            own.find(Hierarchy::V1("memory")),
            own.find(Hierarchy::Unified),
        ) {
            (Some(pids), Some(memory), _) => {
                let pids = pids.join(&steps_name);
                let memory = memory.join(&steps_name);
                delegate(&pids, uid)?;
                delegate(&memory, uid)?;
                CgroupParents {
                    version: CgroupVersion::V1,
                    pids,
                    memory,
                }
            }
            (_, _, Some(unified)) => set_up_unified(&unified, &steps_name, uid)?,
            _ => return Err(io::Error::other("no cgroup file system is mounted")),
        };
        Ok(Cgroups { parents, cpu: None })
    }

    /// Makes the steps compete for CPU time as one group, however many threads they start. Call it
    /// before [`admit_supervisor`](Self::admit_supervisor).
    pub fn group_cpu_time(&mut self) -> io::Result<()> {
        let steps = self.steps_cgroup();
        let (root, name) = steps
            .parent()
            .zip(steps.file_name())
            .ok_or(io::ErrorKind::NotFound)?;
        let cpu = match self.parents.version {
            CgroupVersion::V1 => {
                let own = OwnCgroups::read()?.find(Hierarchy::V1("cpu"));
                let cpu = own
                    .ok_or_else(|| io::Error::other("it is not mounted"))?
                    .join(name);
                create(&cpu)?;
                cpu
            }
            CgroupVersion::V2 => {
                write(root, SUBTREE_CONTROL, "+cpu")?;
                steps.to_owned()
            }
        };
        self.cpu = Some(cpu);
        Ok(())
    }

    /// Keeps all steps of the task user together to half of the processes and threads that the host
    /// can have. The user cannot change this limit, unlike those of single steps.
    pub fn cap_processes(&self) -> io::Result<()> {
        let mut host_max = u64::MAX;
        for file in ["/proc/sys/kernel/pid_max", "/proc/sys/kernel/threads-max"] {
            let limit = fs::read_to_string(file)?
                .trim()
                .parse()
                .map_err(io::Error::other)?;
            host_max = host_max.min(limit);
        }

        let steps = match self.parents.version {
            CgroupVersion::V1 => self.parents.pids.as_path(),
            CgroupVersion::V2 => self.steps_cgroup(),
        };
        write(steps, "pids.max", host_max / 2)
    }

    /// `dagmar-steps-UID`. In version 1, this is the one in the `memory` hierarchy.
    fn steps_cgroup(&self) -> &Path {
        &self.parents.memory
    }

    pub fn has_cpu_weight(&self) -> bool {
        self.cpu.is_some()
    }

    /// Entitles the group to this many CPUs when the host is busy. The task user cannot change it.
    pub fn set_cpu_weight(&self, cpu_millis: u64) -> io::Result<()> {
        let Some(cpu) = &self.cpu else { return Ok(()) };
        // Both scales end at about 250 CPUs.
        let (file, per_cpu, max) = match self.parents.version {
            CgroupVersion::V1 => ("cpu.shares", 1_024, 1 << 18),
            CgroupVersion::V2 => ("cpu.weight", 40, 10_000),
        };
        write(cpu, file, (cpu_millis * per_cpu / 1_000).min(max))
    }

    pub fn parents(&self) -> &CgroupParents {
        &self.parents
    }

    pub fn enforcement(&self) -> Enforcement {
        match self.parents.version {
            CgroupVersion::V1 => Enforcement::CgroupV1,
            CgroupVersion::V2 => Enforcement::CgroupV2,
        }
    }

    /// Moves the supervisor into the cgroup of the steps. Version 1 needs this only for CPU time.
    ///
    /// In version 2, the task user can move processes only within its own subtree. That keeps this
    /// daemon out of the reach of steps, but the supervisor has to be inside the subtree.
    pub fn admit_supervisor(&self, pid: u32) -> io::Result<()> {
        match self.parents.version {
            CgroupVersion::V1 => match &self.cpu {
                Some(cpu) => write(cpu, PROCESSES, pid),
                None => Ok(()),
            },
            CgroupVersion::V2 => write(&self.steps_cgroup().join(SUPERVISOR), PROCESSES, pid),
        }
    }
}

fn set_up_unified(own: &Path, steps_name: &str, uid: u32) -> io::Result<CgroupParents> {
    // A container's runtime may restart the worker in the cgroup that it had moved to.
    let root = match own.parent() {
        Some(parent) if own.ends_with(DAEMON) => parent,
        _ => own,
    };
    check_usable(root)?;
    create(&root.join(DAEMON))?;
    write(&root.join(DAEMON), PROCESSES, std::process::id())?;
    write(root, SUBTREE_CONTROL, "+memory +pids")?;

    let steps = root.join(steps_name);
    delegate(&steps, uid)?;
    write(&steps, SUBTREE_CONTROL, "+memory +pids")?;
    create(&steps.join(SUPERVISOR))?;

    let unbounded = steps.join(UNBOUNDED);
    delegate(&unbounded, uid)?;
    write(&unbounded, SUBTREE_CONTROL, "+pids")?;
    Ok(CgroupParents {
        version: CgroupVersion::V2,
        pids: unbounded,
        memory: steps,
    })
}

/// Checks that a cgroup of version 2 is this worker's to manage, before anything is changed.
fn check_usable(cgroup: &Path) -> io::Result<()> {
    let read = |name| fs::read_to_string(cgroup.join(name)).map_err(with_path(cgroup));
    let refuse = |reason| Err(io::Error::other(format!("{} {reason}", cgroup.display())));
    let has_attribute = |name| rustix::fs::getxattr(cgroup, name, &mut [0; 8]).is_ok();
    let is_delegated = ["trusted.delegate", "user.delegate"]
        .into_iter()
        .any(has_attribute);
    if Path::new("/run/systemd/system").exists() && !is_delegated {
        return refuse("is not delegated; run the worker in a systemd unit with `Delegate=yes`");
    }

    let controllers_text = read("cgroup.controllers")?;
    let controllers: Vec<&str> = controllers_text.split_whitespace().collect();
    if !controllers.contains(&"memory") || !controllers.contains(&"pids") {
        return refuse("lacks the `memory` or the `pids` controller");
    }

    // Only the root of the hierarchy has no type, and it may have both processes and children.
    let own_pid = std::process::id().to_string();
    if read("cgroup.type").is_ok() && read(PROCESSES)?.lines().any(|pid| pid != own_pid) {
        return refuse("has other processes; start the worker in a cgroup of its own");
    }
    Ok(())
}

/// Disables the controllers below the cgroup of the systemd service whose `ExecStopPost` this is.
///
/// While they are enabled, the kernel refuses to start the next daemon in that cgroup. Running
/// steps keep the cgroup alive, and from now on only the watchdog enforces their limits.
pub fn release() -> ExitCode {
    let own = OwnCgroups::read()
        .ok()
        .and_then(|own| own.find(Hierarchy::Unified))
        .filter(|own| own.ends_with(SYSTEMD_CONTROL));
    let service = own
        .as_deref()
        .and_then(Path::parent)
        .filter(|parent| parent.join(DAEMON).exists());
    let Some(service) = service else {
        return ExitCode::SUCCESS;
    };

    // A controller can be disabled only after it is disabled in all children.
    let disable_controllers = |cgroup: &Path| write(cgroup, SUBTREE_CONTROL, "-cpu -memory -pids");
    for cgroup in cgroup::tree(service)[1..].iter().rev() {
        // This fails if the cgroup's step has just ended.
        let _ = disable_controllers(cgroup);
    }
    if let Err(error) = disable_controllers(service) {
        eprintln!("dagmar: cannot release the worker's cgroup: {error}");
        return ExitCode::FAILURE;
    }
    ExitCode::SUCCESS
}

fn create(cgroup: &Path) -> io::Result<()> {
    match fs::create_dir(cgroup) {
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(()),
        created => created.map_err(with_path(cgroup)),
    }
}

/// Creates a cgroup in which the user can create others, and move processes between them.
fn delegate(cgroup: &Path, uid: u32) -> io::Result<()> {
    create(cgroup)?;
    for path in [cgroup, &cgroup.join(PROCESSES)] {
        chown(path, Some(uid), None).map_err(with_path(path))?;
    }
    Ok(())
}

fn write(cgroup: &Path, file: &str, value: impl ToString) -> io::Result<()> {
    let file = cgroup.join(file);
    cgroup::write(&file, value).map_err(with_path(&file))
}

#[derive(Clone, Copy)]
enum Hierarchy {
    /// The version 1 hierarchy that has this controller.
    V1(&'static str),
    /// The only hierarchy of version 2.
    Unified,
}

/// The files of /proc that say which cgroups this process is in, and where they are mounted.
struct OwnCgroups {
    memberships: String,
    mounts: String,
}

impl OwnCgroups {
    fn read() -> io::Result<Self> {
        let read = |path| fs::read(path).map(|text| String::from_utf8_lossy(&text).into_owned());
        Ok(OwnCgroups {
            memberships: read("/proc/self/cgroup")?,
            mounts: read("/proc/self/mountinfo")?,
        })
    }

    /// The directory of this process's cgroup in a hierarchy.
    fn find(&self, hierarchy: Hierarchy) -> Option<PathBuf> {
        let lists = |names: &str, name| names.split(',').any(|listed| listed == name);
        // A line is `ID:CONTROLLERS:PATH`.
        let path = self.memberships.lines().find_map(|line| {
            let (_hierarchy_id, rest) = line.split_once(':')?;
            let (controllers, path) = rest.split_once(':')?;
            let is_hierarchy = match hierarchy {
                Hierarchy::V1(controller) => lists(controllers, controller),
                Hierarchy::Unified => controllers.is_empty(),
            };
            is_hierarchy.then_some(Path::new(path))
        })?;

        // A line is `ID PARENT DEVICE MOUNTED_PART MOUNT_POINT … - KIND SOURCE OPTIONS`.
        self.mounts.lines().find_map(|line| {
            let (mount, file_system) = line.split_once(" - ")?;
            let kind = file_system.split(' ').next()?;
            let options = file_system.rsplit(' ').next()?;
            let is_hierarchy = match hierarchy {
                Hierarchy::V1(controller) => kind == "cgroup" && lists(options, controller),
                Hierarchy::Unified => kind == "cgroup2",
            };
            if !is_hierarchy {
                return None;
            }

            // A container mounts only its own part of the hierarchy.
            let mut fields = mount.split(' ').skip(3);
            let mounted_part = fields.next()?;
            let mount_point = fields.next()?;
            let within = path.strip_prefix(mounted_part).ok()?;
            Some(
                Path::new(mount_point)
                    .components()
                    .chain(within.components())
                    .collect(),
            )
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn own_cgroups_are_found_on_hosts_and_in_containers() {
        let own = OwnCgroups {
            memberships: "5:pids:/docker/ab\n4:cpu,memory:/a.slice/b:c\n0::/a.slice\n".to_owned(),
            mounts: "\
                20 1 8:1 / / rw - ext4 /dev/sda1 rw,memory\n\
                21 20 0:3 /docker/ab /cg/pids rw shared:9 - cgroup cgroup rw,pids\n\
                22 20 0:4 /other /mnt rw - cgroup cgroup rw,cpu,memory\n\
                23 20 0:4 / /cg/cpu,memory rw - cgroup cgroup rw,cpu,memory\n\
                24 20 0:5 / /cg/unified rw - cgroup2 cgroup2 rw\n"
                .to_owned(),
        };
        assert_eq!(own.find(Hierarchy::V1("pids")), Some("/cg/pids".into()));
        assert_eq!(
            own.find(Hierarchy::V1("memory")),
            Some("/cg/cpu,memory/a.slice/b:c".into())
        );
        assert_eq!(
            own.find(Hierarchy::Unified),
            Some("/cg/unified/a.slice".into())
        );
        assert_eq!(own.find(Hierarchy::V1("blkio")), None);
    }
}
