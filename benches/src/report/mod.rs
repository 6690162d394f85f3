//! The output of a run: progress lines, a summary, a histogram log and an HTML page.

pub mod hlog;
pub mod html;
pub mod plot;
pub mod summary;
pub mod unlike;

use std::fs::{self, File};
use std::io::{self, BufWriter, IsTerminal, Write};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use anyhow::{Context, Result};
use serde::Serialize;

use crate::cli::OutputArgs;
use crate::load::recorder::RunPhase;
use crate::results::SecondStats;
use crate::units::{byte_rate, civil, grouped, nanos};
use hlog::HistogramLog;
use summary::RunConfig;

/// Prints a note to standard error, so that the note does not mix with the results.
pub fn note(text: &str) {
    // A closed terminal must not keep a command from cleaning up.
    let _ = writeln!(io::stderr(), "note: {text}");
}

/// Prints a progress line to standard error, with the throughput and latencies of a one-second period.
pub fn progress_line(second: &SecondStats) {
    let Some(headline) = second.headline() else { return };
    // A second of the drain gets a line only if answers still came in it.
    if second.phase == RunPhase::Drain && headline.requests == 0 && headline.records == 0 {
        return;
    }
    let is_drain = second.phase == RunPhase::Drain;
    let phase = match second.phase {
        RunPhase::Warmup => "warm-up",
        RunPhase::Measured => "",
        RunPhase::Drain => "drain",
    };
    // The drain may be shorter than a second, so its line shows a count instead of a rate.
    let rate = |count: u64| match is_drain {
        true => format!("{:>10} records", grouped(count as f64)),
        false => format!("{:>10} rec/s", grouped(count as f64 / second.length.max(1e-3))),
    };
    let mut line = format!("{:>5.0} s {phase:<7} ", second.at + second.length);
    if let (Some(answers), Some(_)) = (&second.answers, &second.arrivals) {
        line += &format!("sent {}  received ", rate(answers.records));
    }
    line += &rate(headline.records);
    if !is_drain {
        line += &format!(" {:>11}", byte_rate(headline.bytes as f64 / second.length.max(1e-3)));
    }
    if !headline.latencies.is_empty() {
        let at = |q| nanos(headline.latencies.value_at_quantile(q));
        line += &format!(
            "   p50 {:>8}   p99 {:>8}   max {:>8}",
            at(0.5),
            at(0.99),
            nanos(headline.latencies.max())
        );
    }
    let parts = [&second.answers, &second.arrivals];
    let errors: u64 = parts.into_iter().flatten().flat_map(|i| i.troubles.errors.values()).sum();
    let lost: u64 = parts.into_iter().flatten().map(|i| i.troubles.connections_lost).sum();
    if errors > 0 {
        line += &format!("   errors {}", grouped(errors as f64));
    }
    if lost > 0 {
        line += &format!("   connections lost {lost}");
    }
    if second.phase != RunPhase::Measured && io::stderr().is_terminal() {
        line = format!("\x1b[2m{line}\x1b[0m");
    }
    eprintln!("{line}");
}

pub fn create_folder(folder: &Path) -> Result<()> {
    fs::create_dir_all(folder).with_context(|| format!("the folder {} for results", folder.display()))
}

/// Prints a result as text, and with `--json` also as JSON.
pub fn print(output: &OutputArgs, text: &str, summary: &impl Serialize) -> Result<()> {
    if output.json {
        writeln!(io::stderr(), "{text}")?;
        writeln!(io::stdout(), "{}", serde_json::to_string_pretty(summary)?)?;
    } else {
        writeln!(io::stdout(), "{text}")?;
    }
    Ok(())
}

/// Writes a run's result files: `latency.hlog`, `summary.json` and `report.html`. With `--no-files`, nothing is
/// written.
pub struct ReportFiles {
    folder: Option<PathBuf>,
    starts_in: Duration,
    title: String,
    pub shows_progress: bool,
}

impl ReportFiles {
    /// Returns the folder for the files of a run, or `None` with `--no-files`.
    pub fn folder_of(output: &OutputArgs, command: &str, started_unix_ms: u64) -> Option<PathBuf> {
        if output.no_files {
            return None;
        }
        output.out.clone().or_else(|| {
            let (year, month, day, hour, minute, second) = civil(started_unix_ms / 1000);
            let name = format!("{year}{month:02}{day:02}-{hour:02}{minute:02}{second:02}-{command}");
            Some(Path::new("bench-results").join(name))
        })
    }

    /// Creates the folder for the results. Call this before the benchmark, so that a bad path does not waste a whole
    /// run.
    pub fn open(output: &OutputArgs, config: &RunConfig) -> Result<ReportFiles> {
        let folder = ReportFiles::folder_of(output, config.mode.name(), config.started_unix_ms);
        if let Some(folder) = &folder {
            create_folder(folder)?;
        }
        Ok(ReportFiles {
            folder,
            starts_in: Duration::from_secs_f64(config.warmup_s),
            title: config.title(),
            shows_progress: true,
        })
    }

    /// Opens the histogram log, which is written while the run goes on.
    pub fn begin_log(&mut self) -> Result<HistogramLog> {
        let sink: Box<dyn Write> = match &self.folder {
            Some(folder) => {
                let path = folder.join("latency.hlog");
                let file = File::create(&path).with_context(|| path.display().to_string())?;
                Box::new(BufWriter::new(file))
            }
            None => Box::new(io::sink()),
        };
        HistogramLog::begin(sink, &self.title, SystemTime::now() + self.starts_in)
    }

    /// Writes `summary.json` and `report.html` into the folder.
    pub fn finish(folder: &Path, summary: &impl Serialize, page: String) -> Result<()> {
        let write = |name: &str, text: String| {
            let path = folder.join(name);
            fs::write(&path, text).with_context(|| path.display().to_string())
        };
        write("summary.json", serde_json::to_string_pretty(summary)? + "\n")?;
        write("report.html", page)
    }
}
