//! The log of the node, which is written to standard error.
//!
//! A core must not wait for a slow terminal or pipe, so lines go through a bounded queue to a dedicated thread. When
//! the queue is full, lines are dropped, and their number is printed as soon as there is room.

use std::fmt;
use std::io::{self, IsTerminal as _, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, sync_channel};
use std::thread::JoinHandle;

use serde_json::{Value, json};
use tracing_subscriber::field::RecordFields;
use tracing_subscriber::filter::{LevelFilter, Targets};
use tracing_subscriber::fmt::format::{DefaultFields, Writer as TextWriter};
use tracing_subscriber::fmt::time::{FormatTime as _, SystemTime};
use tracing_subscriber::fmt::{FormatFields, MakeWriter};
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{Layer as _, Registry, reload};

use highwater_base::core_mask::CoreMask;
use highwater_base::error::{ExitStatus, Failure};
use highwater_base::text::is_hidden;
use highwater_config::{Log, LogFormat};

/// Maximum number of lines that wait for the log thread.
const LINES_MAX: usize = 4096;

enum LoggerMessage {
    Line(Vec<u8>),
    MoveTo(Box<CoreMask>),
    Stop,
}

/// Keeps the log thread running. Dropping this guard writes out all queued lines and stops the thread, so drop it last.
#[derive(Debug)]
pub struct Logging {
    queue: SyncSender<LoggerMessage>,
    thread: Option<JoinHandle<()>>,
    level: reload::Handle<Targets, Registry>,
}

impl Logging {
    /// Moves the log thread, which starts before the cores are planned. A thread that is stuck stays where it is.
    pub(crate) fn move_to(&self, cores: CoreMask) {
        let _ = self.queue.try_send(LoggerMessage::MoveTo(cores.into()));
    }

    /// Changes the log level (`log.level`) at run time.
    pub fn set_level(&self, level: &str) -> Result<(), Failure> {
        self.level.reload(filter_of(level)?).map_err(|e| Failure::new(ExitStatus::Refused, e.to_string()))
    }
}

impl Drop for Logging {
    fn drop(&mut self) {
        // This send waits for room in the queue. That is harmless,
        // because no core is running any more that it could hold up.
        let stopped = self.queue.send(LoggerMessage::Stop);
        if let (Ok(()), Some(thread)) = (stopped, self.thread.take()) {
            let _ = thread.join();
        }
    }
}

/// Installs the logger of the process. Call this once, before any core starts.
pub fn init(log: &Log) -> Result<Logging, Failure> {
    let (filter, level) = reload::Layer::new(filter_of(&log.level)?);
    let (queue, lines) = sync_channel(LINES_MAX);
    let dropped = Arc::new(AtomicU64::new(0));
    let writer = LogLineWriter { queue: queue.clone(), dropped: Arc::clone(&dropped) };

    let colors =
        io::stderr().is_terminal() && std::env::var_os("NO_COLOR").is_none_or(|value| value.is_empty());
    let layer = tracing_subscriber::fmt::layer().with_writer(writer).with_ansi(colors);
    let layer = match log.format {
        LogFormat::Human => layer.fmt_fields(OneLine).boxed(),
        LogFormat::Json => layer.json().flatten_event(true).with_ansi(false).boxed(),
    };
    tracing_subscriber::registry()
        .with(layer.with_filter(filter))
        .try_init()
        .map_err(|e| Failure::new(ExitStatus::Refused, format!("logging was set up twice: {e}")))?;

    let format = log.format;
    if format == LogFormat::Json {
        // A panic ends the process, so its line is written directly instead of being queued.
        std::panic::set_hook(Box::new(|panic| {
            let thread = std::thread::current().name().unwrap_or_default().to_owned();
            let line = json_line("ERROR", json!({ "message": panic.to_string(), "thread": thread }));
            let _ = io::stderr().write_all(line.as_bytes());
        }));
    }
    let thread = std::thread::Builder::new()
        .name("log".into())
        .spawn(move || write_out(&lines, &dropped, format, &mut io::stderr()))
        .map_err(|e| Failure::new(ExitStatus::Environment, format!("cannot start the log thread: {e}")))?;
    Ok(Logging { queue, thread: Some(thread), level })
}

fn filter_of(level: &str) -> Result<Targets, Failure> {
    let unusable = |e| Failure::new(ExitStatus::Refused, format!("`log.level: {level}` is not usable: {e}"));
    Ok(quiet_openraft(with_crates(level.parse().map_err(unusable)?), level))
}

/// Lets the path of a module that is a crate of its own, such as `highwater::kafka`, stand for that crate's lines.
fn with_crates(filter: Targets) -> Targets {
    let crates = filter.iter().filter_map(|(target, level)| {
        let path = target.strip_prefix("highwater::")?;
        match path.split("::").next()? {
            "control" | "groups" | "host" | "kafka" | "metadata" | "net" | "services" | "shards" | "tier" => {
                Some((format!("highwater_{path}"), level))
            }
            "swim" => Some((path.replacen("swim", "highwater_gossip", 1), level)),
            _ => None,
        }
    });
    filter.clone().with_targets(crates)
}

/// Limits openraft's logging to errors, unless `level` mentions openraft. The reason is that openraft warns about every
/// message sent to a dead node, while Highwater already reports an unresponsive peer once.
fn quiet_openraft(filter: Targets, level: &str) -> Targets {
    match filter.default_level() {
        Some(default) if default > LevelFilter::ERROR && !level.contains("openraft") => {
            filter.with_target("openraft", LevelFilter::ERROR)
        }
        _ => filter,
    }
}

/// Formats a JSON log line (`log.format: json`) for output that bypasses `tracing`, such as a panic message. `fields`
/// must be a JSON object.
pub fn json_line(level: &str, mut fields: Value) -> String {
    let mut time = String::new();
    // Writing to a string does not fail.
    let _ = SystemTime.format_time(&mut TextWriter::new(&mut time));
    fields["timestamp"] = time.into();
    fields["level"] = level.into();
    fields["target"] = "highwater".into();
    format!("{fields}\n")
}

fn write_out(lines: &Receiver<LoggerMessage>, dropped: &AtomicU64, format: LogFormat, out: &mut impl Write) {
    for item in lines {
        let line = match item {
            LoggerMessage::Line(line) => line,
            LoggerMessage::MoveTo(cores) => {
                cores.apply();
                continue;
            }
            LoggerMessage::Stop => break,
        };
        // A write fails only when standard error is closed, and then there is nowhere to report the failure.
        let _ = out.write_all(&line);
        let count = dropped.swap(0, Ordering::Relaxed);
        if count > 0 {
            let words = format!("{count} lines of the log were dropped: standard error is read too slowly");
            let _ = match format {
                LogFormat::Human => writeln!(out, "{words}"),
                LogFormat::Json => out.write_all(json_line("WARN", json!({ "message": words })).as_bytes()),
            };
        }
    }
    let _ = out.flush();
}

/// Formats the message and the fields of an event with their control characters escaped, so that no name that a client
/// chooses can begin a line of its own. The JSON format escapes them anyway.
struct OneLine;

impl<'w> FormatFields<'w> for OneLine {
    fn format_fields<R: RecordFields>(&self, mut out: TextWriter<'w>, fields: R) -> fmt::Result {
        let mut text = String::new();
        DefaultFields::new().format_fields(TextWriter::new(&mut text), fields)?;
        text.chars().try_for_each(|c| {
            if is_hidden(c) { write!(out, "{}", c.escape_default()) } else { out.write_char(c) }
        })
    }
}

/// Hands each formatted event to the log thread. `tracing` passes a whole event to each `write` call.
#[derive(Clone)]
struct LogLineWriter {
    queue: SyncSender<LoggerMessage>,
    dropped: Arc<AtomicU64>,
}

impl Write for LogLineWriter {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        if self.queue.try_send(LoggerMessage::Line(line.to_vec())).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl<'a> MakeWriter<'a> for LogLineWriter {
    type Writer = Self;

    fn make_writer(&'a self) -> Self {
        self.clone()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_queue_drops_lines_and_says_how_many() {
        let (queue, lines) = sync_channel(2);
        let dropped = Arc::new(AtomicU64::new(0));
        let mut writer = LogLineWriter { queue: queue.clone(), dropped: Arc::clone(&dropped) };
        for line in ["a\n", "b\n", "c\n", "d\n"] {
            writer.write_all(line.as_bytes()).unwrap();
        }
        drop((queue, writer));
        let mut out = Vec::new();
        write_out(&lines, &dropped, LogFormat::Human, &mut out);
        let text = String::from_utf8(out).unwrap();
        assert_eq!(text, "a\n2 lines of the log were dropped: standard error is read too slowly\nb\n");
    }

    #[test]
    fn openraft_warns_only_when_it_is_asked_to() {
        let warns = |level: &str| {
            quiet_openraft(level.parse().unwrap(), level)
                .would_enable("openraft::replication", &tracing::Level::WARN)
        };
        assert_eq!(["info", "debug", "info,openraft=warn"].map(warns), [false, false, true]);
    }

    #[test]
    fn every_level_that_the_configuration_takes_is_a_filter() {
        for level in ["info", "off", "WARN", "warn,highwater::kafka=debug", "highwater=trace"] {
            assert!(level.parse::<Targets>().is_ok(), "{level}");
        }
    }
}
