//! `highwater top` and `highwater cluster disk`: show the statistics of the admin web page in a terminal.

#![expect(clippy::disallowed_methods, reason = "driver: waits between refreshes")]

use std::io::{IsTerminal as _, Write};
use std::time::Duration;

use clap::Args;
use serde_json::{Value, json};

use super::AdminArgs;
use super::output::{TextTable, count, or_dash, printable, show, size, write};
use highwater_base::error::Failure;

/// The arguments of `highwater top`.
#[derive(Debug, Args)]
pub struct TopArgs {
    /// Seconds between refreshes
    #[arg(long, value_name = "SECONDS", default_value_t = 2, value_parser = clap::value_parser!(u64).range(1..=3600))]
    interval: u64,
    /// Stop after this many refreshes [default: until Ctrl-C on a terminal, otherwise 1]
    #[arg(long, short = 'n', value_name = "N")]
    count: Option<u64>,
    /// Number of topics and of groups to show
    #[arg(long, value_name = "N", default_value_t = 8)]
    rows: usize,
    #[command(flatten)]
    admin: AdminArgs,
}

impl TopArgs {
    /// Prints the cluster's statistics, refreshing periodically. With `--json`, each refresh is one line.
    pub fn run(&self, out: &mut dyn Write) -> Result<(), Failure> {
        let is_live = std::io::stdout().is_terminal() && !self.admin.json;
        // Nodes compute rates between two requests, so the first one only starts the measurement.
        self.sample()?;
        for round in 0..self.count.unwrap_or(if is_live { u64::MAX } else { 1 }) {
            std::thread::sleep(Duration::from_secs(if round == 0 { 1 } else { self.interval }));
            let text = match self.sample() {
                Ok(sample) if self.admin.json => format!("{sample}\n"),
                Ok(sample) => render(&sample, self.rows),
                Err(failure) if is_live => format!("{failure}\nretrying; Ctrl-C ends this\n"),
                Err(failure) => return Err(failure),
            };
            if !write(out, if is_live { screen(&text) } else { text }.as_bytes())? {
                break;
            }
        }
        Ok(())
    }

    fn sample(&self) -> Result<Value, Failure> {
        let get = |path| self.admin.get::<Value>(path);
        let (overview, topics, groups) = (get("/api/overview")?, get("/api/topics")?, get("/api/groups")?);
        Ok(json!({ "overview": overview, "topics": topics["topics"], "groups": groups["groups"] }))
    }
}

/// Adds terminal escape codes to `text`, so that it overwrites the previous screen without scrolling or line wrapping.
/// The last code turns wrapping back on, so the terminal needs no cleanup after Ctrl-C.
fn screen(text: &str) -> String {
    let lines: String = text.lines().map(|line| format!("\x1b[K{line}\r\x1b[B")).collect();
    format!("\x1b[H\x1b[?7l{lines}\x1b[J\x1b[?7h")
}

fn render(sample: &Value, rows: usize) -> String {
    let overview = &sample["overview"];
    let [cluster, topics, partitions] =
        ["cluster_id", "topics", "partitions"].map(|key| cell(&overview[key]));
    let [offline, short, under, moving] =
        ["offline", "under_min_isr", "under_replicated", "moving"].map(|key| cell(&overview["health"][key]));
    let mut text =
        format!("cluster {cluster}: {}, {}\n", count(topics, "topic"), count(partitions, "partition"));
    let stale = if overview["metadata_leader"].is_null() { "when there last was a controller: " } else { "" };
    text += &format!(
        "{stale}{offline} offline, {short} under min ISR, {under} under-replicated, {moving} moving\n"
    );
    let damage =
        ["damaged", "unrepairable", "comparing"].map(|key| overview["damage"][key].as_u64().unwrap_or(0));
    if damage != [0; 3] {
        let [damaged, unrepairable, comparing] = damage;
        text += &format!(
            "replicas: {damaged} damaged, {unrepairable} unrepairable, {comparing} comparing logs\n"
        );
    }
    for problem in items(&overview["problems"]).iter().take(rows) {
        text += &format!("{}: {}\n", cell(&problem["severity"]), cell(&problem["title"]));
        if let Some(remedy) = items(&problem["remedies"]).first() {
            text += &format!("  {}: {}\n", cell(&remedy["when"]), cell(&remedy["command"]));
        }
    }
    let mut nodes = TextTable::figures(&[
        "NODE",
        "STATE",
        "LEADS",
        "CLIENTS",
        "RECORDS/S",
        "IN/S",
        "OUT/S",
        "BUSIEST CORE",
    ]);
    for node in items(&overview["nodes"]) {
        let busiest = of_cores(node, "busy").reduce(f64::max);
        nodes.row([
            cell(&node["id"]),
            cell(&node["state"]),
            cell(&node["leaders"]),
            cell(&total(node, "connections")),
            cell(&total(node, "records_in")),
            bytes(&total(node, "bytes_in")),
            bytes(&total(node, "bytes_out")),
            or_dash(busiest.map(|share| format!("{:.0}%", share * 100.0))),
        ]);
    }
    let mut topics = TextTable::figures(&["TOPIC", "PARTITIONS", "RECORDS/S", "IN/S", "SIZE"]);
    for topic in largest(&sample["topics"], "bytes_in").take(rows) {
        topics.row([
            name(topic),
            cell(&topic["partitions"]),
            cell(&topic["records_in"]),
            bytes(&topic["bytes_in"]),
            bytes(&topic["size_bytes"]),
        ]);
    }
    let mut groups = TextTable::figures(&["GROUP", "STATE", "MEMBERS", "LAG"]);
    for group in largest(&sample["groups"], "lag").take(rows) {
        groups.row([name(group), cell(&group["state"]), cell(&group["members"]), cell(&group["lag"])]);
    }
    [text, nodes.render(""), topics.render(""), groups.render("")].join("\n")
}

/// Prints disk usage per node and per topic. The largest topic comes first.
pub(super) fn disk(admin: &AdminArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (overview, all): (Value, Value) = (admin.get("/api/overview")?, admin.get("/api/topics")?);
    // A node of an older release does not measure its files.
    let files: Value = admin.get("/api/files").unwrap_or_default();
    let space: Value = admin.get("/cluster/space").unwrap_or_default();
    let mut nodes = TextTable::figures(&[
        "NODE", "LOGS", "DEAD", "JOURNALS", "METADATA", "RESERVE", "OTHER", "FREE", "DISK",
    ]);
    let (mut node_values, mut notes) = (Vec::new(), String::new());
    for node in items(&overview["nodes"]) {
        let (id, logs, figures) = (&node["id"], total(node, "size_bytes"), &node["figures"]);
        let (free, disk) = (&figures["disk_free_bytes"], &figures["disk_bytes"]);
        let [journals, metadata] =
            ["journal_bytes", "metadata_bytes"].map(|key| &files["nodes"][id.to_string()][key]);
        let [dead, reserve, unmoved, used, disks] =
            ["dead_bytes", "reserve_bytes", "unmoved_bytes", "used_bytes", "disks"]
                .map(|key| &space["nodes"][id.to_string()][key]);
        // A node of an older release reports none of these.
        let used = used.as_u64().or_else(|| Some(disk.as_u64()?.saturating_sub(free.as_u64()?)));
        let [dead_bytes, reserve_bytes, unmoved_bytes] =
            [dead, reserve, unmoved].map(|figure| figure.as_u64().unwrap_or(0));
        let known: Option<u64> = [&logs, journals, metadata].into_iter().map(Value::as_u64).sum();
        // LOGS and JOURNALS both have the records that are not in segments yet.
        let known = known.map(|sum| (sum + dead_bytes + reserve_bytes).saturating_sub(unmoved_bytes));
        let other = Value::from(used.zip(known).map(|(used, known)| used.saturating_sub(known)));
        if disks.as_u64() > Some(1) {
            notes += &format!(
                "node {} has two disks: FREE and DISK are those of the fuller one, and the rest adds up both\n",
                cell(id)
            );
        }
        nodes.row([
            cell(id),
            bytes(&logs),
            bytes(dead),
            bytes(journals),
            bytes(metadata),
            bytes(reserve),
            bytes(&other),
            bytes(free),
            bytes(disk),
        ]);
        node_values.push(json!({
            "node": id, "log_bytes": logs, "journal_bytes": journals, "metadata_bytes": metadata,
            "dead_bytes": dead, "reserve_bytes": reserve,
            "other_bytes": other, "free_bytes": free, "disk_bytes": disk,
        }));
    }
    let (mut topics, mut topic_values) =
        (TextTable::figures(&["TOPIC", "ONE COPY", "ALL REPLICAS"]), Vec::new());
    for topic in largest(&all["topics"], "disk_bytes") {
        let [name, one, all] = ["name", "size_bytes", "disk_bytes"].map(|key| &topic[key]);
        topics.row([cell(name), bytes(one), bytes(all)]);
        topic_values.push(json!({"name": name, "size_bytes": one, "disk_bytes": all}));
    }
    let mut text = [nodes.render(""), topics.render("")].join("\n");
    text +=
        "DEAD is deleted records in files that other partitions still use; RESERVE is kept for a full disk\n";
    text += "`storage.journal_bytes_max` limits JOURNALS; OTHER is the rest of what is used on the volume\n";
    text += &notes;
    for node in items(&overview["nodes"]).iter().filter(|node| node["figures"].is_null()) {
        text += &format!("node {} did not answer, so its replicas are not counted\n", cell(&node["id"]));
    }
    show(out, admin.json, &text, &json!({"nodes": node_values, "topics": topic_values}))
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn largest<'a>(list: &'a Value, key: &str) -> std::vec::IntoIter<&'a Value> {
    let mut all: Vec<&Value> = items(list).iter().collect();
    all.sort_by_key(|item| std::cmp::Reverse(item[key].as_f64().map(|number| number as u64)));
    all.into_iter()
}

fn of_cores<'a>(node: &'a Value, key: &'a str) -> impl Iterator<Item = f64> + 'a {
    items(&node["figures"]["cores"]).iter().filter_map(move |core| core[key].as_f64())
}

/// Sums the statistic `key` over a node's cores. The result is null for a node that did not report.
fn total(node: &Value, key: &str) -> Value {
    of_cores(node, key).reduce(|a, b| a + b).map(|sum| sum.round() as u64).into()
}

fn cell(value: &Value) -> String {
    value.as_f64().map_or_else(|| printable(value.as_str().unwrap_or("-")), |number| format!("{number:.0}"))
}

/// Returns the name of a topic or group, short enough for its row to fit into 80 columns.
fn name(item: &Value) -> String {
    let name = cell(&item["name"]);
    if name.chars().count() > 32 { format!("{name:.29}...") } else { name }
}

fn bytes(value: &Value) -> String {
    or_dash(value.as_f64().map(|number| size(number as u64)))
}
