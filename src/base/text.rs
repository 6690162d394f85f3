//! Keeps text that users chose from acting as anything else: as a line of the log, a terminal's control sequence, or
//! a part of a command that a message advises. This module is pure.

/// Whether a terminal or a viewer of logs would act on the character instead of showing it.
pub fn is_hidden(c: char) -> bool {
    // These are the separators of lines and paragraphs, and the marks that reverse the direction of text.
    c.is_control() || matches!(c, '\u{2028}'..='\u{202e}' | '\u{2066}'..='\u{2069}')
}

/// Quotes `text` as one word for a shell, on one line. `page.js` does the same.
pub fn shell_word(text: &str) -> String {
    if !text.is_empty() && text.chars().all(|c| c.is_ascii_alphanumeric() || "_.:/=,-".contains(c)) {
        return text.into();
    }
    if !text.contains(is_hidden) {
        return format!("'{}'", text.replace('\'', r"'\''"));
    }
    let quote = |byte: u8| match byte {
        b' '..=b'~' if !br"'\".contains(&byte) => char::from(byte).to_string(),
        _ => format!(r"\{byte:03o}"),
    };
    format!("$'{}'", text.bytes().map(quote).collect::<String>())
}

/// Returns the command `highwater VERB NAME FLAGS`. `flags` is empty or begins with a space. A name that would be
/// taken for a flag goes last, behind `--`.
pub fn command(verb: &str, name: &str, flags: &str) -> String {
    let word = shell_word(name);
    match name.starts_with('-') {
        true => format!("highwater {verb}{flags} -- {word}"),
        false => format!("highwater {verb} {word}{flags}"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shell_reads_a_word_as_the_text_that_it_stands_for() {
        for text in ["", "a.b:0", "a b", "it's", "$HOME;*", "a\nb'\\1", "\x1b[2J7", "ü\u{202e}"] {
            let word = shell_word(text);
            let script = format!("printf '[%s]' {word}");
            let read = std::process::Command::new("bash").args(["-c", &script]).output().unwrap().stdout;
            assert_eq!(String::from_utf8(read).unwrap(), format!("[{text}]"));
            assert!(!word.contains(is_hidden), "{word:?}");
        }
    }
}
