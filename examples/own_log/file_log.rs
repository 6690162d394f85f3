//! A log in one file. Each record has a checksum, a length and an epoch of four bytes each, and then the payload.
//!
//! The file is opened for each operation, so a broker with many partitions needs few descriptors.

use std::fs::File;
use std::io::{self, BufReader, Read};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;

use highwater::replication::{Entry, Log};
use tokio::task::spawn_blocking;

const HEADER_LEN: usize = 12;

pub struct FileLog {
    path: PathBuf,
    /// Where each record begins, and where the last one ends.
    positions: Vec<u64>,
}

impl FileLog {
    /// Cuts the file off before the first record that is torn or damaged. The leader sends the rest again.
    pub async fn open(path: PathBuf) -> io::Result<Self> {
        let open = move || {
            let file = File::options().read(true).write(true).create(true).truncate(false).open(&path)?;
            let mut records = BufReader::new(&file);
            let mut positions = vec![0];
            let mut end = 0;
            while let Some(entry) = decode(&mut records)? {
                end += (HEADER_LEN + entry.payload.len()) as u64;
                positions.push(end);
            }
            file.set_len(end)?;
            file.sync_all()?;
            File::open(path.with_file_name("."))?.sync_all()?;
            Ok(Self { path, positions })
        };
        spawn_blocking(open).await?
    }

    /// Runs `work` on another thread, so that a slow disk does not stop the node.
    async fn with_file<T: Send + 'static>(
        &self,
        work: impl FnOnce(File) -> io::Result<T> + Send + 'static,
    ) -> io::Result<T> {
        let path = self.path.clone();
        spawn_blocking(move || work(File::options().read(true).write(true).open(path)?)).await?
    }
}

impl Log for FileLog {
    fn end(&self) -> u64 {
        self.positions.len() as u64 - 1
    }

    async fn append(&mut self, entries: &[Entry]) -> io::Result<()> {
        let at = self.positions[self.end() as usize];
        let mut bytes = Vec::new();
        let mut ends = Vec::new();
        for entry in entries {
            encode(entry, &mut bytes);
            ends.push(at + bytes.len() as u64);
        }
        self.with_file(move |file| {
            if file.metadata()?.len() != at {
                return Err(io::Error::other("the file has changed its length"));
            }
            file.write_all_at(&bytes, at)?;
            file.sync_data()
        })
        .await?;
        self.positions.extend(ends);
        Ok(())
    }

    async fn read(&mut self, from: u64, bytes_max: usize) -> io::Result<Vec<Entry>> {
        let (at, ends) = (self.positions[from as usize], &self.positions[from as usize + 1..]);
        let count = ends.partition_point(|end| end - at <= bytes_max as u64).max(1);
        let mut bytes = vec![0; (ends[count - 1] - at) as usize];
        self.with_file(move |file| {
            file.read_exact_at(&mut bytes, at)?;
            let mut records = &bytes[..];
            (0..count)
                .map(|_| decode(&mut records)?.ok_or_else(|| io::Error::other("a record is damaged")))
                .collect()
        })
        .await
    }

    async fn truncate(&mut self, end: u64) -> io::Result<()> {
        let at = self.positions[end as usize];
        self.with_file(move |file| file.set_len(at).and_then(|()| file.sync_all())).await?;
        self.positions.truncate(end as usize + 1);
        Ok(())
    }
}

fn encode(entry: &Entry, bytes: &mut Vec<u8>) {
    let body = [&(entry.payload.len() as u32).to_le_bytes(), &entry.epoch.to_le_bytes(), &entry.payload[..]]
        .concat();
    bytes.extend(crc_fast::crc32_iscsi(&body).to_le_bytes());
    bytes.extend(body);
}

/// Returns `None` unless a whole and sound record follows.
fn decode(records: &mut impl Read) -> io::Result<Option<Entry>> {
    let mut record = Vec::new();
    if records.take(HEADER_LEN as u64).read_to_end(&mut record)? < HEADER_LEN {
        return Ok(None);
    }
    let [checksum, len, epoch] = std::array::from_fn(|field| u32::from_le_bytes(record.as_chunks().0[field]));
    records.take(len.into()).read_to_end(&mut record)?;
    let is_sound = crc_fast::crc32_iscsi(&record[4..]) == checksum;
    Ok(is_sound.then(|| Entry::new(epoch, record.split_off(HEADER_LEN).into())))
}
