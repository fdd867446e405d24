//! Captures and analyzes the traffic on the lab's underlay.

mod capture;
mod frame;
mod pcap;
mod ring;

pub use self::{
    capture::{Capture, Direction},
    frame::{Esp, FrameKind, UdpDatagram, Vxlan},
};

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    path::Path,
    time::Duration,
};

use anyhow::{Result, ensure};

/// The frames of a finished capture.
#[derive(Debug)]
pub struct CapturedFrames {
    /// The contents of the frames of each device, concatenated.
    bytes: Vec<Vec<u8>>,
    records: Vec<Record>,
    /// Names of the captured devices, indexed by `Record::device`.
    devices: Vec<String>,
    /// Number of frames that the kernel dropped because the capture ring was full.
    pub missed: u32,
    /// Number of frames that were discarded, for example because the capture reached its memory
    /// limit.
    pub discarded: u64,
}

#[derive(Debug, Clone, Copy)]
struct Record {
    start: usize,
    length: usize,
    device: usize,
    /// Time since the start of the capture.
    at: Duration,
}

/// One captured frame, with its device and timestamp.
#[derive(Debug, Clone, Copy)]
pub struct Frame<'a> {
    /// The frame's contents, starting with the Ethernet header.
    pub bytes: &'a [u8],
    pub device: &'a str,
    /// Time since the start of the capture.
    pub at: Duration,
}

impl Frame<'_> {
    pub fn kind(&self) -> FrameKind {
        FrameKind::parse(self.bytes)
    }
}

/// The number of frames and bytes captured for one protocol.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ProtocolCount {
    pub frames: u64,
    pub bytes: u64,
}

/// The number of captured frames and bytes, by protocol name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Summary(pub BTreeMap<String, ProtocolCount>);

impl CapturedFrames {
    pub fn frames(&self) -> impl Iterator<Item = Frame<'_>> {
        self.records.iter().map(|record| Frame {
            bytes: &self.bytes[record.device][record.start..record.start + record.length],
            device: &self.devices[record.device],
            at: record.at,
        })
    }

    /// Fails if the capture missed any frame. An incomplete capture cannot prove that a frame was
    /// never sent.
    pub fn check_complete(&self) -> Result<&Self> {
        ensure!(
            self.missed == 0 && self.discarded == 0,
            "the capture missed {} frames and discarded {}",
            self.missed,
            self.discarded
        );
        Ok(self)
    }

    /// Returns the length of the largest frame in bytes, or 0 if the capture is empty.
    pub fn max_frame_len(&self) -> usize {
        let lengths = self.records.iter().map(|record| record.length);
        lengths.max().unwrap_or(0)
    }

    /// Counts the unencrypted VXLAN frames with the given VNI.
    pub fn vxlan_count(&self, vni: u32) -> u64 {
        self.count(|kind| matches!(kind, FrameKind::Vxlan(vxlan) if vxlan.vni == vni))
    }

    /// Counts the ESP frames, including ESP in UDP.
    pub fn esp_count(&self) -> u64 {
        self.count(|kind| matches!(kind, FrameKind::Esp(_)))
    }

    /// Counts the frames whose kind satisfies `predicate`.
    pub fn count(&self, mut predicate: impl FnMut(&FrameKind) -> bool) -> u64 {
        let count = self
            .frames()
            .filter(|frame| predicate(&frame.kind()))
            .count();
        count as u64
    }

    /// Iterates over the headers of all ESP frames in capture order.
    pub fn esp_headers(&self) -> impl Iterator<Item = Esp> {
        self.frames().filter_map(|frame| match frame.kind() {
            FrameKind::Esp(esp) => Some(esp),
            _ => None,
        })
    }

    /// Returns the ESP headers that reuse a nonce, because an earlier packet of the same SA had the
    /// same sequence number or IV. An SA is identified by source, destination and SPI, because a
    /// node uses one SPI for several peers.
    ///
    /// The AES-GCM nonce in ESP is the salt followed by the IV (RFC 4106 section 4). The salt is
    /// part of the key, so the IV alone determines the nonce within an SA. The kernel derives the
    /// IV from the sequence number, and both are checked.
    pub fn repeated_nonces(&self) -> Vec<Esp> {
        let (mut sequences, mut ivs) = (BTreeSet::new(), BTreeSet::new());
        self.esp_headers()
            .filter(|esp| {
                let sa = (esp.source, esp.destination, esp.spi);
                let new_sequence = sequences.insert((esp.sequence, sa));
                let new_iv = ivs.insert((u64::from_be_bytes(esp.iv), sa));
                !(new_sequence && new_iv)
            })
            .collect()
    }

    /// Like [`Self::repeated_nonces`], for a capture of translated addresses.
    ///
    /// Several receivers can share an address, so the destination port is part of an SA's identity.
    /// NAT can change that port during the life of an SA, so IVs are compared across all
    /// destinations. The kernel masks the IVs of each SA with a random value (crypto/seqiv.c), which
    /// keeps the IVs of different SAs apart.
    pub fn repeated_nonces_across_nat(&self) -> Vec<Esp> {
        let (mut sequences, mut ivs) = (BTreeSet::new(), BTreeSet::new());
        self.esp_headers()
            .filter(|esp| {
                let sa = (esp.destination, esp.udp_destination_port, esp.spi);
                let new_sequence = sequences.insert((esp.sequence, sa));
                let new_iv = ivs.insert((esp.spi, esp.iv));
                !(new_sequence && new_iv)
            })
            .collect()
    }

    /// Fails if two different ESP packets have the same SPI and IV. Unlike
    /// [`Self::repeated_nonces`], this holds for any capture: a copy of a packet reveals nothing,
    /// and the addresses may be translated.
    fn check_nonces(&self, exempt_nodes: &[u32]) -> Result<()> {
        const ICV_LEN: usize = 16;
        let mut packets = BTreeMap::new();
        for frame in self.frames() {
            if let FrameKind::Esp(esp) = frame.kind()
                && !exempt_nodes.contains(&(esp.spi >> 12))
            {
                let packet = (esp.sequence, frame.bytes.last_chunk::<ICV_LEN>());
                let nonce = (u64::from_be_bytes(esp.iv), esp.spi);
                let first = *packets.entry(nonce).or_insert(packet);
                crate::ensure_invariant!(
                    first == packet,
                    "{esp:x?} on {} repeats the nonce of sequence number {:x}",
                    frame.device,
                    first.0
                );
            }
        }
        Ok(())
    }

    /// Counts the frames that contain the bytes of `marker`.
    pub fn count_containing(&self, marker: &[u8]) -> u64 {
        let finder = memchr::memmem::Finder::new(marker);
        let count = self
            .frames()
            .filter(|frame| finder.find(frame.bytes).is_some())
            .count();
        count as u64
    }

    pub fn summary(&self) -> Summary {
        let mut summary = Summary::default();
        for frame in self.frames() {
            let share = summary.0.entry(frame.kind().to_string()).or_default();
            share.frames += 1;
            share.bytes += frame.bytes.len() as u64;
        }
        summary
    }

    /// Writes the frames to a pcap file for tcpdump or Wireshark.
    pub fn save(&self, path: &Path) -> Result<()> {
        pcap::save(path, self.frames())
    }
}

impl Summary {
    pub fn total(&self) -> ProtocolCount {
        self.0
            .values()
            .fold(ProtocolCount::default(), |sum, share| ProtocolCount {
                frames: sum.frames + share.frames,
                bytes: sum.bytes + share.bytes,
            })
    }
}

impl fmt::Display for Summary {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (name, share) in &self.0 {
            writeln!(f, "{name}: {} frames, {} bytes", share.frames, share.bytes)?;
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Builds an ESP frame from 192.0.2.1 to 192.0.2.2.
    fn esp(spi: u32, sequence: u32, iv: u64) -> Vec<u8> {
        let mut frame = vec![0; 12];
        frame.extend([0x08, 0x00, 0x45, 0, 0, 56, 0, 0, 0x40, 0, 64, 50, 0, 0]);
        frame.extend([192, 0, 2, 1, 192, 0, 2, 2]);
        frame.extend(spi.to_be_bytes());
        frame.extend(sequence.to_be_bytes());
        frame.extend(iv.to_be_bytes());
        frame.extend([0; 20]);
        frame
    }

    fn wire(frames: &[Vec<u8>]) -> CapturedFrames {
        let (mut bytes, mut records) = (Vec::new(), Vec::new());
        for frame in frames {
            records.push(Record {
                start: bytes.len(),
                length: frame.len(),
                device: 0,
                at: Duration::ZERO,
            });
            bytes.extend(frame);
        }
        CapturedFrames {
            bytes: vec![bytes],
            records,
            devices: vec!["port1".into()],
            missed: 0,
            discarded: 0,
        }
    }

    /// Returns the indices of the frames that reuse a nonce.
    fn repeated(frames: &[Vec<u8>]) -> Vec<usize> {
        let repeated = wire(frames).repeated_nonces();
        let repeats = |frame: &Vec<u8>| matches!(FrameKind::parse(frame), FrameKind::Esp(esp) if repeated.contains(&esp));
        (0..frames.len())
            .filter(|at| repeats(&frames[*at]))
            .collect()
    }

    #[test]
    fn same_nonce_in_different_sas_is_not_reuse() {
        let mut elsewhere = esp(1, 1, 1);
        elsewhere[33] = 3;
        let fine = [
            esp(1, 1, 1),
            esp(1, 2, 2),
            esp(2, 1, 1),
            esp(2, 2, 2),
            elsewhere,
        ];
        assert!(repeated(&fine).is_empty());
    }

    #[test]
    fn repeated_sequence_number_is_detected() {
        assert_eq!(repeated(&[esp(1, 1, 1), esp(1, 2, 2), esp(1, 1, 3)]), [2]);
    }

    #[test]
    fn repeated_iv_with_new_sequence_number_is_detected() {
        assert_eq!(repeated(&[esp(1, 1, 7), esp(1, 2, 2), esp(1, 3, 7)]), [2]);
    }

    #[test]
    fn duplicate_esp_packet_counts_as_nonce_reuse() {
        let twice = [esp(1, 1, 1), esp(1, 1, 1)];
        assert_eq!(wire(&twice).repeated_nonces().len(), 1);
    }

    #[test]
    fn nonce_check_across_nat_separates_receivers_by_port() {
        let to_port = |port: u16, sequence, iv| {
            let mut frame = esp(1, sequence, iv);
            frame[23] = 17;
            let header = [7790, port, 44, 0].map(u16::to_be_bytes);
            [&frame[..34], header.as_flattened(), &frame[34..]].concat()
        };
        let repeats = |frames: [Vec<u8>; 2]| wire(&frames).repeated_nonces_across_nat().len();
        assert_eq!(repeats([to_port(7790, 1, 7), to_port(1024, 1, 8)]), 0);
        assert_eq!(repeats([to_port(7790, 1, 7), to_port(7790, 1, 8)]), 1);
        assert_eq!(repeats([to_port(7790, 1, 7), to_port(1024, 1, 7)]), 1);
    }

    #[test]
    fn automatic_nonce_check_accepts_only_copies_and_exempt_nodes() {
        let original = esp(0x2010, 1, 7);
        let passes = |second: Vec<u8>, exempt: &[u32]| {
            wire(&[original.clone(), second])
                .check_nonces(exempt)
                .is_ok()
        };
        assert!(passes(original.clone(), &[]));
        assert!(passes(esp(0x2010, 2, 8), &[]));
        assert!(passes(esp(0x2010, 2, 7), &[2]));
        assert!(!passes(esp(0x2010, 2, 7), &[1]));
        assert!(!passes([&original[..], &[1]].concat(), &[]));
    }

    #[test]
    fn capture_summary_counts_frames_by_protocol() {
        let wire = wire(&[esp(1, 1, 1), esp(1, 2, 2)]);
        assert_eq!(wire.summary().to_string(), "ESP: 2 frames, 140 bytes\n");
        assert_eq!(wire.count_containing(&[192, 0, 2, 2, 0, 0, 0, 1]), 2);
    }
}
