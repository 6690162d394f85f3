//! The table of allowed imports, and the tests that enforce it.
//!
//! The top-level modules are arranged in layers, called floors. A module may import only its own submodules and the
//! modules of lower layers. Modules marked as pure use no socket, file, thread or clock. Only the driver files in
//! [`UNSAFE_FILES`] may contain `unsafe`.
//!
//! The scanner reads the sources as text. It finds paths in `use` declarations and everywhere else in the code, but not
//! in comments and strings.

#![expect(clippy::unwrap_used, reason = "a test: a failed call is a failed test")]

use std::collections::{BTreeMap, BTreeSet};
use std::fs;
use std::path::{Path, PathBuf};

/// The import rules of one package: its source folder, and the layer of each of its modules.
struct Package {
    sources: &'static str,
    /// The top-level modules, each with its layer. `lib.rs` and `main.rs` only tie modules together and belong to no
    /// layer.
    modules: &'static [(&'static str, Floor)],
    /// Source folders that are compiled as separate crates, as `(folder, crate name)`.
    crates: &'static [(&'static str, &'static str)],
    /// Exceptions to the ban on imports within an architectural layer, as `(importing module, allowed path prefix)`.
    siblings: &'static [(&'static str, &'static [&'static str])],
}

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
enum Floor {
    /// A module that uses no socket, file, thread or clock. The number is its layer: the module may import only lower
    /// layers. As an exception, the modules of layer 0 define shared types and may import each other.
    Pure(u8),
    /// A module that uses sockets, files, threads or clocks. It may import every other module of its package.
    Driver,
}

use Floor::{Driver, Pure};

const PACKAGES: [Package; 2] = [
    Package {
        sources: "shards/src",
        modules: &[
            ("ids", Pure(0)),
            ("time", Pure(0)),
            ("batch", Pure(0)),
            ("error", Pure(0)),
            ("frame", Pure(0)),
            ("handoff", Pure(0)),
            ("stream", Pure(0)),
            ("mail", Pure(0)),
            ("marks", Pure(0)),
            ("quorum", Pure(0)),
            ("repair", Pure(0)),
            ("round_trip", Pure(0)),
            ("sort", Pure(0)),
            ("spares", Pure(0)),
            ("stats", Pure(0)),
            ("tier", Pure(0)),
            ("observation", Pure(0)),
            ("transaction", Pure(0)),
            ("trust", Pure(0)),
            ("partition", Pure(1)),
            ("log", Pure(1)),
            ("host", Pure(1)),
            ("front", Pure(2)),
            ("shard", Pure(2)),
            ("reactor", Driver),
            ("refusals", Driver),
            ("threads", Driver),
        ],
        crates: &[],
        // A shard is generic over its front. A partition fills in its own part of a checkpoint, so it imports the types
        // of that part, but it calls nothing in the log.
        siblings: &[
            ("shard", &["front"]),
            ("partition", &["log", "checkpoint"]),
            ("partition", &["log", "Lsn"]),
        ],
    },
    Package {
        sources: "src",
        modules: &[
            ("metadata", Pure(0)),
            ("swim", Pure(0)),
            ("groups", Pure(0)),
            ("queues", Pure(0)),
            ("tier", Pure(1)),
            ("control", Pure(1)),
            ("kafka", Pure(1)),
            ("services", Pure(1)),
            ("host", Pure(2)),
            ("mirror", Pure(2)),
            ("base", Driver),
            ("net", Driver),
            ("store", Driver),
            ("raft", Driver),
            ("replication", Driver),
            ("swim_udp", Driver),
            ("client", Driver),
            ("fronts", Driver),
            ("handles", Driver),
            ("config", Driver),
            ("runtime", Driver),
            ("admin", Driver),
            ("node", Driver),
            ("cli", Driver),
            ("manual", Driver),
        ],
        crates: &[
            ("metadata", "highwater_metadata"),
            ("swim", "highwater_gossip"),
            ("groups", "highwater_groups"),
            ("control", "highwater_control"),
            ("host", "highwater_host"),
            ("kafka", "highwater_kafka"),
            ("mirror", "highwater_mirror"),
            ("net", "highwater_net"),
            ("queues", "highwater_queues"),
            ("services", "highwater_services"),
            ("tier", "highwater_tier"),
            ("base", "highwater_base"),
            ("store", "highwater_store"),
            ("raft", "highwater_raft"),
            ("replication", "highwater_replication"),
            ("swim_udp", "highwater_gossip_udp"),
            ("client", "highwater_client"),
            ("fronts", "highwater_fronts"),
            ("handles", "highwater_handles"),
            ("config", "highwater_config"),
            ("runtime", "highwater_runtime"),
            ("admin", "highwater_admin"),
            ("node", "highwater_node"),
            ("cli", "highwater_cli"),
        ],
        siblings: &[],
    },
];

/// The crates, modules and types that pure modules (those without I/O) must not use. Each entry is a Rust path, split
/// into segments. `std::net::SocketAddr` is allowed, because an address is only data.
const IMPURE: [&[&str]; 19] = [
    &["tokio"],
    &["redb"],
    &["openraft"],
    &["io_uring"],
    &["glommio"],
    &["libc"],
    &["rustix"],
    &["rand"],
    &["getrandom"],
    &["std", "fs"],
    &["std", "thread"],
    &["std", "process"],
    &["std", "env"],
    &["std", "os"],
    &["std", "net", "TcpStream"],
    &["std", "net", "TcpListener"],
    &["std", "net", "UdpSocket"],
    &["std", "time", "Instant"],
    &["std", "time", "SystemTime"],
];

/// The only files that may contain `unsafe`.
const UNSAFE_FILES: [&str; 29] = [
    "src/base/inheritance.rs",
    "tests/live/guest/calls.rs",
    "shards/src/reactor/lane.rs",
    "shards/src/reactor/spill_queue.rs",
    "shards/src/reactor/glommio/eventfd.rs",
    "shards/src/reactor/uring/executor_shard.rs",
    "shards/src/reactor/uring/accept.rs",
    "shards/src/reactor/uring/buffers.rs",
    "shards/src/reactor/uring/driver.rs",
    "shards/src/reactor/uring/files/dir_job.rs",
    "shards/src/reactor/uring/files/file_job.rs",
    "shards/src/reactor/uring/files/mod.rs",
    "shards/src/reactor/uring/files/prepare.rs",
    "shards/src/reactor/uring/files/read.rs",
    "shards/src/reactor/uring/files/removal.rs",
    "shards/src/reactor/uring/conn.rs",
    "shards/src/reactor/uring/mail_router.rs",
    "shards/src/reactor/uring/pipes.rs",
    "shards/src/reactor/uring/ring/epoll.rs",
    "shards/src/reactor/uring/ring/file_threads.rs",
    "shards/src/reactor/uring/ring/mod.rs",
    "shards/src/reactor/uring/ring/syscalls.rs",
    "shards/src/reactor/uring/ring/tests.rs",
    "shards/src/reactor/uring/ring/uring.rs",
    "shards/src/reactor/uring/send.rs",
    "shards/src/reactor/uring/stalls.rs",
    "src/base/allocator.rs",
    "src/cli/hangup.rs",
    "src/runtime/doorbell.rs",
];

const ROOT: &str = env!("CARGO_MANIFEST_DIR");

/// The segments of a path as written in the source. A glob ends with `*`.
type Segments = Vec<String>;

/// Splits source text into identifiers and punctuation, without comments, strings, characters and lifetimes.
fn tokens(source: &str) -> Vec<String> {
    let text: Vec<char> = source.chars().collect();
    let at = |i: usize| text.get(i).copied().unwrap_or('\0');
    let name = |c: char| c.is_alphanumeric() || c == '_';
    let mut out = Vec::new();
    let mut i = 0;
    while i < text.len() {
        let c = text[i];
        if c == '/' && at(i + 1) == '/' {
            while i < text.len() && text[i] != '\n' {
                i += 1;
            }
        } else if c == '/' && at(i + 1) == '*' {
            let mut depth = 0;
            loop {
                if at(i) == '/' && at(i + 1) == '*' {
                    depth += 1;
                    i += 2;
                } else if at(i) == '*' && at(i + 1) == '/' {
                    depth -= 1;
                    i += 2;
                } else {
                    i += 1;
                }
                if depth == 0 || i >= text.len() {
                    break;
                }
            }
        } else if c == '"' {
            i = end_of_string(&text, i);
        } else if c == '\'' {
            // A character, or a lifetime, which has no closing quote after its first letter.
            if at(i + 1) == '\\' {
                i += 3;
                while i < text.len() && text[i] != '\'' {
                    i += 1;
                }
                i += 1;
            } else if at(i + 2) == '\'' {
                i += 3;
            } else {
                i += 1;
                while name(at(i)) {
                    i += 1;
                }
            }
        } else if name(c) {
            let start = i;
            while name(at(i)) {
                i += 1;
            }
            let word: String = text[start..i].iter().collect();
            let raw = matches!(word.as_str(), "r" | "br" | "cr") && matches!(at(i), '"' | '#');
            let hashes = (i..text.len()).take_while(|j| text[*j] == '#').count();
            if raw && at(i + hashes) == '"' {
                i = end_of_raw_string(&text, i + hashes + 1, hashes);
            } else if raw && word == "r" {
                // A raw identifier: `r#type`.
                i += 1;
            } else if !(matches!(word.as_str(), "b" | "c") && matches!(at(i), '"' | '\'')) {
                out.push(word);
            }
        } else if c == ':' && at(i + 1) == ':' {
            out.push("::".into());
            i += 2;
        } else {
            if !c.is_whitespace() {
                out.push(c.into());
            }
            i += 1;
        }
    }
    out
}

fn end_of_string(text: &[char], open: usize) -> usize {
    let mut i = open + 1;
    while i < text.len() && text[i] != '"' {
        i += if text[i] == '\\' { 2 } else { 1 };
    }
    i + 1
}

fn end_of_raw_string(text: &[char], mut i: usize, hashes: usize) -> usize {
    while i < text.len() {
        if text[i] == '"' && (1..=hashes).all(|n| text.get(i + n) == Some(&'#')) {
            return i + 1 + hashes;
        }
        i += 1;
    }
    i
}

fn is_name(token: &str) -> bool {
    token.starts_with(|c: char| c.is_alphabetic() || c == '_')
}

/// Returns the Rust paths that a source file mentions, as pairs `(enclosing modules, path)`. The enclosing modules are
/// the inline modules, such as `mod tests { … }`, around the path.
///
/// The result covers:
/// - each path of a `use` declaration, with groups expanded
/// - every other path of two or more segments
fn paths(tokens: &[String]) -> Vec<(Segments, Segments)> {
    let mut found = Vec::new();
    // One entry for each open brace: the name of the inline module that begins with it, if one does.
    let mut open: Vec<Option<String>> = Vec::new();
    let mut i = 0;
    while i < tokens.len() {
        let starts_use = tokens[i] == "use" && tokens.get(i + 1).is_some_and(|next| next != "<");
        let starts_path = is_name(&tokens[i]) && tokens.get(i + 1).is_some_and(|next| next == "::");
        if starts_use || starts_path {
            let mut here = Vec::new();
            i = tree(tokens, if starts_use { i + 1 } else { i }, &mut Vec::new(), &mut here);
            let inline: Segments = open.iter().flatten().cloned().collect();
            found.extend(here.into_iter().map(|path| (inline.clone(), path)));
            continue;
        }
        match tokens[i].as_str() {
            "{" => open.push((i >= 2 && tokens[i - 2] == "mod").then(|| tokens[i - 1].clone())),
            "}" => drop(open.pop()),
            _ => {}
        }
        i += 1;
    }
    found
}

/// Reads one `use` tree, such as `a::b` or `a::{b, c::*}`, which begins at token `i`. Adds its paths to `found`.
/// Returns the index of the token after the tree.
fn tree(tokens: &[String], mut i: usize, prefix: &mut Segments, found: &mut Vec<Segments>) -> usize {
    let depth = prefix.len();
    let token = |i: usize| tokens.get(i).map_or("", String::as_str);
    if token(i) == "::" {
        i += 1;
    }
    loop {
        match token(i) {
            "{" => {
                i += 1;
                while !matches!(token(i), "}" | "") {
                    i = tree(tokens, i, prefix, found);
                    while token(i) == "as" {
                        i += 2;
                    }
                    if token(i) == "," {
                        i += 1;
                    }
                }
                i += 1;
                break;
            }
            "*" => {
                prefix.push("*".into());
                found.push(prefix.clone());
                i += 1;
                break;
            }
            name if is_name(name) => {
                prefix.push(name.into());
                i += 1;
                let goes_on =
                    token(i) == "::" && (is_name(token(i + 1)) || matches!(token(i + 1), "{" | "*"));
                if !goes_on {
                    found.push(prefix.clone());
                    break;
                }
                i += 1;
            }
            _ => {
                i += 1;
                break;
            }
        }
    }
    prefix.truncate(depth);
    i
}

/// Returns the module path of a source file: `a/b.rs` and `a/b/mod.rs` are both `[a, b]`.
fn module_of(file: &Path) -> Segments {
    let mut path: Segments = file
        .with_extension("")
        .components()
        .map(|part| part.as_os_str().to_str().unwrap().to_owned())
        .collect();
    if path.last().is_some_and(|last| matches!(last.as_str(), "mod" | "lib" | "main")) {
        path.pop();
    }
    path
}

/// Makes an import path absolute. Returns `(is inside this package, absolute path)`, or `None` if the path begins with
/// `self`.
fn resolve(package: &Package, module: &[String], path: &[String]) -> Option<(bool, Segments)> {
    let ups = path.iter().take_while(|segment| *segment == "super").count();
    if let Some((folder, _)) = package.crates.iter().find(|(_, name)| *name == path[0]) {
        return Some((true, [&[(*folder).to_owned()], &path[1..]].concat()));
    }
    match path[0].as_str() {
        "crate" => {
            let is_root = |own: &&String| package.crates.iter().any(|(folder, _)| folder == own);
            let root = module.first().filter(is_root);
            Some((true, root.into_iter().chain(&path[1..]).cloned().collect()))
        }
        "super" => {
            let base = module.len().saturating_sub(ups);
            Some((true, [&module[..base], &path[ups..]].concat()))
        }
        "self" => None,
        _ => Some((false, path.to_vec())),
    }
}

/// Returns the violations of the rules for imports in one source file of a package.
fn violations(package: &Package, file: &Path, source: &str) -> Vec<String> {
    let module = module_of(file);
    let Some(own) = module.first() else { return Vec::new() };
    let floors: BTreeMap<&str, Floor> = package.modules.iter().copied().collect();
    let Some(floor) = floors.get(own.as_str()).copied() else {
        return vec![format!("module `{own}` is on no floor: add it to the table")];
    };
    let mut wrong = Vec::new();
    for (inline, path) in paths(&tokens(source)) {
        let Some((inside, target)) = resolve(package, &[&module[..], &inline].concat(), &path) else {
            continue;
        };
        let written = path.join("::");
        if inside {
            let Some(other) = target.first().filter(|other| *other != own) else { continue };
            if other == "*" {
                wrong.push(format!("`{written}`: a glob of the whole package hides what is imported"));
            }
            let Some(other_floor) = floors.get(other.as_str()).copied() else { continue };
            let leads_to =
                |path: &[&str]| path.iter().zip(&target).filter(|(a, b)| a == b).count() == path.len();
            let sibling = package.siblings.iter().any(|(module, path)| module == own && leads_to(path));
            let allowed = other_floor < floor
                || floor == Driver
                || (floor == Pure(0) && other_floor == Pure(0))
                || sibling;
            if !allowed {
                wrong.push(format!(
                    "`{written}`: `{own}` ({floor:?}) must not import `{other}` ({other_floor:?})"
                ));
            }
        } else if floor != Driver {
            // Importing a whole module (`std::net`, `std::net::*`) counts as importing everything in it.
            let whole = matches!(target.last().map(String::as_str), Some("*" | "self"));
            let named = &target[..target.len() - usize::from(whole)];
            // A test may read its seed from the environment.
            let seed = module.iter().any(|part| part == "tests")
                && named.starts_with(&["std", "env"].map(String::from));
            if !seed && IMPURE.iter().any(|impure| impure.iter().zip(named).all(|(a, b)| a == b)) {
                wrong.push(format!("`{written}`: `{own}` ({floor:?}) is pure"));
            }
        }
    }
    wrong
}

/// Returns the paths of all Rust sources below `folder`, without build output.
fn sources(folder: &Path) -> Vec<PathBuf> {
    let mut found = Vec::new();
    let Ok(entries) = fs::read_dir(folder) else { return found };
    for entry in entries {
        let path = entry.unwrap().path();
        let name = path.file_name().unwrap().to_str().unwrap();
        if path.is_dir() && name != "target" && !name.starts_with('.') && name != "node_modules" {
            found.extend(sources(&path));
        } else if name.ends_with(".rs") {
            found.push(path);
        }
    }
    found.sort();
    found
}

#[test]
fn modules_import_lower_floors_and_their_own_folder_only() {
    let mut wrong = Vec::new();
    for package in &PACKAGES {
        let root = Path::new(ROOT).join(package.sources);
        let files = sources(&root);
        assert!(files.len() > 3, "{} holds no sources", root.display());
        for (module, _) in package.modules {
            let exists = root.join(module).is_dir() || root.join(format!("{module}.rs")).is_file();
            assert!(exists, "{} has no module `{module}`", package.sources);
        }
        for file in files {
            let source = fs::read_to_string(&file).unwrap();
            let relative = file.strip_prefix(&root).unwrap();
            for what in violations(package, relative, &source) {
                wrong.push(format!("{}/{}: {what}", package.sources, relative.display()));
            }
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

/// The modules that each module imports.
type Imports = BTreeMap<Segments, BTreeSet<Segments>>;

/// Returns the modules that each module of a package imports. Parents and children of a module are
/// left out, and so are tests.
fn imports(package: &Package) -> Imports {
    let root = Path::new(ROOT).join(package.sources);
    let files = sources(&root);
    let module = |file: &PathBuf| module_of(file.strip_prefix(&root).unwrap());
    let all: BTreeSet<Segments> = files.iter().map(module).collect();
    let is_test = |path: &[String]| path.iter().any(|part| part == "tests");
    let mut found = BTreeMap::new();
    for file in files.iter().filter(|file| !is_test(&module(file))) {
        let (own, source) = (module(file), fs::read_to_string(file).unwrap());
        // This re-export only keeps the released path `metadata::groups::slots` alive.
        let source = source.replace("#[doc(hidden)]\npub use crate::slots;", "");
        let inside = paths(&tokens(&source)).into_iter().filter(|(inline, _)| !is_test(inline));
        let targets = inside.filter_map(|(inline, path)| {
            let (is_inside, mut target) = resolve(package, &[&own[..], &inline].concat(), &path)?;
            while !all.contains(&target) && !target.is_empty() {
                target.pop();
            }
            (is_inside && !own.starts_with(&target) && !target.starts_with(&own)).then_some(target)
        });
        found.insert(own.clone(), targets.collect::<BTreeSet<_>>());
    }
    found
}

/// Returns the modules of an import circle, if there is one. The first module is named again at the end.
fn circle(imports: &Imports) -> Option<Vec<String>> {
    // A module is in no circle if it imports none of the modules that are left, or if none of them imports it.
    let mut left = imports.clone();
    loop {
        let names: BTreeSet<Segments> = left.keys().cloned().collect();
        let imported: BTreeSet<Segments> = left.values().flatten().cloned().collect();
        left.retain(|module, targets| {
            targets.retain(|target| names.contains(target));
            !targets.is_empty() && imported.contains(module)
        });
        if left.len() == names.len() {
            break;
        }
    }
    let mut at = left.keys().next()?.clone();
    let mut way = Vec::new();
    while !way.contains(&at) {
        way.push(at.clone());
        at = left[&at].first()?.clone();
    }
    let from = way.iter().position(|module| *module == at)?;
    way.push(at);
    Some(way[from..].iter().map(|module| module.join("::")).collect())
}

/// Turns each import into one between two siblings: `a::b::c` imports `a::d::e` becomes `a::b` imports `a::d`. This
/// reveals circles between folders, in which each direction has other files.
fn between_siblings(imports: &Imports) -> Imports {
    let mut lifted = Imports::new();
    for (own, targets) in imports {
        for target in targets {
            let shared = own.iter().zip(target).take_while(|(a, b)| a == b).count();
            lifted.entry(own[..=shared].to_vec()).or_default().insert(target[..=shared].to_vec());
        }
    }
    lifted
}

#[test]
fn no_file_lies_beside_a_folder_of_its_name() {
    let mut beside = sources(Path::new(ROOT));
    beside.retain(|file| file.with_extension("").is_dir());
    assert!(beside.is_empty(), "move each into its folder as mod.rs: {beside:?}");
}

/// A crate is packaged with its own folder only, and Git for Windows turns a link into a file with a path in it.
#[test]
fn the_built_in_profiles_are_copies_of_those_in_tuning() {
    for entry in fs::read_dir(Path::new(ROOT).join("src/config/profiles")).unwrap() {
        let copy = entry.unwrap().path();
        let original = Path::new(ROOT).join("tuning").join(copy.file_name().unwrap());
        let is_copy = !copy.is_symlink() && fs::read(&copy).unwrap() == fs::read(&original).unwrap();
        assert!(is_copy, "replace {} with a copy of {}", copy.display(), original.display());
    }
}

/// `dangerous-skip-verify` is left out on purpose: peers are always verified.
#[test]
fn the_features_of_rivven_cluster_exist() {
    let (_, features) = include_str!("../Cargo.toml").split_once("\n[features]").unwrap();
    let (features, _) = features.split_once("\n[").unwrap();
    for name in ["compression", "full", "metrics-prometheus", "quic", "raft", "swim"] {
        assert!(features.contains(&format!("\n{name} = [")), "{name}");
    }
}

#[test]
fn modules_do_not_import_each_other_in_circles() {
    let bench = Package { sources: "benches/src", modules: &[], crates: &[], siblings: &[] };
    for package in PACKAGES.iter().chain([&bench]) {
        let circle = circle(&between_siblings(&imports(package)));
        assert_eq!(circle, None, "{}: give what they share a module of its own", package.sources);
    }
}

#[test]
fn a_circle_is_found() {
    let name = |name: &str| -> Segments { name.split("::").map(String::from).collect() };
    let graph = |edges: &[(&str, &str)]| -> Imports {
        edges.iter().map(|(from, to)| (name(from), [name(to)].into())).collect()
    };
    assert_eq!(circle(&graph(&[("a", "b"), ("b", "c"), ("c", "d")])), None);
    let found = circle(&graph(&[("a", "b"), ("b", "c"), ("c", "b"), ("d", "a")])).unwrap();
    assert_eq!(found, ["b", "c", "b"]);
    let folders = graph(&[("a::x", "b::x"), ("b::y", "a::y")]);
    assert_eq!(circle(&between_siblings(&folders)).unwrap(), ["a", "b", "a"]);
}

#[test]
fn unsafe_stands_only_in_the_named_driver_files() {
    let mut with_unsafe = BTreeSet::new();
    for folder in ["shards", "src", "tests", "benches"] {
        for file in sources(&Path::new(ROOT).join(folder)) {
            if tokens(&fs::read_to_string(&file).unwrap()).iter().any(|token| token == "unsafe") {
                with_unsafe.insert(file.strip_prefix(ROOT).unwrap().to_str().unwrap().to_owned());
            }
        }
    }
    let named: BTreeSet<String> = UNSAFE_FILES.iter().map(|file| (*file).to_owned()).collect();
    assert_eq!(with_unsafe, named, "left: files with `unsafe`; right: files that may have it");
}

#[test]
fn the_drivers_log_under_the_paths_that_users_filter_by() {
    let folders = [
        "store",
        "raft",
        "replication",
        "swim_udp",
        "client",
        "fronts",
        "handles",
        "config",
        "runtime",
        "admin",
        "node",
        "cli",
    ];
    let mut files =
        Vec::from_iter(folders.iter().flat_map(|name| sources(&Path::new(ROOT).join("src").join(name))));
    files.retain(|file| {
        let levels = ["trace", "debug", "info", "warn", "error"];
        let is_macro =
            |path: &[String]| matches!(path, [of, name] if of == "tracing" && levels.contains(&&**name));
        paths(&tokens(&fs::read_to_string(file).unwrap())).iter().any(|(_, path)| is_macro(path))
    });
    assert!(files.is_empty(), "log with the macros of `highwater_base`: {files:?}");
}

/// rustdoc ignores the attribute of a `pub use` when it shows a module of another crate, as the facade has it do.
#[test]
fn items_are_hidden_where_they_are_defined() {
    for file in [
        "node/api/mod.rs",
        "handles/service/mod.rs",
        "swim_udp/swim/mod.rs",
        "raft/lib.rs",
        "replication/lib.rs",
    ] {
        let source = fs::read_to_string(Path::new(ROOT).join("src").join(file)).unwrap();
        let items = source.split("doc(hidden)").skip(1).filter_map(|rest| rest.lines().nth(1));
        // A second name of a type is as hidden as the type. `metadata` shows `DiskId` anyway.
        let is_shown =
            |item: &&str| item.starts_with("pub use ") && !item.contains(" as ") && !item.contains("DiskId");
        assert_eq!(Vec::from_iter(items.filter(is_shown)), [""; 0], "{file}");
    }
}

#[test]
fn the_scanner_sees_every_form_of_a_forbidden_import() {
    let shards = &PACKAGES[0];
    let caught = [
        "use crate::reactor::Reactor;",
        "use crate::{ids::Offset, reactor};",
        "use crate::{ids::{Offset, NodeId}, shard::{self, Shard}};",
        "use super::super::reactor::Reactor;",
        "use super::super::{ids, front::Front};",
        "fn f() { let x = crate::reactor::start(); }",
        "type T = Vec<crate::shard::Shard<()>>;",
        "pub use crate::log as other;",
        "use crate::log::journal::{self, LogPosition};",
        "use crate::log::journal::Journal;",
        "use crate::*;",
        "use std::fs;",
        "use std::{fmt, fs::File};",
        "use std::{net::{SocketAddr, TcpStream}};",
        "use std::net::*;",
        "use std::net;",
        "use std::{net::{self, SocketAddr}};",
        "fn f() { std::thread::spawn(g); }",
        "fn f() -> std::time::Instant { std::time::Instant::now() }",
        "use tokio::sync::mpsc;",
        "use ::redb::Database;",
        "use std as s;",
        "mod tests { use super::*; fn f() { if x { y() } } use super::super::super::reactor::X; }",
        "fn f<'a>(x: &'a u8) -> char { '\\'' } use std::fs;",
        "const S: &str = r#\"a \"quoted\" text\"#; use std::fs;",
    ];
    for source in caught {
        let found = violations(shards, Path::new("partition/isr.rs"), source);
        assert!(!found.is_empty(), "{source}");
    }
    let allowed = [
        "use crate::ids::{Offset, NodeId}; use crate::partition::leader; use super::epochs; use self::inner::X;",
        "use std::{collections::BTreeMap, net::SocketAddr, time::Duration, io};",
        "// use crate::reactor::X;\n/* std::fs /* nested */ tokio::spawn */ fn f() {}",
        "const S: &str = \"crate::reactor \\\" std::fs\"; const R: &str = r#\"crate::shard\"#; const B: &[u8] = b\"tokio::x\";",
        "fn f<'a>(x: &'a str) -> Vec<Option<&'a str>> { x.split(':').map(Some).collect::<Vec<_>>() }",
        "use tokio_like::x; use crate::batch;",
        "use crate::log::{checkpoint::LogState, checkpoint::ProducerState}; fn f() -> crate::log::checkpoint::LogState { todo() }",
        "fn f() { match x { A::B { c } => d::<e>(), _ => {} } } mod tests { use super::*; use super::super::leader; }",
    ];
    for source in allowed {
        let found = violations(shards, Path::new("partition/isr.rs"), source);
        assert!(found.is_empty(), "{source}: {found:?}");
    }
    assert_eq!(violations(shards, Path::new("surprise.rs"), "").len(), 1, "a new module needs its floor");
    assert!(violations(shards, Path::new("log/tests/random.rs"), "use std::env;").is_empty());
    assert_eq!(violations(shards, Path::new("log/random.rs"), "use std::env;").len(), 1);
    assert!(violations(shards, Path::new("shard/mod.rs"), "use crate::front::Front;").is_empty());
    assert_eq!(violations(shards, Path::new("front.rs"), "use crate::shard::Shard;").len(), 1);
    assert!(
        violations(shards, Path::new("reactor/uring.rs"), "use crate::shard::Shard; use std::fs;").is_empty()
    );
    assert!(violations(&PACKAGES[1], Path::new("kafka/lib.rs"), "use highwater_metadata::Image;").is_empty());
    assert_eq!(
        violations(&PACKAGES[1], Path::new("control/lib.rs"), "use highwater_kafka::Session;").len(),
        1
    );
    assert_eq!(violations(&PACKAGES[1], Path::new("groups/lib.rs"), "use highwater_net::BODY_MAX;").len(), 1);
}
