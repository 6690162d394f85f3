//! The parts of the manual that are written from the code.

use std::fs;
use std::path::Path;

/// Fails unless `text` stands between the markers of `page`. With `UPDATE_MANUAL` set, writes it there.
#[track_caller]
pub fn assert_up_to_date(page: &str, text: &str) {
    let folder = Path::new(env!("CARGO_MANIFEST_DIR"));
    let path = folder.join("../..").join(page);
    // A crate that `cargo package` made has no manual around it.
    if !path.exists() && folder.join("Cargo.toml.orig").exists() {
        return;
    }
    let written = fs::read_to_string(&path).expect("the page exists");
    let (before, rest) = written.split_once("<!-- generated -->").expect("the page has the marker");
    let (_, after) = rest.split_once("<!-- /generated -->").expect("the page has the marker");
    let wanted = format!("{before}<!-- generated -->\n{}\n<!-- /generated -->{after}", text.trim());
    if std::env::var_os("UPDATE_MANUAL").is_some() {
        fs::write(&path, wanted).expect("the page can be written");
    } else {
        assert!(written == wanted, "{page} differs from the code: run this test with UPDATE_MANUAL=1");
    }
}
