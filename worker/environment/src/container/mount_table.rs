//! Translates what a tracer has seen in a container to the files of the host.
//!
//! The innermost mount around a path decides what the path is. Links on either side can give a
//! mounted directory another name than it has on the host, so both sides are resolved.
//!
//! For example, with `/srv/data` mounted at `/data`, a read of `/data/a.csv` is reported as one of
//! `/srv/data/a.csv`. An access that cannot be translated sets the report's `gap`, which says why
//! the trace is incomplete.

use std::ffi::OsString;
use std::os::unix::ffi::OsStringExt;
use std::path::{Path, PathBuf};
use std::{env, fs, io, mem};

use dagmar_storage::trace::TracedPath;
use dagmar_tracer::report::{Found, Report};
use dagmar_types::collections::SortedMap;
use serde::{Deserialize, Serialize};

/// The directories that engines make anew for each container, besides its home.
const ENGINE_DIRS: [&str; 6] = [
    "/",
    "/tmp",
    "/var/tmp",
    "/run",
    "/dev/shm",
    "/.singularity.d/libs",
];

#[derive(Serialize, Deserialize)]
pub struct MountPoint {
    pub(crate) target: PathBuf,
    pub(crate) content: Content,
}

#[derive(Serialize, Deserialize)]
pub enum Content {
    /// The files at this canonical path of the host.
    Host(PathBuf),
    /// The image, whose digest is in the step's key, or a place that starts empty. Changes end with
    /// the container.
    Container,
    /// A directory that the worker cannot check, such as one from the engine's own configuration.
    Unknown,
}

/// The mounts of a container, by their canonical paths in it.
pub struct MountTable(SortedMap<PathBuf, Content>);

impl MountTable {
    /// `known` are the mounts that the client has asked for.
    pub fn of_this_container(known: Vec<MountPoint>) -> io::Result<MountTable> {
        let mut table = SortedMap::new();
        for target in mount_targets(&fs::read("/proc/self/mounts")?) {
            // Engines mount single files that describe the machine, such as /etc/hosts and drivers.
            let content = if Found::at(&target) == Found::Directory {
                Content::Unknown
            } else {
                Content::Container
            };
            table.insert(target, content);
        }

        let home = env::var_os("HOME").map(PathBuf::from);
        for directory in ENGINE_DIRS.map(PathBuf::from).into_iter().chain(home) {
            // Only a mount of its own counts: `HOME` may be a part of the project, for example.
            if let Some(content) = table.get_mut(&resolve(directory)) {
                *content = Content::Container;
            }
        }

        for MountPoint { target, content } in known {
            table.insert(resolve(target), content);
        }
        Ok(MountTable(table))
    }

    /// Leaves only the files of the host in a report, under their paths there.
    pub fn translate(&self, report: &mut Report) {
        for (path, access) in mem::take(&mut report.accesses) {
            match self.locate(path.as_path()) {
                Content::Host(on_host) => {
                    let other = report.accesses.insert(TracedPath::new(on_host), access);
                    // The order of the accesses through the two mounts is unknown.
                    if other.is_some() {
                        report.gap = Some(format!("it used {path} through two mounts"));
                    }
                }
                Content::Container => {}
                // Resolving a path looks at each directory on the way to it.
                Content::Unknown
                    if access.listing.is_none() && self.leads_to_host(path.as_path()) => {}
                Content::Unknown => {
                    report.gap = Some(format!("it used {path}, which is on an extra mount"));
                }
            }
        }

        for socket in mem::take(&mut report.sockets) {
            report.sockets.insert(match self.locate(socket.as_path()) {
                Content::Host(on_host) => TracedPath::new(on_host),
                // The step has not created the socket, so it leads out of the container.
                Content::Container | Content::Unknown => socket,
            });
        }
    }

    fn locate(&self, path: &Path) -> Content {
        let innermost = path
            .ancestors()
            .find_map(|ancestor| self.0.get_key_value(ancestor));
        match innermost {
            Some((target, Content::Host(source))) => {
                let below = path.iter().skip(target.iter().count());
                Content::Host(source.iter().chain(below).collect())
            }
            Some((_, Content::Unknown)) => Content::Unknown,
            Some((_, Content::Container)) | None => Content::Container,
        }
    }

    fn leads_to_host(&self, directory: &Path) -> bool {
        self.0.iter().any(|(target, content)| {
            matches!(content, Content::Host(_)) && target.starts_with(directory)
        })
    }
}

fn resolve(path: PathBuf) -> PathBuf {
    path.canonicalize().unwrap_or(path)
}

/// The second column of /proc/self/mounts.
fn mount_targets(table: &[u8]) -> impl Iterator<Item = PathBuf> {
    table
        .split(|byte| *byte == b'\n')
        .filter_map(|line| line.split(|byte| *byte == b' ').nth(1))
        .map(unescape)
}

/// The kernel writes white space and backslashes as a backslash and three octal digits.
fn unescape(field: &[u8]) -> PathBuf {
    let mut parts = field.split(|byte| *byte == b'\\');
    let mut bytes = parts.next().unwrap_or_default().to_vec();
    for part in parts {
        let (digits, rest) = part.split_at(part.len().min(3));
        bytes.extend(u8::from_str_radix(&String::from_utf8_lossy(digits), 8));
        bytes.extend_from_slice(rest);
    }
    OsString::from_vec(bytes).into()
}

#[cfg(test)]
mod tests {
    use dagmar_tracer::report::Access;

    use super::*;

    fn translated(paths: &[&str]) -> Report {
        let table = MountTable(SortedMap::from([
            ("/site".into(), Content::Unknown),
            ("/site/app".into(), Content::Host("/project".into())),
            ("/site/app/.dagmar".into(), Content::Container),
            ("/site/app/.dagmar/out".into(), Content::Host("/out".into())),
            ("/again".into(), Content::Host("/project".into())),
        ]));
        let mut report = Report::default();
        for path in paths {
            let access = Access::new(Found::Absent);
            report.accesses.insert(TracedPath::new(path), access);
        }
        table.translate(&mut report);
        report
    }

    #[test]
    fn the_innermost_mount_decides_what_a_path_is() {
        let report = translated(&[
            "/bin/sh",
            "/project/in-the-image",
            "/site",
            "/site/app/.dagmar/out",
            "/site/app/.dagmar/runs",
            "/site/app/data/a.csv",
        ]);
        let paths: Vec<String> = report.accesses.keys().map(ToString::to_string).collect();
        assert_eq!(paths, ["/out", "/project/data/a.csv"]);
        assert_eq!(report.gap, None);
    }

    #[test]
    fn a_file_that_the_worker_cannot_check_is_a_gap() {
        assert!(translated(&["/site/application"]).gap.is_some());
        assert!(translated(&["/site/app/a", "/again/a"]).gap.is_some());
    }

    #[test]
    fn mount_targets_are_unescaped() {
        let targets: Vec<_> = mount_targets(b"/dev/a /my\\040data\\134040 ext4 rw 0 0\n").collect();
        assert_eq!(targets, [Path::new("/my data\\040")]);
    }
}
