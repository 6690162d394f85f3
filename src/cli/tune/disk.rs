//! `highwater tune disk`: writes to a disk as the journal does, and derives storage settings from its speed.

#![expect(clippy::disallowed_methods, reason = "driver: measures with the clock")]

use std::fs;
use std::io::{self, Write};
use std::os::unix::fs::{MetadataExt as _, OpenOptionsExt as _};
use std::path::Path;
use std::time::{Duration, Instant};

use hdrhistogram::Histogram;
use rand_xoshiro::Xoshiro256PlusPlus;
use rand_xoshiro::rand_core::{RngCore as _, SeedableRng as _};
use redb::StorageBackend as _;
use serde::Serialize;
use serde_json::{Value, json};

use super::DiskArgs;
use crate::config_file::load_or_refuse;
use crate::output::{environment, pretty, print};
use highwater_base::error::{ExitStatus, Failure};
use highwater_config::Sources;
use highwater_store::direct::{AlignedBuffer, BLOCK, DirectFile};

const MIB: u64 = 1 << 20;
const WINDOW_STEP: u64 = 64 << 10;
/// Maximum size of the test file. The file is also limited to a quarter of the free space.
const FILE_BYTES_MAX: u64 = 1024 * MIB;
/// Number of large writes that the test keeps in flight, to mimic a shard's journal.
const WRITERS: u64 = 4;

#[derive(Debug, Default, Serialize)]
pub struct DiskMeasurement {
    pub disk_bytes: u64,
    pub bytes_per_second: u64,
    pub flush_us_median: u64,
    pub flush_us_p99: u64,
}

/// Settings for the configuration's `storage` section, as `(key, value in bytes)` pairs.
pub type SuggestedSettings = [(&'static str, u64); 4];

impl DiskArgs {
    pub(super) fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let (config, folder) = (self.common.load()?, self.common.folder()?);
        let measured = measure(&folder, Duration::from_secs(self.seconds.into())).map_err(|error| {
            environment(format!("cannot measure the disk under {}: {error}", folder.display()))
        })?;
        let settings = settings(&measured, config.storage.journal_file_bytes);
        let text = if self.common.json {
            let storage: Value = settings.iter().copied().collect();
            pretty(&json!({ "measured": measured, "storage": storage }))
        } else {
            let (mib, DiskMeasurement { flush_us_median, flush_us_p99, .. }) =
                (measured.bytes_per_second / MIB, measured);
            let head = format!(
                "# Durable writes: {mib} MiB/s in bulk; 4 KiB take {flush_us_median} us (p99 {flush_us_p99} us).\n"
            );
            with_settings(&head, &settings)
        };
        print(out, &text)?;
        match self.common.config.as_ref().filter(|_| self.write) {
            Some(path) => write(path, self.common.sources()?, &settings),
            None => Ok(()),
        }
    }
}

fn measure(folder: &Path, time: Duration) -> io::Result<DiskMeasurement> {
    let space = rustix::fs::statvfs(folder)?;
    let file_bytes_max = FILE_BYTES_MAX.min(space.f_bavail * space.f_frsize / 4);
    if file_bytes_max < WRITERS * MIB {
        return Err(io::ErrorKind::StorageFull.into());
    }
    let path = folder.join(format!(".highwater-tune-{}", std::process::id()));
    fs::File::create_new(&path)?;
    let file = DirectFile::open(&path);
    // Without a name, the file is freed however this process ends.
    fs::remove_file(&path)?;
    let file = &file?;

    // The journal overwrites allocated blocks, which is faster than growing a file.
    eprintln!("1/3 preparing a file in {}", folder.display());
    let file_bytes = write_for(file, MIB, 0..file_bytes_max / MIB, time / 4)?.len() * MIB;
    eprintln!("2/3 small durable writes, for {:.0?}", time / 4);
    let small = write_for(file, BLOCK as u64, (0..file_bytes / BLOCK as u64).cycle(), time / 4)?;
    eprintln!("3/3 large durable writes, for {:.0?}", time / 2);
    let began = Instant::now();
    let large = std::thread::scope(|scope| {
        let places = |first| (0..).map(move |round| (first + round * WRITERS) % (file_bytes / MIB));
        let writers: Vec<_> = (0..WRITERS)
            .map(places)
            .map(|places| scope.spawn(move || write_for(file, MIB, places, time / 2)))
            .collect();
        writers
            .into_iter()
            .map(|writer| Ok(writer.join().expect("a writer does not panic")?.len()))
            .sum::<io::Result<u64>>()
    })?;
    Ok(DiskMeasurement {
        disk_bytes: space.f_blocks * space.f_frsize,
        bytes_per_second: ((large * MIB) as f64 / began.elapsed().as_secs_f64()) as u64,
        flush_us_median: small.value_at_quantile(0.5),
        flush_us_p99: small.value_at_quantile(0.99),
    })
}

/// Writes a block of `bytes` bytes at each block index in `places`. Stops once `time` has elapsed, but writes at least
/// one block. Returns the latencies in microseconds.
fn write_for(
    file: &DirectFile,
    bytes: u64,
    places: impl Iterator<Item = u64>,
    time: Duration,
) -> io::Result<Histogram<u64>> {
    let mut block = AlignedBuffer::new(bytes as usize);
    let data = block.first(bytes as usize);
    // A disk that compresses would be too fast with zeros.
    Xoshiro256PlusPlus::seed_from_u64(bytes).fill_bytes(data);
    let mut latencies = Histogram::new_with_max(600_000_000, 2).expect("the bounds are sound");
    let end = Instant::now() + time;
    for place in places {
        let began = Instant::now();
        file.write(place * bytes, data)?;
        latencies.saturating_record(u64::try_from(began.elapsed().as_micros()).unwrap_or(u64::MAX));
        if Instant::now() >= end {
            break;
        }
    }
    Ok(latencies)
}

/// Derives storage settings from the disk's speed and size:
///
/// - `checkpoint_bytes` is the amount that the disk can write in one to two seconds. This bounds crash recovery time.
/// - `journal_bytes_max` is four times `checkpoint_bytes`. Both are lowered if the journal would otherwise take more
///   than a tenth of the disk.
/// - `compaction_bytes_per_second` is an eighth of the disk's bandwidth.
/// - `disk_window_bytes` is what the disk writes in the time of three small durable writes, and at least in 1 ms.
///
/// The journal file size is left unchanged: it limits the batch size, and all nodes must have the same batch size
/// limit.
pub fn settings(measured: &DiskMeasurement, journal_file_bytes: u64) -> SuggestedSettings {
    let speed = measured.bytes_per_second / MIB;
    let checkpoint = speed
        .next_power_of_two()
        .clamp(128, 4096)
        .min(measured.disk_bytes / MIB / 40)
        .max(journal_file_bytes.div_ceil(MIB));
    let window = measured.bytes_per_second / 1000 * (3 * measured.flush_us_median).max(1000) / 1000;
    [
        ("checkpoint_bytes", checkpoint * MIB),
        ("journal_bytes_max", 4 * checkpoint * MIB),
        ("compaction_bytes_per_second", (speed / 8).max(1) * MIB),
        ("disk_window_bytes", window.clamp(MIB / 8, 16 * MIB) / WINDOW_STEP * WINDOW_STEP),
    ]
}

fn shown(bytes: u64) -> String {
    if bytes.is_multiple_of(MIB) { format!("{}MiB", bytes / MIB) } else { format!("{}KiB", bytes / 1024) }
}

/// Returns the YAML `text` with `settings` written into its `storage` section. Other lines and all comments are
/// preserved.
pub fn with_settings(text: &str, settings: &SuggestedSettings) -> String {
    let code = |line: &str| line.split('#').next().unwrap_or_default().trim_end().to_owned();
    let indent_of = |line: &str| line.len() - line.trim_start().len();
    let mut lines: Vec<String> = text.lines().map(str::to_owned).collect();
    for line in &mut lines {
        let old = code(line);
        let inline =
            old.strip_prefix("storage:").and_then(|it| it.trim().strip_prefix('{')?.strip_suffix('}'));
        let Some(inline) = inline else { continue };
        let stays =
            |entry: &&str| settings.iter().all(|(key, _)| !entry.trim().starts_with(&format!("{key}:")));
        let kept = inline.trim().split_terminator(',').filter(stays).map(String::from);
        let entries: Vec<_> =
            kept.chain(settings.iter().map(|(key, bytes)| format!(" {key}: {}", shown(*bytes)))).collect();
        *line = format!("storage: {{{}}}{}", entries.join(",").trim(), &line[old.len()..]);
        return lines.join("\n") + "\n";
    }
    let head = lines.iter().position(|line| code(line) == "storage:").unwrap_or_else(|| {
        lines.push("storage:".into());
        lines.len() - 1
    });
    for (key, bytes) in settings {
        let size = shown(*bytes);
        let filled = (head + 1..lines.len()).filter(|&at| !code(&lines[at]).is_empty());
        let section: Vec<usize> = filled.take_while(|&at| indent_of(&lines[at]) > 0).collect();
        let start = format!("{}{key}:", " ".repeat(section.first().map_or(2, |&at| indent_of(&lines[at]))));
        match section.iter().find(|&&at| lines[at].starts_with(&start)) {
            Some(&at) => lines[at] = format!("{start} {size}{}", &lines[at][code(&lines[at]).len()..]),
            None => lines.insert(section.last().unwrap_or(&head) + 1, format!("{start} {size}")),
        }
    }
    lines.join("\n") + "\n"
}

/// Writes the settings into the configuration file, unless that would make the configuration invalid.
pub fn write(path: &Path, sources: Sources, settings: &SuggestedSettings) -> Result<(), Failure> {
    let (name, old) = sources.file.clone().unwrap_or_default();
    let unchanged = |status, why: String| {
        Failure::new(status, format!("{name} is unchanged; add the settings above by hand. {why}"))
    };
    let new = with_settings(&old, settings);
    load_or_refuse(&Sources { file: Some((name.clone(), new.clone())), ..sources })
        .map_err(|why| unchanged(why.status, format!("The edited file would be refused: {why}")))?;
    replace(path, &new).map_err(|error| unchanged(ExitStatus::Environment, error.to_string()))?;
    eprintln!("wrote the settings to {name}; they apply from the node's next start");
    Ok(())
}

/// Replaces a file's text atomically. The file may hold secrets, so it keeps its owner and mode.
fn replace(path: &Path, text: &str) -> io::Result<()> {
    let path = path.canonicalize()?;
    let (old, temporary) =
        (fs::metadata(&path)?, path.with_extension(format!("tune-{}", std::process::id())));
    let mut file = fs::File::options().write(true).create_new(true).mode(0o600).open(&temporary)?;
    let mut finish = || {
        file.write_all(text.as_bytes())?;
        std::os::unix::fs::fchown(&file, Some(old.uid()), Some(old.gid()))?;
        file.set_permissions(old.permissions())?;
        file.sync_all()?;
        fs::rename(&temporary, &path)
    };
    finish().inspect_err(|_| drop(fs::remove_file(&temporary)))
}
