//! Escapes all text that this program writes to a terminal.
//!
//! Names, labels, file names and messages may be untrusted, so [`visible`] escapes their control
//! characters. This module replaces the standard `print!`, `println!`, `eprint!` and `eprintln!`
//! macros in every crate that imports this one with `#[macro_use]`. The replacements do not panic on a closed pipe, so a command never
//! stops halfway through a change to the kernel.

use std::{
    fmt,
    io::{self, Write},
};

use overlay_primitives::text::visible;

/// Writes `text` with its control characters escaped, and flushes. Returns write errors such as a
/// broken pipe.
pub fn write_escaped(out: &mut (impl Write + ?Sized), text: impl fmt::Display) -> io::Result<()> {
    out.write_all(visible::escape_text(&text.to_string()).as_bytes())?;
    out.flush()
}

/// Writes escaped text to standard output, ignoring write errors.
pub fn out(text: fmt::Arguments<'_>) {
    let _closed = write_escaped(&mut io::stdout(), text);
}

/// Writes escaped text to standard error, ignoring write errors.
pub fn err(text: fmt::Arguments<'_>) {
    let _closed = write_escaped(&mut io::stderr(), text);
}

#[macro_export]
macro_rules! print {
    ($($argument:tt)*) => { $crate::output::out(format_args!($($argument)*)) };
}

#[macro_export]
macro_rules! println {
    ($($argument:tt)*) => {
        $crate::output::out(format_args!("{}\n", format_args!($($argument)*)))
    };
}

#[macro_export]
macro_rules! eprint {
    ($($argument:tt)*) => { $crate::output::err(format_args!($($argument)*)) };
}

#[macro_export]
macro_rules! eprintln {
    ($($argument:tt)*) => {
        $crate::output::err(format_args!("{}\n", format_args!($($argument)*)))
    };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn control_characters_are_escaped() {
        let mut out = Vec::new();
        write_escaped(
            &mut out,
            format_args!("{}\n", "a\u{1b}]0;title\u{7}\u{202e}b"),
        )
        .unwrap();
        assert_eq!(out, b"a\\u001b]0;title\\u0007\\u202eb\n");
    }

    #[test]
    fn broken_pipe_is_returned_as_error() {
        let (reader, mut writer) = io::pipe().unwrap();
        drop(reader);
        let error = write_escaped(&mut writer, "text").unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::BrokenPipe);
    }
}
