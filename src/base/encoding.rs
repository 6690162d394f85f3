//! Decodes a configuration file from UTF-8 or UTF-16, with or without a byte-order mark. Windows
//! tools may save any of these.

/// Decodes a configuration file as UTF-8 or UTF-16, and removes any byte-order mark.
///
/// Without a mark, a zero in one of the first two bytes means UTF-16. This works because a configuration starts
/// with an ASCII character.
///
/// # Errors
/// Fails if the bytes are not valid text. The message does not name the file, so the caller should prepend the
/// name.
#[cfg_attr(not(internals), doc(hidden))]
pub fn decode(bytes: &[u8]) -> Result<String, String> {
    let utf16 = |bytes: &[u8], unit: fn([u8; 2]) -> u16| {
        let (units, rest) = bytes.as_chunks::<2>();
        let text = char::decode_utf16(units.iter().map(|pair| unit(*pair))).collect::<Result<String, _>>();
        match (text, rest) {
            (Ok(text), []) => Ok(text),
            _ => Err("it begins as UTF-16 text but is not valid UTF-16; save it as UTF-8".to_owned()),
        }
    };
    match bytes {
        [0xff, 0xfe, rest @ ..] => utf16(rest, u16::from_le_bytes),
        [0xfe, 0xff, rest @ ..] => utf16(rest, u16::from_be_bytes),
        [1..=255, 0, ..] => utf16(bytes, u16::from_le_bytes),
        [0, 1..=255, ..] => utf16(bytes, u16::from_be_bytes),
        [0xef, 0xbb, 0xbf, rest @ ..] | rest => match std::str::from_utf8(rest) {
            Ok(text) => Ok(text.to_owned()),
            Err(error) => {
                let line = rest[..error.valid_up_to()].iter().filter(|byte| **byte == b'\n').count() + 1;
                Err(format!("line {line} is not UTF-8 text; save the file as UTF-8"))
            }
        },
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn text_is_the_same_however_it_was_saved() {
        let text = "log: {level: warn}  # für später\r\n";
        let le: Vec<u8> = text.encode_utf16().flat_map(u16::to_le_bytes).collect();
        let be: Vec<u8> = text.encode_utf16().flat_map(u16::to_be_bytes).collect();
        let marked = |mark: &[u8], bytes: &[u8]| [mark, bytes].concat();
        for bytes in [
            text.as_bytes().to_vec(),
            marked(b"\xef\xbb\xbf", text.as_bytes()),
            marked(b"\xff\xfe", &le),
            marked(b"\xfe\xff", &be),
            le,
            be,
        ] {
            assert_eq!(decode(&bytes).as_deref(), Ok(text), "{bytes:x?}");
        }
        assert_eq!(decode(b"").as_deref(), Ok(""));
    }

    #[test]
    fn what_is_no_text_is_refused_with_its_line_or_encoding() {
        assert!(decode(b"a: 1\nb: \xfc\n").unwrap_err().starts_with("line 2 is not UTF-8"));
        assert!(decode(b"\xff\xfea").unwrap_err().contains("UTF-16"));
        assert!(decode(b"\xff\xfe\x00\xd8").unwrap_err().contains("UTF-16"), "half a pair");
    }
}
