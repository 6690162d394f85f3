//! A fluent builder of record batches, used for committed offsets and by the simulator, benchmarks and tests.

use bytes::{Bytes, BytesMut};

use super::rebuild::set_crc;
use super::writer::BatchWriter;
use super::{Attributes, BatchProducer, Compression};

/// Builds one valid batch as a producer sends it, with base offset 0, leader epoch -1 and a correct CRC.
#[derive(Clone, Debug, Default)]
pub struct BatchBuilder {
    attributes: Attributes,
    producer: Option<BatchProducer>,
    writer: BatchWriter,
}

impl BatchBuilder {
    /// Creates a builder for an uncompressed batch with no records and no producer id.
    pub fn new() -> Self {
        Self::default()
    }

    /// Sets the batch's producer id, epoch and base sequence.
    #[must_use]
    pub fn producer(mut self, producer: BatchProducer) -> Self {
        self.producer = Some(producer);
        self
    }

    /// Sets the attribute bits, including those that a producer may not set.
    #[must_use]
    pub fn attributes(mut self, attributes: Attributes) -> Self {
        self.attributes = attributes;
        self
    }

    /// Adds a record without headers.
    #[must_use]
    pub fn record(self, timestamp_ms: i64, key: Option<&[u8]>, value: Option<&[u8]>) -> Self {
        self.record_with_headers(timestamp_ms, key, value, &[])
    }

    /// Adds a record with `headers`, each a key and an optional value.
    #[must_use]
    pub fn record_with_headers(
        mut self,
        timestamp_ms: i64,
        key: Option<&[u8]>,
        value: Option<&[u8]>,
        headers: &[(&[u8], Option<&[u8]>)],
    ) -> Self {
        self.writer.push(timestamp_ms, key, value, headers);
        self
    }

    /// Uses `body` as the batch's already compressed records, and `records` as the record count. Neither is validated,
    /// so a test can build an invalid batch.
    #[must_use]
    pub fn compressed(mut self, codec: Compression, timestamp_ms: i64, records: u32, body: &[u8]) -> Self {
        self.set_codec(codec);
        self.writer.set_timestamp(timestamp_ms);
        self.writer.set_body(records, body);
        self
    }

    /// Compresses the records added so far. No record may be added afterwards.
    ///
    /// # Panics
    /// If the codec fails, which happens only when memory runs out.
    #[must_use]
    pub fn packed(mut self, codec: Compression) -> Self {
        let mut body = Vec::new();
        super::codec::compress(codec, self.writer.body(), &mut body)
            .expect("the codec packs what fits in memory");
        self.set_codec(codec);
        self.writer.set_body(self.writer.records(), &body);
        self
    }

    fn set_codec(&mut self, codec: Compression) {
        self.attributes.0 = (self.attributes.0 & !Attributes::CODEC) | codec as u16;
    }

    /// Builds the batch with the header's max timestamp left at -1, as Sarama before 1.45.1 sends it.
    pub fn build_without_max_timestamp(&self) -> Bytes {
        let mut batch = BytesMut::from(&self.build()[..]);
        batch[35..43].copy_from_slice(&(-1_i64).to_be_bytes());
        set_crc(&mut batch);
        batch.freeze()
    }

    /// Builds the batch. A batch without records can be built, but is never valid.
    pub fn build(&self) -> Bytes {
        self.writer.clone().finish(self.attributes, self.producer)
    }
}
