//! The store's tables and the operations on them. Each operation is one transaction.
//!
//! | table | key | value |
//! |---|---|---|
//! | `format` | () | the version of this layout |
//! | `bodies` | `identity` | the node's `Identity`, with a checksummed header (see `metadata::envelope`) |
//! | `placement` | topic id and partition index, big endian | shard |
//! | `handoffs`, which may be missing | the same | the fields of a `HandoffNote` |
//!
//! Every commit is flushed before it returns. Opening the database checks the checksum of every page.

use bytes::Bytes;
use highwater_shards::handoff::{HandoffNote, Position};
use highwater_shards::ids::{PartitionId, PartitionIndex, ShardId, TopicId};
use highwater_shards::log::Lsn;
use redb::{Database, ReadableDatabase, ReadableTable, TableDefinition};

use super::begin_write;
use super::error::StoreErrorCause;
use super::identity::{IDENTITY, Identity};
use highwater_control::{Arrivals, Placements};
use highwater_metadata::envelope;

/// Version of the store's layout on disk. Version 1 also held the metadata log.
pub(super) const FORMAT: u32 = 2;

const FORMAT_TABLE: TableDefinition<'_, (), u32> = TableDefinition::new("format");
const BODIES: TableDefinition<'_, &str, &[u8]> = TableDefinition::new("bodies");
const PLACEMENT: TableDefinition<'_, [u8; 20], u16> = TableDefinition::new("placement");
const HANDOFFS: TableDefinition<'_, [u8; 20], HandoffNoteRow<'_>> = TableDefinition::new("handoffs");

/// The shard, its journal's id, a chunk and an entry, the former shard, and the log's state.
type HandoffNoteRow<'a> = (u16, u64, u64, u32, Option<u16>, Option<&'a [u8]>);

const IDENTITY_KEY: &str = "identity";

/// Size of the database's cache in bytes. The data is small and is read only at startup, so the cache only needs to
/// hold the pages that get updated.
const CACHE_BYTES: usize = 4 * 1024 * 1024;

/// Opens the store's database. Tests open it on a simulated disk instead of a file.
pub(super) type StoreDbOpener =
    Box<dyn FnMut(&redb::Builder) -> Result<Database, redb::DatabaseError> + Send>;

pub(super) struct StoreDb {
    /// The open database. `None` after a failed attempt to open it again.
    database: Option<Database>,
}

impl StoreDb {
    pub fn open(opener: &mut StoreDbOpener) -> Result<Self, StoreErrorCause> {
        let mut db = Self { database: None };
        db.reopen(opener)?;
        Ok(db)
    }

    /// Closes the database and opens it again, which also clears the error that a failed
    /// write leaves behind. If reopening fails, the caller must retry it before calling any other method.
    pub fn reopen(&mut self, opener: &mut StoreDbOpener) -> Result<(), StoreErrorCause> {
        self.database = None;
        let mut builder = Database::builder();
        builder.set_cache_size(CACHE_BYTES).set_check_integrity_on_open(true);
        self.database = Some(opener(&builder)?);
        Ok(())
    }

    fn database(&self) -> &Database {
        self.database.as_ref().expect("a failed reopening is repeated before anything else")
    }

    /// Returns the version of the layout, or `None` in a new store.
    pub fn format(&self) -> Result<Option<u32>, StoreErrorCause> {
        let txn = self.database().begin_read()?;
        match txn.open_table(FORMAT_TABLE) {
            Ok(table) => Ok(table.get(())?.map(|version| version.value())),
            Err(redb::TableError::TableDoesNotExist(_)) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }

    /// Writes the node's identity, and creates the tables if they are missing.
    pub fn write_identity(&self, identity: &Identity) -> Result<(), StoreErrorCause> {
        let txn = begin_write(self.database())?;
        txn.open_table(FORMAT_TABLE)?.insert((), FORMAT)?;
        txn.open_table(BODIES)?.insert(IDENTITY_KEY, &*envelope::seal(IDENTITY, identity))?;
        txn.open_table(PLACEMENT)?;
        Ok(txn.commit()?)
    }

    /// Reads the node's stored identity, such as its cluster id and node id. Returns `None` if no identity has been
    /// stored. The database must already be initialized.
    pub fn identity(&self) -> Result<Option<Identity>, StoreErrorCause> {
        let txn = self.database().begin_read()?;
        match txn.open_table(BODIES)?.get(IDENTITY_KEY)? {
            Some(bytes) => Ok(Some(envelope::open(IDENTITY, bytes.value())?)),
            None => Ok(None),
        }
    }

    /// Reads the shard on which each partition is placed. The tables must exist.
    pub fn placements(&self) -> Result<Vec<(PartitionId, ShardId)>, StoreErrorCause> {
        let txn = self.database().begin_read()?;
        let mut placements = Vec::new();
        for row in txn.open_table(PLACEMENT)?.iter()? {
            let (partition, shard) = row?;
            placements.push((partition_of(partition.value()), ShardId(shard.value())));
        }
        Ok(placements)
    }

    pub fn arrivals(&self) -> Result<Vec<(PartitionId, HandoffNote)>, StoreErrorCause> {
        let table = match self.database().begin_read()?.open_table(HANDOFFS) {
            Err(redb::TableError::TableDoesNotExist(_)) => return Ok(Vec::new()),
            table => table?,
        };
        let mut arrivals = Vec::new();
        for row in table.iter()? {
            let (partition, note) = row?;
            let (shard, journal, chunk, entry, from, state) = note.value();
            let mut arrival = HandoffNote::new(ShardId(shard), Position::new(journal, Lsn { chunk, entry }));
            (arrival.from, arrival.state) = (from.map(ShardId), state.map(Bytes::copy_from_slice));
            arrivals.push((partition_of(partition.value()), arrival));
        }
        Ok(arrivals)
    }

    /// Stores changes of the partition-to-shard mapping and of the notes of handoffs, durably and atomically.
    pub fn write<'a>(
        &self,
        all: impl Iterator<Item = (&'a Placements, &'a Arrivals)>,
    ) -> Result<(), StoreErrorCause> {
        let txn = begin_write(self.database())?;
        for (changes, arrivals) in all {
            for (partition, arrival) in arrivals {
                let mut notes = txn.open_table(HANDOFFS)?;
                match arrival {
                    Some(HandoffNote {
                        shard, since: Position { journal, lsn, .. }, from, state, ..
                    }) => {
                        let note = (
                            shard.0,
                            *journal,
                            lsn.chunk,
                            lsn.entry,
                            from.map(|from| from.0),
                            state.as_deref(),
                        );
                        notes.insert(key_of(*partition), note)?
                    }
                    None => notes.remove(key_of(*partition))?,
                };
            }
            let mut placement = txn.open_table(PLACEMENT)?;
            for (partition, shard) in changes {
                match shard {
                    Some(shard) => placement.insert(key_of(*partition), shard.0)?,
                    None => placement.remove(key_of(*partition))?,
                };
            }
        }
        Ok(txn.commit()?)
    }
}

fn key_of(partition: PartitionId) -> [u8; 20] {
    let mut key = [0; 20];
    key[..16].copy_from_slice(&partition.topic.to_bytes());
    key[16..].copy_from_slice(&partition.index.0.to_be_bytes());
    key
}

fn partition_of(key: [u8; 20]) -> PartitionId {
    let (topic, index) = key.split_first_chunk::<16>().expect("16 of 20 bytes");
    let index = index.try_into().expect("the other 4 bytes");
    PartitionId { topic: TopicId::from_bytes(*topic), index: PartitionIndex(u32::from_be_bytes(index)) }
}
