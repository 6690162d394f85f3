//! Measures the load generator's own threads and host, to tell whether they are the limit.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use super::limit::GeneratorLoad;

pub struct GeneratorReading {
    /// The nanoseconds for which each worker has run, and has waited for a core.
    workers: BTreeMap<PathBuf, [f64; 2]>,
    host_ticks: f64,
    host_idle_ticks: f64,
}

fn numbers_of_first_line(path: &Path) -> Option<Vec<f64>> {
    Some(fs::read_to_string(path).ok()?.lines().next()?.split_whitespace().flat_map(str::parse).collect())
}

impl GeneratorReading {
    pub fn take() -> Option<GeneratorReading> {
        let worker = |task: PathBuf| {
            fs::read_to_string(task.join("comm")).ok().filter(|name| name.starts_with("bench-"))?;
            let times = *numbers_of_first_line(&task.join("schedstat"))?.first_chunk()?;
            Some((task, times))
        };
        let workers = BTreeMap::from_iter(
            fs::read_dir("/proc/self/task").ok()?.flatten().filter_map(|task| worker(task.path())),
        );
        let ticks: [f64; 8] = *numbers_of_first_line(Path::new("/proc/stat"))?.first_chunk()?;
        let [_, _, _, idle, waiting_for_io, ..] = ticks;
        (!workers.is_empty()).then(|| GeneratorReading {
            workers,
            host_ticks: ticks.iter().sum(),
            host_idle_ticks: idle + waiting_for_io,
        })
    }
}

/// Returns the load between the first and the last reading. Each has its time in seconds.
pub fn load(readings: &[(f64, GeneratorReading)], paused: f64) -> GeneratorLoad {
    let [(began, first), .., (ended, last)] = readings else {
        return GeneratorLoad { paused, ..GeneratorLoad::default() };
    };
    let shares = last.workers.iter().filter_map(|(task, after)| {
        let before = first.workers.get(task)?;
        Some([0, 1].map(|at| (after[at] - before[at]) / 1e9 / (ended - began)))
    });
    let [running, waiting] =
        shares.clone().max_by(|a, b| (a[0] + a[1]).total_cmp(&(b[0] + b[1]))).unwrap_or_default();
    let ticks = last.host_ticks - first.host_ticks;
    let host_busy = (ticks - (last.host_idle_ticks - first.host_idle_ticks)) / ticks.max(1.0);
    GeneratorLoad { running, waiting, paused, cores: shares.map(|[running, _]| running).sum(), host_busy }
}
