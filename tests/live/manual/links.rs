use std::path::Path;

use super::{Page, check_pages, root};

fn links(page: &Page) -> impl Iterator<Item = &str> {
    page.prose.split("](").skip(1).filter_map(|rest| rest.split(')').next())
}

/// The anchors that a forge makes of the page's headings.
fn anchors(page: &Page) -> Vec<String> {
    let anchor = |heading: &str| {
        let words = heading.trim_start_matches(['#', ' ']).to_lowercase().replace(' ', "-");
        words.chars().filter(|c| c.is_alphanumeric() || matches!(c, '-' | '_')).collect()
    };
    page.prose.lines().filter(|line| line.starts_with('#')).map(anchor).collect()
}

#[test]
fn every_link_leads_to_its_file_and_heading() {
    check_pages(|page| {
        let leads_somewhere = |link: &str| {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = if file.is_empty() { page.path.clone() } else { page.path.with_file_name(file) };
            root().join(&path).exists()
                && (anchor.is_empty() || anchors(&Page::read(&path)).iter().any(|it| it == anchor))
        };
        links(page).filter(|link| !link.contains("://") && !leads_somewhere(link)).map(String::from).collect()
    });
}

#[test]
fn an_index_leads_to_every_page() {
    let readme = Page::read(Path::new("README.md"));
    let manual = Page::read(Path::new("docs/README.md"));
    let architecture = Page::read(Path::new("docs/architecture.md"));
    check_pages(|page| {
        let index = match &page.path {
            path if path.starts_with("docs/internals") => &architecture,
            path if *path == manual.path => &readme,
            _ => &manual,
        };
        let is_lost = page.path.starts_with("docs")
            && links(index).all(|link| page.path != index.path.with_file_name(link));
        is_lost.then(|| format!("{} has no link to it", index.path.display())).into_iter().collect()
    });
}
