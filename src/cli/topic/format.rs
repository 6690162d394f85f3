//! Text formats for records: the templates of `topic consume --format`, and the JSON that `consume` writes and
//! `produce` reads.

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use serde::{Deserialize, Deserializer, Serialize};
use serde_json::value::RawValue;

use crate::output::printable;
use highwater_node::api::Read;

/// A record as one line of JSON. The partition and the offset are ignored when the line is read as input.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(super) struct JsonRecord {
    pub partition: u32,
    pub offset: u64,
    pub timestamp_ms: Option<i64>,
    pub key: Option<JsonBytes>,
    pub value: Option<JsonBytes>,
    pub headers: Vec<(JsonBytes, Option<JsonBytes>)>,
}

impl From<&Read<'_>> for JsonRecord {
    fn from(record: &Read<'_>) -> Self {
        let blob = |bytes: &[u8]| JsonBytes(bytes.into());
        Self {
            partition: record.partition(),
            offset: record.offset(),
            timestamp_ms: Some(record.timestamp_ms()),
            key: record.key().map(blob),
            value: record.value().map(blob),
            headers: record.headers().map(|(name, value)| (blob(name), value.map(blob))).collect(),
        }
    }
}

/// Bytes that are encoded in JSON as a string if they are valid UTF-8, and otherwise as `{"base64": "..."}`. In the
/// input, any other JSON value stands for its own text.
#[derive(Debug, Clone, Serialize)]
#[serde(into = "TextOrBase64")]
pub(super) struct JsonBytes(pub Vec<u8>);

#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum TextOrBase64 {
    Text(String),
    Binary { base64: String },
}

impl From<JsonBytes> for TextOrBase64 {
    fn from(blob: JsonBytes) -> Self {
        match String::from_utf8(blob.0) {
            Ok(text) => Self::Text(text),
            Err(error) => Self::Binary { base64: BASE64_STANDARD.encode(error.as_bytes()) },
        }
    }
}

impl<'de> Deserialize<'de> for JsonBytes {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        use serde::de::Error as _;
        // A parsed value would lose the order of its keys and the digits of its numbers.
        let text = <&RawValue>::deserialize(deserializer)?.get();
        match serde_json::from_str(text) {
            Ok(TextOrBase64::Text(text)) => Ok(Self(text.into())),
            Ok(TextOrBase64::Binary { base64 }) => {
                BASE64_STANDARD.decode(base64).map(Self).map_err(D::Error::custom)
            }
            Err(_) if text.starts_with('"') => Err(D::Error::custom("a string has half a surrogate pair")),
            Err(_) => Ok(Self(text.into())),
        }
    }
}

/// A parsed `--format`.
#[derive(Debug, Clone)]
pub(super) struct Template(Vec<TemplatePart>);

#[derive(Debug, Clone, Copy)]
enum TemplatePart {
    Literal(char),
    Key,
    Value,
    Headers,
    Partition,
    Offset,
    Timestamp,
}

impl Template {
    pub fn parse(text: &str) -> Result<Self, String> {
        let (mut pieces, mut chars) = (Vec::new(), text.chars());
        while let Some(first) = chars.next() {
            let second = if matches!(first, '%' | '\\') { chars.next() } else { None };
            pieces.push(match (first, second) {
                ('%', Some('k')) => TemplatePart::Key,
                ('%', Some('v' | 's')) => TemplatePart::Value,
                ('%', Some('h')) => TemplatePart::Headers,
                ('%', Some('p')) => TemplatePart::Partition,
                ('%', Some('o')) => TemplatePart::Offset,
                ('%', Some('T')) => TemplatePart::Timestamp,
                ('\\', Some('n')) => TemplatePart::Literal('\n'),
                ('\\', Some('t')) => TemplatePart::Literal('\t'),
                ('%' | '\\', _) if second != Some(first) => {
                    return Err(r"expected text with %k %v %h %p %o %T %% \n \t \\".into());
                }
                _ => TemplatePart::Literal(first),
            });
        }
        if pieces.iter().all(|piece| matches!(piece, TemplatePart::Literal(_))) {
            return Err(r"expected a template with a field, such as '%k=%v\n'; for JSON, use --json".into());
        }
        Ok(Self(pieces))
    }

    /// Appends the record to `out`. For a terminal, control characters in the record are replaced.
    pub fn write(&self, record: &Read<'_>, for_terminal: bool, out: &mut Vec<u8>) {
        let put = |out: &mut Vec<u8>, bytes: Option<&[u8]>| match bytes.unwrap_or_default() {
            bytes if for_terminal => out.extend(printable(&String::from_utf8_lossy(bytes)).bytes()),
            bytes => out.extend_from_slice(bytes),
        };
        for piece in &self.0 {
            match piece {
                TemplatePart::Literal(c) => out.extend(c.encode_utf8(&mut [0; 4]).bytes()),
                TemplatePart::Key => put(out, record.key()),
                TemplatePart::Value => put(out, record.value()),
                TemplatePart::Partition => out.extend(record.partition().to_string().bytes()),
                TemplatePart::Offset => out.extend(record.offset().to_string().bytes()),
                TemplatePart::Timestamp => out.extend(record.timestamp_ms().to_string().bytes()),
                TemplatePart::Headers => {
                    for (at, (name, value)) in record.headers().enumerate() {
                        out.extend((at > 0).then_some(b','));
                        put(out, Some(name));
                        out.push(b'=');
                        put(out, value);
                    }
                }
            }
        }
    }
}
