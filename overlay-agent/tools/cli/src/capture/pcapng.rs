//! Writes captured packets in the pcapng format, which Wireshark reads.

use std::{borrow::Cow, io::Write};

use pcap_file::{
    DataLink,
    pcapng::{
        PcapNgBlock as _, PcapNgWriteError, PcapNgWriter,
        blocks::{
            enhanced_packet::{EnhancedPacketBlock, EnhancedPacketOption},
            interface_description::{
                InterfaceDescriptionBlock, InterfaceDescriptionOption, InterfaceTsResolution,
            },
            opt_common::CommonOption,
            section_header::{SectionHeaderBlock, SectionHeaderOption},
        },
    },
};

use super::reorder::{CapturedPacket, PacketDirection};

/// Direction values for bits 0 and 1 of a pcapng packet's flags option.
const INBOUND: u32 = 1;
const OUTBOUND: u32 = 2;

pub struct CaptureFile<W: Write> {
    writer: PcapNgWriter<W>,
    interfaces: u32,
}

impl<W: Write> CaptureFile<W> {
    pub fn new(output: W) -> Result<Self, PcapNgWriteError> {
        let application = concat!("overlay ", env!("CARGO_PKG_VERSION"));
        let section = SectionHeaderBlock {
            options: vec![SectionHeaderOption::UserApplication(application.into())],
            ..SectionHeaderBlock::default()
        };
        Ok(Self {
            writer: PcapNgWriter::with_section_header(output, section)?,
            interfaces: 0,
        })
    }

    /// Writes an interface description block and returns the new interface's ID.
    pub fn add_interface(
        &mut self,
        name: &str,
        description: &str,
        snaplen: u32,
    ) -> Result<u32, PcapNgWriteError> {
        let block = InterfaceDescriptionBlock {
            linktype: DataLink::ETHERNET,
            snaplen,
            options: vec![
                InterfaceDescriptionOption::IfName(name.into()),
                InterfaceDescriptionOption::IfDescription(description.into()),
                InterfaceDescriptionOption::IfTsResol(InterfaceTsResolution::NANO),
            ],
        };
        self.writer.write_block(&block.into_block())?;
        self.interfaces += 1;
        Ok(self.interfaces - 1)
    }

    pub fn write(&mut self, packet: &CapturedPacket) -> Result<(), PcapNgWriteError> {
        let direction_flags = match packet.direction {
            PacketDirection::Sent => OUTBOUND,
            PacketDirection::Received => INBOUND,
        };
        let mut options = vec![EnhancedPacketOption::Flags(direction_flags)];
        if let Some(reason) = &packet.drop_reason {
            let comment = CommonOption::Comment(format!("dropped: {reason}").into());
            options.push(EnhancedPacketOption::Common(comment));
        }
        let block = EnhancedPacketBlock {
            interface_id: packet.interface,
            timestamp: packet.time,
            original_len: packet.length,
            data: Cow::Borrowed(&packet.bytes),
            options,
        };
        self.writer.write_block(&block.into_block()).map(drop)
    }

    /// Flushes buffered output, so that a program that follows the file sees all packets written so
    /// far.
    pub fn flush(&mut self) -> std::io::Result<()> {
        self.writer.get_mut().flush()
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use pcap_file::pcapng::{Block, PcapNgReader};

    use super::*;

    #[test]
    fn pcapng_round_trips_timestamp_direction_and_drop_reason() {
        let mut bytes = Vec::new();
        let mut file = CaptureFile::new(&mut bytes).unwrap();
        assert_eq!(file.add_interface("blue", "", 128).unwrap(), 0);
        assert_eq!(file.add_interface("web", "a \"name\"", 128).unwrap(), 1);
        let packet = CapturedPacket {
            time: Duration::new(1_700_000_000, 123_456_789),
            interface: 1,
            direction: PacketDirection::Sent,
            length: 60,
            bytes: vec![7; 33],
            drop_reason: Some("source MAC is not the endpoint's".into()),
        };
        file.write(&packet).unwrap();
        file.flush().unwrap();
        drop(file);
        let mut reader = PcapNgReader::new(&bytes[..]).unwrap();
        let mut found = Vec::new();
        while let Some(block) = reader.next_block() {
            let (block, _) = block.unwrap();
            if let Block::EnhancedPacket(packet) = block {
                found.push(packet.into_owned());
            }
        }
        let [read] = &found[..] else {
            panic!("{found:?}");
        };
        assert_eq!((read.timestamp, read.interface_id), (packet.time, 1));
        assert_eq!((read.original_len, &read.data[..]), (60, &packet.bytes[..]));
        let text = format!("{:?}", read.options);
        assert!(text.contains("Flags(2)"), "{text}");
        assert!(text.contains("dropped: source MAC is not"), "{text}");
    }
}
