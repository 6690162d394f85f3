//! Command line arguments of the simulator and the fuzzer.

use std::process::ExitCode;
use std::str::FromStr;

/// The arguments of a command line, which are read one by one.
#[derive(Debug)]
pub struct ArgReader<I> {
    left: I,
    /// The option that was read last, for error messages.
    word: String,
}

impl<I: Iterator<Item = String>> ArgReader<I> {
    pub fn new(words: I) -> Self {
        Self { left: words, word: String::new() }
    }

    /// Reads the next option.
    pub fn option(&mut self) -> Option<&str> {
        self.word = self.left.next()?;
        Some(&self.word)
    }

    /// Reads the value of the option that [`Self::option`] returned last.
    pub fn value(&mut self) -> Result<String, String> {
        self.left.next().ok_or_else(|| format!("{} wants a value", self.word))
    }

    /// Reads the value of the option that [`Self::option`] returned last, as a number.
    pub fn number<N: FromStr>(&mut self) -> Result<N, String> {
        number(&self.value()?)
    }

    /// Returns an error which says that the last option is unknown. For `--help` it is empty.
    pub fn unknown<T>(&self) -> Result<T, String> {
        Err(if self.word == "--help" { String::new() } else { format!("{} is unknown", self.word) })
    }
}

pub fn number<N: FromStr>(text: &str) -> Result<N, String> {
    text.parse().map_err(|_| format!("{text} is not a number"))
}

/// Prints the error and the usage. Returns the exit status for wrong arguments.
pub fn refuse(error: &str, usage: &str) -> ExitCode {
    if error.is_empty() {
        println!("{usage}");
        return ExitCode::SUCCESS;
    }
    eprintln!("{error}\n\n{usage}");
    ExitCode::from(2)
}
