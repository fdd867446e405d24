//! Telling a guest's output from the marker that ends it.

/// A part of what came from one output of the guest.
#[derive(Debug, PartialEq, Eq)]
pub enum OutputChunk {
    /// Output of the running command.
    Data(Vec<u8>),
    /// The command ended with this status.
    Exit(i32),
}

/// Finds `\x1eMARKER:STATUS\n` in a stream that arrives in arbitrary pieces.
#[derive(Debug)]
pub struct MarkerScanner {
    marker: Vec<u8>,
    buffer: Vec<u8>,
}

impl MarkerScanner {
    /// `marker` must not occur in any output; it is random for each boot.
    pub fn new(marker: &str) -> Self {
        Self {
            marker: format!("\x1e{marker}:").into_bytes(),
            buffer: Vec::new(),
        }
    }

    /// Takes the next bytes. What may be the start of a marker is held back.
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

    /// Where a marker, or what may become one, starts in what is held.
    fn marker_start(&self) -> usize {
        (0..self.buffer.len())
            .find(|&at| {
                let rest = &self.buffer[at..];
                rest.starts_with(&self.marker) || self.marker.starts_with(rest)
            })
            .unwrap_or(self.buffer.len())
    }

    /// Takes a whole marker from the front of what is held.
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
    fn marker_splits_output() {
        let mut scanner = MarkerScanner::new("ab");
        assert_eq!(
            scanner.feed(b"one\n\x1eab:3\ntwo"),
            [data("one\n"), OutputChunk::Exit(3), data("two")]
        );
    }

    #[test]
    fn marker_split_across_reads_is_found() {
        let mut scanner = MarkerScanner::new("ab");
        let chunks: Vec<OutputChunk> = b"x\x1eab:127\n"
            .iter()
            .flat_map(|&byte| scanner.feed(&[byte]))
            .collect();
        assert_eq!(chunks, [data("x"), OutputChunk::Exit(127)]);
    }

    #[test]
    fn partial_marker_match_is_passed_through() {
        let mut scanner = MarkerScanner::new("ab");
        let mut chunks = scanner.feed(b"\x1ea");
        assert_eq!(chunks, []);
        chunks.extend(scanner.feed(b"c\n"));
        assert_eq!(chunks, [data("\x1eac\n")]);
    }

    #[test]
    fn output_without_marker_is_not_buffered() {
        assert_eq!(
            MarkerScanner::new("ab").feed(b"prompt> "),
            [data("prompt> ")]
        );
    }
}
