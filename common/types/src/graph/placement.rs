//! Placement: the workers on which a task may run, and its priority in the queue.
//!
//! A task asks for amounts, such as memory or GPUs, and for labels that a worker must have.
//! Secrets are matched as labels too: a worker that provides the variable `TOKEN` has the label
//! `secret/TOKEN`.

use crate::formatting::{format_bytes, format_count, format_cpus, format_gpus};
use crate::limits::{NODES_MAX, PLACEMENT_ENTRIES_MAX};
use crate::namespace::{Namespace, NamespaceSet};
use crate::time::Span;

/// The name of the resource that counts bytes of memory.
pub const MEMORY: &str = "memory";
/// The name of the resource whose units are single devices.
pub const GPUS: &str = "gpus";
/// The name under which a task asks for a part of one GPU, instead of [`GPUS`]. No worker offers
/// it, and users cannot write it, because it contains spaces.
pub const GPU_SHARE: &str = "thousandths of a GPU";
/// One device, in the unit of [`GPU_SHARE`].
pub const WHOLE_GPU: u64 = 1_000;
/// The labels of a worker whose GPUs are all alike: their model, and the memory of each.
pub const GPU_MODEL: &str = "gpu_model";
pub const GPU_MEMORY: &str = "gpu_memory";
/// The name of the resource in which a worker with a deadline advertises how many microseconds it
/// has left. Users cannot write this name, because it contains a space.
pub const LIFETIME: &str = "time left";
/// The name of the resource in which the cluster state keeps the log time at which a worker ends.
/// The coordinator converts the advertised [`LIFETIME`] in place, so the stored name is the same.
pub const TERMINATION_TIME: &str = LIFETIME;
/// The key under which [`Placement::requires`] holds the time limit of a task, in microseconds.
const REQUIRED_LIFETIME_KEY: &str = "time left";
/// A wildcard for every resource or label that a worker does not list. The worker of a local run
/// has it among its resources and among its labels, because there is no other machine to choose.
pub const PLACEMENT_WILDCARD: &str = "*";

/// The value of a secret's label that tasks require.
const PROVIDED: &str = "yes";
/// Starts the value of a secret's label that lists the namespaces that may use the secret, as in
/// `for:etl+ml` or `for:*`. Without this prefix, only the namespace `default` may use it.
const GRANT_PREFIX: &str = "for:";

/// Where a worker provides a secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SecretLocation {
    Variable,
    File,
}

impl SecretLocation {
    const ALL: [SecretLocation; 2] = [SecretLocation::Variable, SecretLocation::File];

    /// The label of a worker that provides this secret; None for names that are not valid in a
    /// label, and for paths, which are not secret names.
    pub fn label(self, name: &str) -> Option<(String, String)> {
        let key = format!("{}{name}", self.label_prefix());
        let is_name = is_resource_name(&key) && !name.contains('/') && !name.starts_with('.');
        is_name.then(|| (key, PROVIDED.to_owned()))
    }

    /// The label of a worker that provides this secret to these namespaces.
    pub fn granted_label(self, name: &str, to: &NamespaceSet) -> Option<(String, String)> {
        let (key, provided) = self.label(name)?;
        let value = match to {
            NamespaceSet::All => format!("{GRANT_PREFIX}*"),
            NamespaceSet::Only(names) if names.iter().all(Namespace::is_default) => provided,
            NamespaceSet::Only(_) => format!("{GRANT_PREFIX}{}", to.to_field().join("+")),
        };
        Some((key, value))
    }

    /// The value of a worker's label as the tasks of a namespace see it.
    ///
    /// An ordinary label is unchanged. The label of a secret has the value that tasks require if
    /// the secret is granted to the namespace, and is None otherwise.
    pub fn label_in<'a>(namespace: &Namespace, key: &str, value: &'a str) -> Option<&'a str> {
        if Self::from_label(key).is_none() {
            return Some(value);
        }
        let Some(names) = value.strip_prefix(GRANT_PREFIX) else {
            return namespace.is_default().then_some(value);
        };
        names
            .split('+')
            .any(|name| name == "*" || name == namespace.as_str())
            .then_some(PROVIDED)
    }

    /// The location and the name of the secret for which a label stands.
    pub fn from_label(key: &str) -> Option<(SecretLocation, &str)> {
        Self::ALL
            .into_iter()
            .find_map(|location| Some((location, key.strip_prefix(location.label_prefix())?)))
    }

    fn label_prefix(self) -> &'static str {
        match self {
            SecretLocation::Variable => "secret/",
            SecretLocation::File => "secret-file/",
        }
    }
}

/// The rule of [`is_resource_name`], for messages.
pub const RESOURCE_NAME_RULE: &str =
    "names must consist of at most 63 letters, digits, `-`, `_`, `.` and `/`";

/// Memory units in their common spellings, with their sizes in bytes.
const UNITS: [(&str, u64); 16] = [
    ("K", 1_000),
    ("KB", 1_000),
    ("KI", 1 << 10),
    ("KIB", 1 << 10),
    ("M", 1_000_000),
    ("MB", 1_000_000),
    ("MI", 1 << 20),
    ("MIB", 1 << 20),
    ("G", 1_000_000_000),
    ("GB", 1_000_000_000),
    ("GI", 1 << 30),
    ("GIB", 1 << 30),
    ("T", 1_000_000_000_000),
    ("TB", 1_000_000_000_000),
    ("TI", 1 << 40),
    ("TIB", 1 << 40),
];

/// The requirements of a task besides its CPUs. Without any, each worker fits.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Placement {
    /// [`MEMORY`] in bytes, [`GPUS`] or [`GPU_SHARE`], and resources that operators name. Sorted by
    /// name; no amount is 0.
    pub amounts: Vec<(String, u64)>,
    /// Labels that the worker must have, sorted by key. [`Self::with_lifetime`] adds an entry that
    /// is not a label, so use [`Self::required_labels`] to match workers.
    pub requires: Vec<(String, String)>,
    /// Tasks with a higher priority are served first.
    pub priority: i32,
    /// The number of workers that run the task together. Each of them must meet all requirements.
    pub nodes: Option<u32>,
}

/// The capacity of the only worker of a local run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LocalCapacity {
    pub cpu_millis: u32,
    pub amounts: Vec<(String, u64)>,
}

/// True for a valid name of an operator-defined resource or label.
pub fn is_resource_name(name: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_./".contains(c);
    (1..=63).contains(&name.len()) && name.chars().all(is_allowed)
}

/// A worker's total amount of a resource.
pub fn amount_of(amounts: &[(String, u64)], name: &str) -> u64 {
    let find = |name: &str| amounts.iter().find(|(candidate, _)| candidate == name);
    find(name)
        .or_else(|| find(PLACEMENT_WILDCARD))
        .map_or(0, |(_, amount)| *amount)
}

/// The value of a worker's label; None if it has no such label.
pub fn label_of<'a>(labels: &'a [(String, String)], key: &str) -> Option<&'a str> {
    let find = |key: &str| labels.iter().find(|(candidate, _)| candidate == key);
    find(key)
        .or_else(|| find(PLACEMENT_WILDCARD))
        .map(|(_, value)| value.as_str())
}

impl Placement {
    /// Whether a worker with these amounts and labels could run the task while it is idle.
    pub fn fits(&self, amounts: &[(String, u64)], labels: &[(String, String)]) -> bool {
        self.whole_amounts()
            .all(|(name, required)| amount_of(amounts, name) >= required)
            && self.allows(labels)
    }

    /// What the task takes from a worker that runs nothing else: a share of a GPU takes a device.
    pub fn whole_amounts(&self) -> impl Iterator<Item = (&str, u64)> {
        self.amounts
            .iter()
            .map(|(name, amount)| match name.as_str() {
                GPU_SHARE => (GPUS, 1),
                name => (name, *amount),
            })
    }

    /// One of [`Self::whole_amounts`], or 0.
    pub fn whole_amount(&self, resource: &str) -> u64 {
        self.whole_amounts()
            .find(|(name, _)| *name == resource)
            .map_or(0, |(_, amount)| amount)
    }

    /// The thousandths of a GPU that the task asks for; None unless it shares a device.
    pub fn gpu_share(&self) -> Option<u64> {
        let share = amount_of(&self.amounts, GPU_SHARE);
        (share > 0).then_some(share)
    }

    /// The task's `gpus`, in thousandths.
    pub fn gpu_millis(&self) -> u64 {
        self.gpu_share()
            .unwrap_or_else(|| amount_of(&self.amounts, GPUS).saturating_mul(WHOLE_GPU))
    }

    /// The number of processes that one attempt starts.
    pub fn rank_count(&self) -> u32 {
        self.nodes.unwrap_or(1)
    }

    /// The number of GPUs that one machine needs to run all ranks of the task.
    pub fn gpus_of_all_ranks(&self) -> u64 {
        let ranks = u64::from(self.rank_count());
        match self.gpu_share() {
            Some(share) => ranks.div_ceil((WHOLE_GPU / share).max(1)),
            None => self.whole_amount(GPUS).saturating_mul(ranks),
        }
    }

    /// Whether a worker with these labels may run the task.
    pub fn allows(&self, labels: &[(String, String)]) -> bool {
        self.required_labels().all(|(key, value)| {
            label_of(labels, key).is_some_and(|found| found == value || found == PLACEMENT_WILDCARD)
        })
    }

    /// The key and the value of each label that the worker must have.
    pub fn required_labels(&self) -> impl Iterator<Item = &(String, String)> {
        self.requires
            .iter()
            .filter(|(key, _)| key != REQUIRED_LIFETIME_KEY)
    }

    /// How much time the worker must have left; None for a task without a time limit.
    pub fn required_lifetime(&self) -> Option<Span> {
        let (_, micros) = self
            .requires
            .iter()
            .find(|(key, _)| key == REQUIRED_LIFETIME_KEY)?;
        micros.parse().ok().map(Span)
    }

    /// The same requirements with this required worker lifetime.
    pub fn with_lifetime(mut self, lifetime: Option<Span>) -> Placement {
        self.requires
            .retain(|(key, _)| key != REQUIRED_LIFETIME_KEY);
        if let Some(lifetime) = lifetime {
            self.requires
                .push((REQUIRED_LIFETIME_KEY.to_owned(), lifetime.0.to_string()));
        }
        self.requires.sort();
        self
    }

    /// The same requirements, plus the labels for these secrets.
    pub(super) fn with_secrets(&self, location: SecretLocation, names: &[String]) -> Placement {
        let mut placement = self.clone();
        placement
            .requires
            .extend(names.iter().filter_map(|name| location.label(name)));
        placement.requires.sort();
        placement.requires.dedup();
        placement
    }

    /// The same requirements with this much memory.
    pub fn with_memory(&self, bytes: u64) -> Placement {
        self.replacing(MEMORY, MEMORY, bytes)
    }

    /// The same requirements with twice the share of a GPU, up to a whole one. None without a share.
    pub fn with_twice_the_gpu_share(&self) -> Option<Placement> {
        Some(match self.gpu_share()? * 2 {
            share @ ..WHOLE_GPU => self.replacing(GPU_SHARE, GPU_SHARE, share),
            _ => self.replacing(GPU_SHARE, GPUS, 1),
        })
    }

    fn replacing(&self, old: &str, new: &str, amount: u64) -> Placement {
        let mut placement = self.clone();
        placement.amounts.retain(|(name, _)| name != old);
        placement.amounts.push((new.to_owned(), amount));
        placement.amounts.sort();
        placement
    }

    pub(super) fn verify(&self) -> Result<(), &'static str> {
        let Placement {
            amounts, requires, ..
        } = self;
        if amounts.len() + requires.len() > PLACEMENT_ENTRIES_MAX {
            return Err("too many resources and labels");
        }

        if !(1..=NODES_MAX).contains(&self.rank_count()) {
            return Err("invalid number of nodes");
        }

        let has_valid_amounts = amounts.iter().all(|(name, amount)| match name.as_str() {
            GPU_SHARE => (1..WHOLE_GPU).contains(amount) && amount_of(amounts, GPUS) == 0,
            name => is_resource_name(name) && *amount > 0,
        });
        if !has_valid_amounts || !amounts.is_sorted_by(|(name, _), (next, _)| name < next) {
            return Err("invalid resource request");
        }

        let has_valid_labels = requires
            .iter()
            .all(|(key, value)| is_resource_name(key) && is_label_value(value));
        if !has_valid_labels || !requires.is_sorted_by(|(key, _), (next, _)| key < next) {
            return Err("invalid label requirement");
        }
        Ok(())
    }
}

/// True if a label can have this value.
pub fn is_label_value(value: &str) -> bool {
    value.len() <= 255 && value != PLACEMENT_WILDCARD && !value.chars().any(char::is_control)
}

/// Reads a number with at most three decimals and a unit as bytes.
pub fn parse_bytes(text: &str) -> Option<u64> {
    let (number, unit) = text.split_at(text.find(|c: char| c.is_ascii_alphabetic())?);
    let (_, unit_bytes) = UNITS
        .iter()
        .find(|(name, _)| name.eq_ignore_ascii_case(unit))?;
    let thousandths = parse_thousandths(number.trim_end())?;
    Some(thousandths.checked_mul(*unit_bytes)? / 1_000)
}

/// Reads a number with at most three decimals as a count of thousandths.
pub fn parse_thousandths(number: &str) -> Option<u64> {
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    let all_digits = |digits: &str| digits.bytes().all(|byte| byte.is_ascii_digit());
    if integer.is_empty() || fraction.len() > 3 || !all_digits(integer) || !all_digits(fraction) {
        return None;
    }
    // `1.5` becomes `1500`, without the rounding errors of a float.
    format!("{integer}{fraction:0<3}").parse().ok()
}

/// Formats an amount of a resource besides CPUs: `2 GPUs`, `4.0 GB of memory`, `3 licences`.
pub fn format_amount(name: &str, amount: u64) -> String {
    match name {
        MEMORY => format!("{} of memory", format_bytes(amount)),
        GPUS => format_count(amount, "GPU"),
        GPU_SHARE => format_gpus(amount),
        name => format!("{amount} {name}"),
    }
}

/// Formats the requirements of a step: `1 CPU, 2 GPUs and zone=a`.
pub fn format_requirements(cpu_millis: u32, placement: &Placement) -> String {
    let mut requirements = vec![format_cpus(u64::from(cpu_millis))];
    for (name, amount) in &placement.amounts {
        requirements.push(format_amount(name, *amount));
    }
    for (key, value) in placement.required_labels() {
        requirements.push(match SecretLocation::from_label(key) {
            Some((_, secret)) => format!("the secret `{secret}`"),
            None => format!("{key}={value}"),
        });
    }
    let of_one_worker = match requirements.pop() {
        Some(last) if !requirements.is_empty() => format!("{} and {last}", requirements.join(", ")),
        last => last.unwrap_or_default(),
    };
    match placement.rank_count() {
        1 => of_one_worker,
        nodes => format!("{of_one_worker} on each of {nodes} nodes"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pairs<T: Clone>(pairs: &[(&str, T)]) -> Vec<(String, T)> {
        pairs
            .iter()
            .map(|(name, value)| ((*name).to_owned(), value.clone()))
            .collect()
    }

    #[test]
    fn a_worker_needs_every_label_or_the_wildcard() {
        let requires = pairs(&[("disk", "ssd".to_owned()), ("zone", "a".to_owned())]);
        let placement = Placement {
            requires,
            ..Placement::default()
        };
        let check = |labels: &[(&str, &str)], fits| {
            let labels = labels
                .iter()
                .map(|(key, value)| (*key, (*value).to_owned()));
            let labels = pairs(&labels.collect::<Vec<_>>());
            assert_eq!(placement.allows(&labels), fits, "{labels:?}");
        };

        check(&[], false);
        check(&[("disk", "ssd")], false);
        check(&[("disk", "ssd"), ("zone", "b")], false);
        check(&[("disk", "ssd"), ("other", "1"), ("zone", "a")], true);
        check(&[("*", "*")], true);
        check(&[("*", "*"), ("zone", "b")], false);
    }

    #[test]
    fn an_unlisted_resource_has_the_wildcard_amount() {
        let all = pairs(&[("*", 9), ("gpus", 2)]);
        assert_eq!(
            (amount_of(&all, "gpus"), amount_of(&all, "licences")),
            (2, 9)
        );
        assert_eq!(amount_of(&all[1..], "licences"), 0);
    }

    #[test]
    fn memory_sizes_require_a_unit() {
        let check = |text, bytes| assert_eq!(parse_bytes(text), bytes, "{text}");
        check("4GB", Some(4_000_000_000));
        check("4 GiB", Some(4 << 30));
        check("1.5G", Some(1_500_000_000));
        check("512Mi", Some(512 << 20));
        check("0.001 kB", Some(1));
        for bad in [
            "4",
            "",
            "GB",
            "4 cows",
            "-1GB",
            "1e3GB",
            "99999999999999TB",
            "0.0001GB",
        ] {
            check(bad, None);
        }
    }

    #[test]
    fn every_prefix_has_every_spelling() {
        for (prefix, power) in [("K", 1), ("M", 2), ("G", 3), ("T", 4)] {
            for (suffix, base) in [("", 1000_u64), ("B", 1000), ("i", 1024), ("iB", 1024)] {
                let text = format!("1{prefix}{suffix}");
                assert_eq!(parse_bytes(&text), Some(base.pow(power)), "{text}");
            }
        }
    }
}
