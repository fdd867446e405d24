//! All text that this program writes to a terminal.
//!
//! Names, labels, file names and messages may be by others: [`visible`] escapes what a terminal would act on. The macros
//! `print!`, `println!`, `eprint!` and `eprintln!` of this crate are these, in place of those of the standard library. They
//! don't panic when the reader has gone: what a command changes in the kernel is not left half done.

use std::{
    fmt,
    io::{self, Write},
};

use overlay_core::text::visible;

/// Writes text to a terminal, a pipe or a file, and reports that nobody reads it any more.
pub fn write_escaped(out: &mut (impl Write + ?Sized), text: impl fmt::Display) -> io::Result<()> {
    out.write_all(visible::escape_text(&text.to_string()).as_bytes())?;
    out.flush()
}

/// Writes to standard output, which may be closed.
pub fn out(text: fmt::Arguments<'_>) {
    let _closed = write_escaped(&mut io::stdout(), text);
}

/// Writes to standard error, which may be closed.
pub fn err(text: fmt::Arguments<'_>) {
    let _closed = write_escaped(&mut io::stderr(), text);
}

macro_rules! print {
    ($($argument:tt)*) => { $crate::output::out(format_args!($($argument)*)) };
}

macro_rules! println {
    ($($argument:tt)*) => {
        $crate::output::out(format_args!("{}\n", format_args!($($argument)*)))
    };
}

macro_rules! eprint {
    ($($argument:tt)*) => { $crate::output::err(format_args!($($argument)*)) };
}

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
