//! A backup of the metadata. The file is a metadata snapshot, which has its own schema number and checksum.

use std::fs::File;
use std::io::{Read as _, Write};
use std::path::Path;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde_json::{Value, json};

use super::FileArgs;
use super::folder::{damaged, write_new};
use crate::output::{count, file_error, printable, refused, show};
use crate::progress::step;
use highwater_base::error::Failure;
use highwater_metadata::image::Image;
use highwater_metadata::snapshot;
use highwater_runtime::restore::MetadataRestoreReport;

/// Maximum size of a backup file. The file is sent to the admin port in base64, and must fit in one request.
const FILE_BYTES_MAX: u64 = 48 << 20;

pub(super) fn back_up(args: &FileArgs, out: &mut dyn Write) -> Result<(), Failure> {
    if args.admin.get::<Value>("/cluster")?["ready"] != true {
        return Err(refused("the node is not ready, so its metadata may be out of date: ask another one"));
    }
    let answer: Value = args.admin.post("/metadata/backup", &json!({}))?;
    let bytes = answer["base64"].as_str().and_then(|text| BASE64_STANDARD.decode(text).ok());
    let bytes = bytes.ok_or_else(|| refused("the node did not answer with a backup"))?;
    write_new(&args.file, &bytes)?;
    verify(&args.file, &format!("backed up to {}", args.file.display()), args.admin.json, out)
}

pub(super) fn verify(file: &Path, done: &str, json: bool, out: &mut dyn Write) -> Result<(), Failure> {
    let (_, image) = read(file)?;
    let value = json!({"cluster_id": &*image.cluster_id, "revision": image.revision.0, "topics": image.topic_count()});
    show(out, json, &format!("{done}: {}", describe(&image)), &value)
}

pub(super) fn restore(args: &FileArgs, out: &mut dyn Write) -> Result<(), Failure> {
    let (bytes, image) = read(&args.file)?;
    step(&format!("restoring {}", describe(&image)));
    let report: MetadataRestoreReport =
        args.admin.post("/metadata/restore", &json!({"base64": BASE64_STANDARD.encode(bytes)}))?;
    let kinds: Vec<_> = report
        .restored
        .iter()
        .map(|(kind, names)| {
            printable(&format!("restored {}: {}", count(names.len(), kind), names.join(", ")))
        })
        .collect();
    let text = match kinds.is_empty() {
        true if report.failures.is_empty() => "the cluster lacks nothing of this backup".into(),
        true => "restored nothing".into(),
        false => kinds.join("\n"),
    };
    show(out, args.admin.json, &text, &json!(report))?;
    let failures: Vec<_> = report.failures.iter().map(|why| printable(why)).collect();
    if failures.is_empty() { Ok(()) } else { Err(refused(failures.join("\n"))) }
}

fn read(path: &Path) -> Result<(Vec<u8>, Image), Failure> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(file_error(path))?;
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(refused(format!(
            "{} is larger than the {} MiB that `restore metadata` accepts: use `backup node` for this cluster",
            path.display(),
            FILE_BYTES_MAX >> 20
        )));
    }
    let image = snapshot::decode(&bytes).map_err(|error| damaged(path, error))?;
    Ok((bytes, image))
}

fn describe(image: &Image) -> String {
    let (cluster, topics) = (printable(&image.cluster_id), count(image.topic_count(), "topic"));
    format!("the metadata of cluster {cluster} at revision {}, with {topics} and no records", image.revision)
}
