//! Measures bulk TCP throughput with reads and writes of 1 MiB, on connections that stay open
//! between rounds.

use std::{
    io::Write as _,
    net::{TcpListener, TcpStream},
    sync::Barrier,
    thread,
    time::Instant,
};

use anyhow::{Context as _, Result, anyhow, ensure};
use rustix::net::{RecvFlags, recv, sockopt};

use super::{BatchedLoad, LoadPath, Measurement, STALL_TIMEOUT};

const CHUNK_BYTES: usize = 1 << 20;
/// Number of chunks that all streams together transfer in a round.
const CHUNKS_PER_ROUND: usize = 32;

/// Parallel TCP streams from the client to the server.
pub(super) struct TcpLoad {
    ends: Vec<StreamEnd>,
    chunks_per_stream: usize,
}

/// The sending or the receiving socket of a stream.
struct StreamEnd {
    socket: TcpStream,
    is_sender: bool,
    chunk: Vec<u8>,
}

impl TcpLoad {
    pub(super) fn open(path: &LoadPath<'_>, streams: usize) -> Result<Self> {
        let listener = path
            .server
            .enter(|| TcpListener::bind(path.bind_address()))?
            .context("failed to open the listening socket")?;
        // The receive timeout also limits `accept`.
        sockopt::set_socket_timeout(&listener, sockopt::Timeout::Recv, Some(STALL_TIMEOUT))?;
        let address = path.service.unwrap_or(listener.local_addr()?);
        let mut ends = Vec::new();
        for _ in 0..streams {
            let sender = path
                .client
                .enter(|| TcpStream::connect_timeout(&address, STALL_TIMEOUT))?
                .context("failed to connect a TCP stream")?;
            let (receiver, _) = listener.accept().context("failed to accept a TCP stream")?;
            for (socket, is_sender) in [(receiver, false), (sender, true)] {
                socket.set_read_timeout(Some(STALL_TIMEOUT))?;
                socket.set_write_timeout(Some(STALL_TIMEOUT))?;
                ends.push(StreamEnd {
                    socket,
                    is_sender,
                    chunk: vec![1; CHUNK_BYTES],
                });
            }
        }
        Ok(Self {
            ends,
            chunks_per_stream: CHUNKS_PER_ROUND / streams,
        })
    }
}

impl BatchedLoad for TcpLoad {
    fn run_round(&mut self) -> Result<Measurement> {
        let chunks = self.chunks_per_stream;
        let bytes = self.ends.len() / 2 * chunks * CHUNK_BYTES;
        // The threads read the clock themselves, so that their creation is not measured.
        let barrier = &Barrier::new(self.ends.len());
        let ends = self.ends.iter_mut();
        let times = thread::scope(|scope| -> Result<Vec<Instant>> {
            let mut threads = Vec::new();
            for end in ends {
                threads.push(scope.spawn(move || {
                    barrier.wait();
                    let started = Instant::now();
                    end.transfer(chunks).map(|()| [started, Instant::now()])
                }));
            }
            let mut times = Vec::new();
            for handle in threads {
                let joined = handle.join();
                times.extend(joined.map_err(|_| anyhow!("a thread of the TCP load panicked"))??);
            }
            Ok(times)
        })?;
        let span = times.iter().min().zip(times.iter().max());
        let (first, last) = span.context("the TCP load has no streams")?;
        Ok(Measurement {
            value: 8.0 * bytes as f64 / last.duration_since(*first).as_secs_f64(),
            ..Measurement::default()
        })
    }
}

impl StreamEnd {
    fn transfer(&mut self, chunks: usize) -> Result<()> {
        for _ in 0..chunks {
            if self.is_sender {
                self.socket
                    .write_all(&self.chunk)
                    .context("failed to write to a TCP stream")?;
            } else {
                let (_, length) = recv(&self.socket, self.chunk.as_mut_slice(), RecvFlags::WAITALL)
                    .context("failed to read from a TCP stream")?;
                ensure!(length == CHUNK_BYTES, "a TCP stream stalled or was closed");
            }
        }
        Ok(())
    }
}
