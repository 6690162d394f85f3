//! What the targets share: the form of an input, and the check of memory.

/// Ends a step. With lengths in its place, an inserted byte would spoil all later steps.
const SEPARATOR: &[u8; 2] = b"\xf5\xa7";
const STEPS_MAX: usize = 16;

/// Splits an input into steps, each a byte of options and its content.
pub fn steps(mut input: &[u8]) -> impl Iterator<Item = (u8, &[u8])> {
    let next = move || {
        let (&options, rest) = input.split_first()?;
        let len = rest.windows(2).position(|pair| pair[0] == SEPARATOR[0] && pair[1] == SEPARATOR[1]);
        let (content, rest) = rest.split_at(len.unwrap_or(rest.len()));
        input = rest.get(SEPARATOR.len()..).unwrap_or_default();
        Some((options, content))
    };
    std::iter::from_fn(next).take(STEPS_MAX)
}

pub fn bit(options: u8, index: u8) -> bool {
    options >> index & 1 == 1
}

/// Damages `bytes`. Each edit has two bytes for its place, and one with the bits to flip.
pub fn damage(bytes: &mut [u8], edits: &[u8]) {
    for &[high, low, bits] in edits.as_chunks().0 {
        if let Some(at) = usize::from(u16::from_be_bytes([high, low])).checked_rem(bytes.len()) {
            bytes[at] ^= bits;
        }
    }
}

/// Runs `work`, and fails if it ever holds more than `bytes_max` of new memory.
#[track_caller]
pub fn within<T>(bytes_max: usize, work: impl FnOnce() -> T) -> T {
    let mut result = None;
    let held = allocation_counter::measure(|| result = Some(work())).bytes_max;
    assert!(held <= bytes_max as u64, "{held} bytes were allocated, of at most {bytes_max}");
    result.unwrap()
}
