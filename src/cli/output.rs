//! Output helpers for the commands: tables, JSON and explanations of error codes.

use std::io::Write;
use std::path::Path;

use serde_json::Value;

use highwater_base::error::{ExitStatus, Failure};
use highwater_base::text::is_hidden;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Align {
    Left,
    Right,
}

/// A table with headings, in which each column is as wide as its widest cell.
#[derive(Debug)]
pub struct TextTable {
    aligns: Vec<Align>,
    rows: Vec<Vec<String>>,
}

impl TextTable {
    pub fn new(columns: &[(&str, Align)]) -> Self {
        Self {
            aligns: columns.iter().map(|(_, align)| *align).collect(),
            rows: vec![columns.iter().map(|(heading, _)| (*heading).to_owned()).collect()],
        }
    }

    /// Creates a table whose columns are all aligned to the left.
    pub fn text(headings: &[&str]) -> Self {
        Self::new(&headings.iter().map(|heading| (*heading, Align::Left)).collect::<Vec<_>>())
    }

    /// Creates a table whose first column holds names, and whose other columns hold numbers.
    pub fn figures(headings: &[&str]) -> Self {
        let aligns = std::iter::once(Align::Left).chain(std::iter::repeat(Align::Right));
        Self::new(&headings.iter().copied().zip(aligns).collect::<Vec<_>>())
    }

    pub fn row<const N: usize>(&mut self, cells: [String; N]) {
        assert_eq!(N, self.aligns.len(), "a row has a cell for each column");
        self.rows.push(cells.iter().map(|cell| printable(cell)).collect());
    }

    /// Returns all rows as lines that begin with `indent`. There are
    /// two spaces between columns, and none at the end of a line.
    pub fn render(&self, indent: &str) -> String {
        let width =
            |column: usize| self.rows.iter().map(|row| row[column].chars().count()).max().unwrap_or(0);
        let widths: Vec<usize> = (0..self.aligns.len()).map(width).collect();
        let mut out = String::new();
        for row in &self.rows {
            let mut line = String::new();
            for ((cell, width), align) in row.iter().zip(&widths).zip(&self.aligns) {
                line += &match align {
                    Align::Left => format!("{cell:<width$}  "),
                    Align::Right => format!("{cell:>width$}  "),
                };
            }
            out += &format!("{indent}{}\n", line.trim_end());
        }
        out
    }
}

/// Returns `text` with its control characters replaced, so that the terminal does not interpret them.
pub fn printable(text: &str) -> String {
    text.chars().map(|c| if is_hidden(c) { '?' } else { c }).collect()
}

/// Collects a command's successes and failures, one per topic or partition.
pub struct CommandResults {
    json: bool,
    lines: Vec<String>,
    values: Vec<Value>,
    pub failures: Vec<String>,
}

impl CommandResults {
    pub fn new(json: bool) -> Self {
        Self { json, lines: Vec::new(), values: Vec::new(), failures: Vec::new() }
    }

    pub fn done(&mut self, line: String, value: Value) {
        self.lines.push(line);
        self.values.push(value);
    }

    pub fn failed(&mut self, name: &str, code: i16, message: Option<&str>) {
        let why = refusal_message(code, message);
        self.failures.push(format!("{name}: {why}"));
    }

    /// Prints the topics that succeeded, then returns all failures as one error. Also fails if the response covered
    /// fewer topics (`answered`) than the request named (`asked`).
    pub fn finish(mut self, asked: &[String], answered: usize, out: &mut dyn Write) -> Result<(), Failure> {
        if self.json {
            print(out, &pretty(&self.values.into()))?;
        } else if !self.lines.is_empty() {
            print(out, &(self.lines.join("\n") + "\n"))?;
        }
        if answered < asked.len() {
            self.failures.push(format!("the node answered for {answered} of {} topics", asked.len()));
        }
        if self.failures.is_empty() { Ok(()) } else { Err(refused(self.failures.join("\n"))) }
    }
}

/// Returns the node's error message, or an explanation of `code` if there is no message.
pub fn refusal_message(code: i16, message: Option<&str>) -> String {
    message.filter(|message| !message.is_empty()).map_or_else(|| error_message(code), printable)
}

/// Fails with the node's message unless the error code is 0.
pub fn check_code(code: i16, message: Option<&str>) -> Result<(), Failure> {
    if code == 0 { Ok(()) } else { Err(refused(refusal_message(code, message))) }
}

/// Explains a Kafka error code, for responses that carry no error message.
pub fn error_message(code: i16) -> String {
    let words = match code {
        2 => "records are damaged, and no replica has them; `highwater cluster status` names their offsets",
        3 => "there is no such topic; `highwater topic list` shows all",
        5 => "no leader is known at the moment; try again",
        6 => "the node is no longer the leader of the partition; try again",
        14..=16 => "the group has no coordinator at the moment; try again",
        68 => "the group still has members: stop them first",
        69 => "there is no such group; `highwater group list` shows all",
        7 => "the node did not finish in time; look at it with `highwater topic list` before trying again",
        17 => "not a topic name: letters, digits, `.`, `_` and `-`, at most 249",
        1 => "the offset is outside the log",
        10 => "a batch of records is larger than the topic's max.message.bytes",
        19 | 20 => "fewer replicas are in sync than the topic's min.insync.replicas",
        56 => {
            "the disk of the node is full or has failed, or records are damaged; `highwater cluster status` says which"
        }
        87 => "the node refused a record; in a compacted topic, each needs a key",
        29..=31 | 53 => "not allowed for this client; the node's log names the ACL that is missing",
        36 => "the topic exists already",
        37 => "the node does not accept this number of partitions",
        38 => "the replication factor is invalid, or larger than the number of nodes",
        40 => "a setting in --config is unknown or out of bounds",
        41 => "the node is not the controller; try again",
        44 => "a policy of the node forbids it",
        _ => return format!("the node answered with error {code}"),
    };
    words.into()
}

pub fn pretty(value: &Value) -> String {
    format!("{value:#}\n")
}

/// Prints to standard output. A closed pipe, as after `| head`, is not a failure.
pub fn print(out: &mut dyn Write, text: &str) -> Result<(), Failure> {
    write(out, text.as_bytes()).map(drop)
}

/// Like [`print()`], but returns false if the pipe is closed.
pub fn write(out: &mut dyn Write, bytes: &[u8]) -> Result<bool, Failure> {
    match out.write_all(bytes).and_then(|()| out.flush()) {
        Ok(()) => Ok(true),
        Err(e) if e.kind() == std::io::ErrorKind::BrokenPipe => Ok(false),
        Err(e) => Err(environment(format!("standard output cannot be written: {e}"))),
    }
}

/// Prints the result of a command as text or as JSON.
pub fn show(out: &mut dyn Write, json: bool, text: &str, value: &Value) -> Result<(), Failure> {
    print(out, &if json { pretty(value) } else { format!("{}\n", text.trim_end()) })
}

pub fn refused(why: impl Into<String>) -> Failure {
    Failure::new(ExitStatus::Refused, why)
}

/// Returns a failure caused by the host environment, such as a missing resource or permission.
pub fn environment(why: impl Into<String>) -> Failure {
    Failure::new(ExitStatus::Environment, why)
}

pub fn file_error(path: &Path) -> impl Fn(std::io::Error) -> Failure {
    move |error| environment(format!("{}: {error}", path.display()))
}

/// Formats a number with its noun, such as `4 partitions`.
pub fn count(number: impl ToString, noun: &str) -> String {
    let number = number.to_string();
    format!("{number} {noun}{}", if number == "1" { "" } else { "s" })
}

/// Formats a table cell, with a dash for an unknown value.
pub fn or_dash(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "-".into(), |value| value.to_string())
}

pub fn list(items: &[impl ToString]) -> String {
    items.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

pub fn size(bytes: u64) -> String {
    match bytes.max(1).ilog(1024) {
        0 => format!("{bytes} B"),
        power => {
            let unit = ["KiB", "MiB", "GiB", "TiB", "PiB", "EiB"][power as usize - 1];
            format!("{:.1} {unit}", bytes as f64 / 1024_u64.pow(power) as f64)
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn columns_are_as_wide_as_their_widest_cell() {
        let mut table = TextTable::new(&[("NAME", Align::Left), ("N", Align::Right), ("END", Align::Left)]);
        table.row(["a".into(), "100".into(), "x".into()]);
        table.row(["longer".into(), "7".into(), String::new()]);
        assert_eq!(table.render(" "), " NAME      N  END\n a       100  x\n longer    7\n");
    }

    #[test]
    fn escape_sequences_do_not_reach_the_terminal() {
        assert_eq!(printable("a\u{1b}[2Jb\n"), "a?[2Jb?");
        let mut table = TextTable::text(&["NAME"]);
        table.row(["a\nb\u{2028}c\u{202e}".into()]);
        assert_eq!(table.render(""), "NAME\na?b?c?\n");
    }
}
