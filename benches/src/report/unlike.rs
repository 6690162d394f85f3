//! Tells when runs on one page cannot be compared.

/// What a run has measured and how, as names with their values. All runs of a kind have the same names.
pub type RunTraits = Vec<(&'static str, String)>;

/// Returns a warning for each trait in which the runs differ.
pub fn differences(runs: &[RunTraits]) -> Vec<String> {
    let Some(first) = runs.first() else { return Vec::new() };
    let difference = |(at, (name, value)): (usize, &(&str, String))| {
        let values = Vec::from_iter(runs.iter().map(|run| run[at].1.as_str()));
        let differ = values.iter().any(|other| other != value);
        differ.then(|| format!("The runs differ in {name}: {}", values.join(" | ")))
    };
    first.iter().enumerate().filter_map(difference).collect()
}
