//! Keeps the end of the agent's log in memory, for support bundles. The agent cannot read its log
//! back from the journal or from a container runtime.

use std::{collections::VecDeque, io};

use parking_lot::Mutex;

const CAPACITY: usize = 256 * 1024;

static LOG: Mutex<VecDeque<u8>> = Mutex::new(VecDeque::new());

/// Appends to the log. Each write must consist of whole lines.
pub struct Writer;

impl io::Write for Writer {
    fn write(&mut self, lines: &[u8]) -> io::Result<usize> {
        append(&mut LOG.lock(), lines);
        Ok(lines.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Evicts only whole lines, because the rest of a secret would escape redaction.
fn append(log: &mut VecDeque<u8>, lines: &[u8]) {
    if lines.len() > CAPACITY {
        return;
    }
    while log.len() + lines.len() > CAPACITY {
        let end = log.iter().position(|it| *it == b'\n');
        log.drain(..end.map_or(log.len(), |it| it + 1));
    }
    log.extend(lines);
}

pub fn text() -> String {
    String::from_utf8_lossy(LOG.lock().make_contiguous()).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn full_log_keeps_the_newest_whole_lines() {
        let mut log = VecDeque::new();
        for number in 0..40_000 {
            append(&mut log, format!("line {number}\n").as_bytes());
        }
        append(&mut log, &vec![b'x'; CAPACITY + 1]);
        let text = String::from_utf8(log.into()).unwrap();
        assert!((CAPACITY - 20..=CAPACITY).contains(&text.len()));
        assert!(text.starts_with("line ") && text.ends_with("line 39999\n"));
    }
}
