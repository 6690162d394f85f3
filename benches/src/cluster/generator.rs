//! Measures the load generator's own threads and host, to tell whether they are the limit.

use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};

use rustix::thread::{CpuSet, sched_getaffinity};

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

/// Returns all ticks and the idle ones of some cores, from the text of `/proc/stat`.
fn ticks_of(cores: &CpuSet, stat: &str) -> [f64; 2] {
    let of_core = |line: &str| {
        let (core, ticks) = line.strip_prefix("cpu")?.split_once(' ')?;
        core.parse().ok().filter(|core| *core < CpuSet::MAX_CPU && cores.is_set(*core))?;
        let ticks: [f64; 8] = *Vec::from_iter(ticks.split(' ').flat_map(str::parse)).first_chunk()?;
        let [_, _, _, idle, waiting_for_io, ..] = ticks;
        Some([ticks.iter().sum(), idle + waiting_for_io])
    };
    stat.lines().filter_map(of_core).fold([0.0; 2], |sum, [all, idle]| [sum[0] + all, sum[1] + idle])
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
        let [host_ticks, host_idle_ticks] =
            ticks_of(&sched_getaffinity(None).ok()?, &fs::read_to_string("/proc/stat").ok()?);
        (!workers.is_empty()).then_some(GeneratorReading { workers, host_ticks, host_idle_ticks })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_core_that_the_process_may_not_use_does_not_count() {
        let mut cores = CpuSet::new();
        cores.set(1);
        let stat = "cpu  90 0 7 102 1 0 0 0\ncpu0 0 0 0 100 0 0 0 0\ncpu1 90 0 7 2 1 0 0 0\nctxt 5\n";
        assert_eq!(ticks_of(&cores, stat), [100.0, 3.0]);
    }
}
