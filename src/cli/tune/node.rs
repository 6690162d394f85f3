//! Finds the limits and groups that a node has on this host. They are rarely those of the shell that runs `tune`.

use std::collections::BTreeMap;
use std::fmt;
use std::fs;
use std::path::Path;

use super::host::KernelFiles;
use highwater_metadata::collect::Collect as _;
use highwater_runtime::data_dir::LOCK;

const UNIT: &str = "highwater.service";
/// The folders of systemd's units, in ascending order of precedence.
const UNIT_FOLDERS: [&str; 5] = ["lib", "usr/lib", "usr/local/lib", "run", "etc"];

/// Where the node's limits and groups come from.
pub enum LimitSource {
    /// The process that holds the data directory. The field is its folder in `proc`.
    Running(String),
    /// The installed systemd unit. The field is its text, followed by the texts of its drop-ins.
    Unit(String),
    Shell,
}

/// The names of a resource limit.
pub struct ResourceLimit {
    /// The limit's label in `proc`.
    pub label: &'static str,
    /// The limit's key in a unit.
    pub key: &'static str,
    /// The value of a unit that lacks the key.
    pub default: &'static str,
    /// Whether the node raises its soft limit to the hard one.
    pub is_raised: bool,
}

impl LimitSource {
    pub fn find(host: &KernelFiles, data_dir: &Path) -> Self {
        let pid = fs::read_to_string(data_dir.join(LOCK)).ok().and_then(|pid| pid.trim().parse::<u32>().ok());
        // The file outlives the node, so another process may have that id by now.
        let process = pid.filter(|pid| *pid != std::process::id()).map(|pid| format!("proc/{pid}"));
        match process.filter(|at| host.value(&format!("{at}/comm")).is_some_and(|name| name == "highwater")) {
            Some(process) => Self::Running(process),
            None => unit(host).map_or(Self::Shell, Self::Unit),
        }
    }

    /// Returns the path of a file of the running node in `proc`, or else that of this process.
    pub fn file(&self, name: &str) -> String {
        match self {
            Self::Running(process) => format!("{process}/{name}"),
            _ => format!("proc/self/{name}"),
        }
    }

    /// Returns the value of `limit` that the node works with. `u64::MAX` stands for no limit.
    pub fn limit(&self, host: &KernelFiles, limit: &ResourceLimit) -> Option<u64> {
        let [soft, hard] = match self {
            Self::Unit(unit) => {
                let value = values(unit, limit.key).last().unwrap_or(limit.default);
                <[&str; 2]>::from(value.split_once(':').unwrap_or((value, value))).map(amount)
            }
            _ => match &host.words(&self.file("limits"), limit.label)?[..] {
                [soft, hard, ..] => [amount(soft), amount(hard)],
                _ => return None,
            },
        };
        if limit.is_raised { hard } else { soft }
    }

    /// Returns the ids of the node's groups, beginning with its own.
    pub fn groups(&self, host: &KernelFiles) -> Vec<u32> {
        let Self::Unit(unit) = self else {
            let ids = |label| host.words(&self.file("status"), label).unwrap_or_default();
            let all = ids("Gid:").into_iter().take(1).chain(ids("Groups:"));
            return all.filter_map(|id| id.parse().ok()).collect();
        };
        let [users, groups] = ["etc/passwd", "etc/group"].map(|file| host.text(file).unwrap_or_default());
        let user = values(unit, "User").last().unwrap_or("root");
        let by_name = |name: &str| {
            name.parse().ok().or_else(|| rows(&groups).find(|row| row[0] == name)?[2].parse().ok())
        };
        let own = match values(unit, "Group").last() {
            Some(group) => by_name(group),
            None => {
                rows(&users).find(|row| row[0] == user || row[2] == user).and_then(|row| row[3].parse().ok())
            }
        };
        let added = values(unit, "SupplementaryGroups").flat_map(str::split_whitespace).filter_map(by_name);
        let joined = rows(&groups).filter(|row| row[3].split(',').any(|member| member == user));
        let others = added.chain(joined.filter_map(|row| row[2].parse().ok()));
        // An unknown group counts as root's, which `tune apply` opens nothing to.
        [own.unwrap_or(0)].into_iter().chain(others).collect()
    }
}

impl fmt::Display for LimitSource {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Running(_) => "the running node",
            Self::Unit(_) => UNIT,
            Self::Shell => "this shell",
        })
    }
}

/// Reads the unit and its drop-ins, in the order in which systemd applies them.
fn unit(host: &KernelFiles) -> Option<String> {
    let folders = UNIT_FOLDERS.map(|folder| format!("{folder}/systemd/system/{UNIT}"));
    let unit = folders.iter().rev().find_map(|file| host.text(file)).filter(|text| !text.is_empty())?;
    let drop_ins: BTreeMap<_, _> = folders
        .iter()
        .flat_map(|file| fs::read_dir(host.root.join(format!("{file}.d"))).into_iter().flatten().flatten())
        .filter(|entry| entry.path().extension().is_some_and(|ending| ending == "conf"))
        .map(|entry| (entry.file_name(), fs::read_to_string(entry.path()).unwrap_or_default()))
        .collect_tree();
    Some(drop_ins.values().fold(unit, |all, text| all + "\n" + text))
}

/// Returns the values of `key` in a unit. An empty value drops those before it.
fn values<'a>(unit: &'a str, key: &str) -> impl Iterator<Item = &'a str> + use<'a> {
    let mut found = Vec::new();
    for (_, value) in
        unit.lines().filter_map(|line| line.split_once('=')).filter(|(name, _)| name.trim() == key)
    {
        match value.trim() {
            "" => found.clear(),
            value => found.push(value),
        }
    }
    found.into_iter()
}

/// Splits the lines of `passwd` or `group` into their fields, of which each row has at least four.
fn rows(text: &str) -> impl Iterator<Item = Vec<&str>> {
    text.lines().map(|line| Vec::from_iter(line.split(':'))).filter(|row| row.len() >= 4)
}

/// Parses a limit as `proc` or a unit writes it, such as `unlimited` or `64M`.
fn amount(text: &str) -> Option<u64> {
    if matches!(text, "unlimited" | "infinity") {
        return Some(u64::MAX);
    }
    let (number, suffix) = text.split_at(text.find(|c: char| !c.is_ascii_digit()).unwrap_or(text.len()));
    let shift = (0..).step_by(10).zip(["", "K", "M", "G", "T"]).find(|(_, known)| *known == suffix)?.0;
    Some(number.parse::<u64>().ok()?.saturating_mul(1_u64 << shift))
}
