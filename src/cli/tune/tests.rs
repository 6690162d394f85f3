//! Tests of `highwater tune`. They change kernel settings only in a fake /proc and /sys tree.

use std::fs;
use std::os::unix::fs::{MetadataExt as _, PermissionsExt as _, symlink};

use super::disk::{self, DiskMeasurement, SuggestedSettings};
use super::*;

const UNIT: &str = "usr/lib/systemd/system/highwater.service";

/// The files of an untuned host: `(path, initial text, text after tuning)`.
const FILES: [(&str, &str, &str); 16] = [
    ("proc/sys/kernel/osrelease", "6.1.0-9-amd64", "6.1.0-9-amd64"),
    ("proc/sys/kernel/io_uring_disabled", "2", "1"),
    ("proc/sys/kernel/io_uring_group", "-1", "120"),
    ("etc/passwd", "highwater:x:110:120::/:", "highwater:x:110:120::/:"),
    (UNIT, "[Service]\nUser=highwater", "[Service]\nUser=highwater"),
    ("proc/sys/vm/dirty_background_ratio", "10", "5"),
    ("proc/sys/vm/dirty_ratio", "0", "0"),
    ("proc/sys/vm/swappiness", "60", "1"),
    ("proc/swaps", "Filename\n/swapfile", "Filename\n/swapfile"),
    ("proc/sys/net/core/somaxconn", "65535", "65535"),
    ("sys/devices/system/cpu/cpu0/cpufreq/scaling_governor", "performance", "performance"),
    ("sys/devices/system/cpu/cpu1/cpufreq/scaling_governor", "powersave", "performance"),
    ("sys/kernel/mm/transparent_hugepage/enabled", "[always] madvise never", "[always] madvise never"),
    ("sys/block/sdz/sdz1/partition", "1", "1"),
    ("sys/block/sdz/queue/rotational", "0", "0"),
    ("sys/block/sdz/queue/scheduler", "none [mq-deadline]", "none"),
];

const SETTINGS: SuggestedSettings = [
    ("checkpoint_bytes", 128 << 20),
    ("journal_bytes_max", 512 << 20),
    ("compaction_bytes_per_second", 9 << 20),
    ("disk_window_bytes", 192 << 10),
];

struct Tree(PathBuf);

impl Tree {
    fn new(name: &str) -> Self {
        let tree = Self(std::env::temp_dir().join(format!("highwater-tune-{name}-{}", std::process::id())));
        for (path, text, _) in FILES {
            tree.put(path, text);
        }
        let device = fs::metadata(&tree.0).unwrap().dev();
        let link = format!("sys/dev/block/{}:{}", rustix::fs::major(device), rustix::fs::minor(device));
        fs::create_dir_all(tree.0.join("sys/dev/block")).unwrap();
        symlink("../../block/sdz/sdz1", tree.0.join(link)).unwrap();
        tree
    }

    fn put(&self, path: &str, text: &str) -> PathBuf {
        let path = self.0.join(path);
        fs::create_dir_all(path.parent().unwrap()).unwrap();
        fs::write(&path, text).unwrap();
        path
    }

    fn texts(&self) -> [String; 16] {
        self.texts_of(FILES.map(|(path, ..)| path))
    }

    fn texts_of<const N: usize>(&self, paths: [&str; N]) -> [String; N] {
        paths.map(|path| fs::read_to_string(self.0.join(path)).unwrap().trim().to_owned())
    }

    fn run(&self, command: fn(HostArgs) -> TuneCommand) -> (bool, String) {
        let common = CommonTuneArgs { data_dir: Some(self.0.join("not/yet")), config: None, json: false };
        let mut out = Vec::new();
        let is_ok = command(HostArgs { common, root: self.0.clone() }).run(&mut out).is_ok();
        (is_ok, String::from_utf8(out).unwrap())
    }

    /// Asserts that `tune check` gives the check `name` this verdict, with a text that contains `words`.
    #[track_caller]
    fn finds(&self, verdict: &str, name: &str, words: &str) {
        let (text, start) = (self.run(TuneCommand::Check).1, format!("{verdict:<8} {name:<18} "));
        assert!(text.lines().any(|line| line.starts_with(&start) && line.contains(words)), "{text}");
    }
}

impl Drop for Tree {
    fn drop(&mut self) {
        fs::remove_dir_all(&self.0).unwrap();
    }
}

fn apply(host: HostArgs) -> TuneCommand {
    TuneCommand::Apply(ApplyArgs { host, dry_run: false })
}

#[test]
fn apply_changes_exactly_what_check_advises_and_says_how_to_undo_it() {
    let tree = Tree::new("apply");
    let (is_ok, text) = tree.run(TuneCommand::Check);
    assert!(is_ok && text.contains("advice   io_uring_disabled  2"), "{text}");
    assert_eq!(text.matches("tune apply").count(), 5, "{text}");
    let (_, text) = tree.run(|host| TuneCommand::Apply(ApplyArgs { host, dry_run: true }));
    assert_eq!(text.matches("would: ").count(), 6, "{text}");
    assert_eq!(tree.texts(), FILES.map(|(_, before, _)| before));

    let (is_ok, text) = tree.run(apply);
    assert!(is_ok && text.contains("scheduler to none; undo: echo mq-deadline > "), "{text}");
    assert_eq!(tree.texts(), FILES.map(|(.., after)| after));
    assert_eq!(tree.run(apply), (true, "Nothing was changed.\n".into()));
    assert!(tree.run(TuneCommand::Check).0);
    tree.put("proc/sys/kernel/osrelease", "5.4.0");
    tree.finds("advice", "kernel", "falls back to epoll");
}

#[test]
fn a_value_that_is_not_taken_fails_after_the_other_changes() {
    let tree = Tree::new("refused");
    let switch = tree.0.join(FILES[1].0);
    fs::remove_file(&switch).unwrap();
    symlink("/dev/null", switch).unwrap();
    let (is_ok, text) = tree.run(apply);
    assert_eq!((is_ok, text.matches("set: ").count()), (false, 5), "{text}");
}

#[test]
fn io_uring_is_opened_to_the_group_of_the_node_and_to_nobody_else() {
    let tree = Tree::new("group");
    let (switch, group) = (FILES[1].0, FILES[2].0);
    tree.put(switch, "1");
    tree.put(group, "120");
    tree.finds("ok", "io_uring_disabled", "group 120");
    tree.put(group, "77");
    tree.finds("advice", "io_uring_disabled", "SupplementaryGroups=77");
    tree.run(apply);
    assert_eq!(tree.texts_of([switch, group]), ["1", "77"], "the operator's group stays");
    tree.put("etc/group", "rings:x:77:other,highwater");
    tree.finds("ok", "io_uring_disabled", "group 77");
    tree.put("etc/group", "rings:x:77:other");
    tree.put(UNIT, "[Service]\nUser=highwater\nSupplementaryGroups=adm rings");
    tree.finds("ok", "io_uring_disabled", "group 77");

    fs::remove_file(tree.0.join(UNIT)).unwrap();
    tree.put("proc/self/status", "Gid:\t100\t100\t100\t100\nGroups:\t100");
    tree.put(group, "-1");
    tree.finds("advice", "io_uring_disabled", "kernel.io_uring_group=GID");
    tree.run(apply);
    assert_eq!(tree.texts_of([switch, group]), ["1", "-1"], "the shell's group need not be the node's");
}

#[test]
fn limits_are_those_of_the_running_node_or_else_of_the_unit_or_else_of_the_shell() {
    let tree = Tree::new("limits");
    let limits = |files| format!("Max open files 1024 {files} files\nMax locked memory 65536 65536 bytes");
    tree.put("proc/self/limits", &limits(4096));
    tree.put(UNIT, include_str!("highwater.service"));
    tree.finds("ok", "nofile", "1048576 files in highwater.service");
    tree.finds("ok", "memlock", "unlimited");
    let drop_in = "[Service]\n#LimitNOFILE=1\nLimitNOFILE = 100:2000\nLimitMEMLOCK=16M";
    tree.put("etc/systemd/system/highwater.service.d/override.conf", drop_in);
    tree.finds("advice", "nofile", "2000 files");
    tree.finds("advice", "memlock", "16777216 bytes");

    tree.put("not/yet/LOCK", "4711");
    tree.put("proc/4711/limits", &limits(70_000));
    tree.put("proc/4711/comm", "bash");
    tree.finds("advice", "nofile", "2000 files");
    tree.put("proc/4711/comm", "highwater");
    tree.finds("ok", "nofile", "70000 files in the running node");

    fs::remove_file(tree.0.join("proc/4711/comm")).unwrap();
    fs::remove_file(tree.0.join(UNIT)).unwrap();
    tree.finds("advice", "nofile", "4096 files in this shell");
}

#[test]
fn settings_follow_the_disk_and_are_always_valid() {
    for (mib_per_second, disk_gib, checkpoint_mib) in
        [(0, 0, 64), (100, 500, 128), (900, 500, 1024), (900, 10, 256), (90_000, 9000, 4096)]
    {
        let measured = DiskMeasurement {
            disk_bytes: disk_gib << 30,
            bytes_per_second: mib_per_second << 20,
            ..DiskMeasurement::default()
        };
        let text =
            disk::with_settings(&highwater_config::render_reference(), &disk::settings(&measured, 64 << 20));
        let loaded =
            load_or_refuse(&Sources { file: Some(("f".into(), text)), ..Sources::default() }).unwrap();
        assert_eq!(loaded.config.storage.checkpoint_bytes >> 20, checkpoint_mib);
    }
}

#[test]
fn a_configuration_keeps_its_comments_and_mode_or_stays_unchanged() {
    let tree = Tree::new("write");
    let write = |text: &str| {
        let path = tree.put("node.yaml", text);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
        let is_ok =
            disk::write(&path, with_file(Sources::default(), Some(&path)).unwrap(), &SETTINGS).is_ok();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o777, 0o640);
        (is_ok, fs::read_to_string(path).unwrap())
    };
    let old = "storage: # ours\n# why\n    journal_bytes_max: 8GiB  # large\n\nlog:\n  level: warn";
    let new = "storage: # ours\n# why\n    journal_bytes_max: 512MiB  # large\n    checkpoint_bytes: 128MiB\n    \
               compaction_bytes_per_second: 9MiB\n    disk_window_bytes: 192KiB\n\nlog:\n  level: warn\n";
    assert_eq!(write(old), (true, new.into()));
    let new = "storage: {data_dir: d, checkpoint_bytes: 128MiB, journal_bytes_max: 512MiB, \
               compaction_bytes_per_second: 9MiB, disk_window_bytes: 192KiB} # ours\n";
    assert_eq!(write("storage: {journal_bytes_max: 8GiB, data_dir: d} # ours"), (true, new.into()));
    assert_eq!(write("{storage: {data_dir: d}}"), (false, "{storage: {data_dir: d}}".into()));
}

#[test]
fn interrupts_are_traced_to_their_cores_and_those_on_a_few_shards_get_advice() {
    let tree = Tree::new("interrupts");
    for (device, function, irq, core) in
        [("class/net/eth0", "nic", 30, "2"), ("block/sdz", "disk", 41, "0-1")]
    {
        tree.put(&format!("sys/devices/{function}/msi_irqs/{irq}"), "msix");
        let child = tree.put(&format!("sys/devices/{function}/virtio0/vendor"), "");
        let link = tree.put(&format!("sys/{device}/uevent"), "").with_file_name("device");
        symlink(child.parent().unwrap(), link).unwrap();
        tree.put(&format!("proc/irq/{irq}/effective_affinity_list"), core);
    }
    let finding = |name| {
        let all = checks::all(&host::KernelFiles { root: tree.0.clone() }, &tree.0);
        all.into_iter().find(|finding| finding.name == name).unwrap().text
    };
    assert_eq!(finding("disk_interrupts"), "sdz on cores 0-1");
    assert_eq!(finding("network_interrupts"), "eth0 on cores 2");
    for core in [2, 3] {
        tree.put(&format!("proc/self/task/{core}/comm"), &format!("shard-{core}"));
        tree.put(&format!("proc/self/task/{core}/status"), &format!("Cpus_allowed_list:\t{core}"));
    }
    assert!(finding("network_interrupts").contains("the shards on cores 2 take them"));
}
