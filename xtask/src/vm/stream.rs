//! Splits a guest's output stream at the markers that signal the end of each command.

/// A parsed piece of a guest's stdout or stderr.
#[derive(Debug, PartialEq, Eq)]
pub enum OutputChunk {
    /// Output of the running command.
    Data(Vec<u8>),
    /// The command exited with this status.
    Exit(i32),
}

/// Finds the end-of-command marker `\x1eMARKER:STATUS\n` in a byte stream, even if it is split
/// across reads.
#[derive(Debug)]
pub struct MarkerScanner {
    marker: Vec<u8>,
    buffer: Vec<u8>,
}

impl MarkerScanner {
    /// Creates a scanner for `marker`, which is unique to each boot and must not occur in any
    /// command's output.
    pub fn new(marker: &str) -> Self {
        Self {
            marker: format!("\x1e{marker}:").into_bytes(),
            buffer: Vec::new(),
        }
    }

    /// Processes the next bytes of the stream. Trailing bytes that could be the start of a marker
    /// stay buffered until the next call.
    pub fn feed(&mut self, bytes: &[u8]) -> Vec<OutputChunk> {
        self.buffer.extend_from_slice(bytes);
        let mut chunks = Vec::new();
        loop {
            let start = self.marker_start();
            if start > 0 {
                chunks.push(OutputChunk::Data(self.buffer.drain(..start).collect()));
            }
            match self.take_marker() {
                Some(status) => chunks.push(OutputChunk::Exit(status)),
                None => return chunks,
            }
        }
    }

    /// Returns the buffer offset of the first complete or partial marker, or the buffer's length if
    /// there is none.
    fn marker_start(&self) -> usize {
        (0..self.buffer.len())
            .find(|&at| {
                let rest = &self.buffer[at..];
                rest.starts_with(&self.marker) || self.marker.starts_with(rest)
            })
            .unwrap_or(self.buffer.len())
    }

    /// Removes a complete marker from the start of the buffer, and returns its exit status.
    fn take_marker(&mut self) -> Option<i32> {
        let rest = self.buffer.strip_prefix(self.marker.as_slice())?;
        let end = rest.iter().position(|&byte| byte == b'\n')?;
        let status = std::str::from_utf8(&rest[..end]).ok()?.parse().ok()?;
        self.buffer.drain(..self.marker.len() + end + 1);
        Some(status)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn data(text: &str) -> OutputChunk {
        OutputChunk::Data(text.as_bytes().to_vec())
    }

    #[test]
    fn end_of_command_marker_splits_guest_output() {
        let mut scanner = MarkerScanner::new("ab");
        assert_eq!(
            scanner.feed(b"one\n\x1eab:3\ntwo"),
            [data("one\n"), OutputChunk::Exit(3), data("two")]
        );
    }

    #[test]
    fn end_of_command_marker_split_across_reads_is_found() {
        let mut scanner = MarkerScanner::new("ab");
        let chunks: Vec<OutputChunk> = b"x\x1eab:127\n"
            .iter()
            .flat_map(|&byte| scanner.feed(&[byte]))
            .collect();
        assert_eq!(chunks, [data("x"), OutputChunk::Exit(127)]);
    }

    #[test]
    fn partial_end_of_command_marker_is_passed_through_as_output() {
        let mut scanner = MarkerScanner::new("ab");
        let mut chunks = scanner.feed(b"\x1ea");
        assert_eq!(chunks, []);
        chunks.extend(scanner.feed(b"c\n"));
        assert_eq!(chunks, [data("\x1eac\n")]);
    }

    #[test]
    fn guest_output_without_end_of_command_marker_is_not_buffered() {
        assert_eq!(
            MarkerScanner::new("ab").feed(b"prompt> "),
            [data("prompt> ")]
        );
    }
}
