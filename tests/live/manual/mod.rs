//! Holds the manual against the product: its links lead somewhere, its names exist, and its commands work.
//!
//! The Rust in the manual is compiled by `tests/examples.py`, and as doc tests of `src/manual.rs`.

mod commands;
mod kafka;
mod links;
mod names;

use std::fs;
use std::path::{Path, PathBuf};

fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// A Markdown file.
struct Page {
    /// Relative to the root of the repository.
    path: PathBuf,
    /// What stands outside of code blocks.
    prose: String,
    /// Each code block, after the text that follows its opening fence.
    blocks: Vec<(String, String)>,
}

impl Page {
    fn read(path: &Path) -> Self {
        let text = fs::read_to_string(root().join(path)).unwrap();
        let mut page = Self { path: path.to_owned(), prose: String::new(), blocks: Vec::new() };
        for (number, part) in text.split("\n```").enumerate() {
            match part.split_once('\n').filter(|_| number % 2 == 1) {
                Some((kind, code)) => page.blocks.push((kind.to_owned(), code.to_owned())),
                None => page.prose += part,
            }
        }
        page
    }

    fn all() -> Vec<Self> {
        let mut pages = vec![Self::read(Path::new("README.md"))];
        let mut folders =
            Vec::from(["benches", "docs", "examples", "shards", "src", "tests", "tuning"].map(PathBuf::from));
        while let Some(folder) = folders.pop() {
            for entry in fs::read_dir(root().join(&folder)).unwrap().map(Result::unwrap) {
                let path = folder.join(entry.file_name());
                if path.extension().is_some_and(|it| it == "md") {
                    pages.push(Self::read(&path));
                } else if entry.path().is_dir()
                    && !path.ends_with("target")
                    && !path.ends_with("node_modules")
                {
                    folders.push(path);
                }
            }
        }
        pages
    }

    /// What stands between backticks in the prose.
    fn quoted(&self) -> impl Iterator<Item = String> {
        self.prose.split('`').skip(1).step_by(2).map(|text| text.replace('\n', " "))
    }

    fn code<'a>(&'a self, kind: &'a str) -> impl Iterator<Item = &'a str> {
        self.blocks.iter().filter(move |block| block.0 == kind).map(|block| &*block.1)
    }
}

/// Fails with everything that `check` finds wrong on any page.
#[track_caller]
fn check_pages(check: impl Fn(&Page) -> Vec<String>) {
    let of_page = |page: &Page| {
        check(page).iter().map(|wrong| format!("{}: {wrong}\n", page.path.display())).collect::<String>()
    };
    let wrong: String = Page::all().iter().map(of_page).collect();
    assert!(wrong.is_empty(), "\n{wrong}");
}
