//! A mixed load that resembles a busy host: UDP round trips that compete with a bulk TCP stream and
//! short TCP connections.

use std::{
    io::{Read as _, Write as _},
    net::{SocketAddr, TcpListener, TcpStream},
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow};

use super::{LoadPath, Measurement, STALL_TIMEOUT, connections, round_trip};

pub(super) fn run(path: &LoadPath<'_>, duration: Duration) -> Result<Measurement> {
    let stop = Arc::new(AtomicBool::new(false));
    let received = Arc::new(AtomicU64::new(0));
    let sink = path
        .server
        .enter(|| TcpListener::bind((path.address, 0)))?
        .context("listen")?;
    let sink_address = sink.local_addr()?;
    let receiver = thread::spawn({
        let received = Arc::clone(&received);
        move || receive(&sink, &received)
    });
    let sender = path.client.spawn({
        let stop = Arc::clone(&stop);
        move || send(sink_address, &stop)
    })?;
    let server = connections::Server::start(path)?;
    let connector = path.client.spawn({
        let (stop, address) = (Arc::clone(&stop), server.address);
        move || connect_in_loop(address, &stop)
    })?;

    let started = Instant::now();
    let round_trips = round_trip::udp(path, duration);
    let elapsed = started.elapsed().as_secs_f64();
    let bytes = received.load(Ordering::Relaxed);
    stop.store(true, Ordering::Relaxed);
    let panicked = |_| anyhow!("a thread of the mix load panicked");
    sender.join().map_err(panicked)???;
    let connections = connector.join().map_err(panicked)???;
    receiver.join().map_err(panicked)??;

    let mut measurement = round_trips?;
    measurement
        .details
        .insert("stream_bit_per_s", 8.0 * bytes as f64 / elapsed);
    measurement
        .details
        .insert("connections_per_s", f64::from(connections) / elapsed);
    Ok(measurement)
}

fn send(address: SocketAddr, stop: &AtomicBool) -> Result<()> {
    let mut stream = TcpStream::connect_timeout(&address, STALL_TIMEOUT)
        .context("failed to connect the TCP stream")?;
    stream.set_write_timeout(Some(STALL_TIMEOUT))?;
    let chunk = vec![0; 128 << 10];
    while !stop.load(Ordering::Relaxed) {
        stream
            .write_all(&chunk)
            .context("failed to write to the TCP stream")?;
    }
    Ok(())
}

fn receive(listener: &TcpListener, received: &AtomicU64) -> Result<()> {
    let (mut stream, _) = listener
        .accept()
        .context("failed to accept the TCP stream")?;
    stream.set_read_timeout(Some(STALL_TIMEOUT))?;
    let mut buffer = vec![0; 128 << 10];
    loop {
        match stream
            .read(&mut buffer)
            .context("failed to read from the TCP stream")?
        {
            0 => return Ok(()),
            length => received.fetch_add(length as u64, Ordering::Relaxed),
        };
    }
}

fn connect_in_loop(address: SocketAddr, stop: &AtomicBool) -> Result<u32> {
    let mut count = 0;
    while !stop.load(Ordering::Relaxed) {
        connections::request_once(address)?;
        count += 1;
    }
    Ok(count)
}
