//! Checks that containers lose no packet while the operations affect only other hosts.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv6Addr, UdpSocket},
    sync::mpsc::{self, Receiver, RecvTimeoutError, Sender},
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use anyhow::{Result, anyhow};
use overlay_tests::ensure_invariant;

use crate::plain_random::{
    container::MARKER,
    world::{BYSTANDER_NETWORK, World},
};

const SEND_INTERVAL: Duration = Duration::from_millis(20);
/// Encrypted runs usually need a guest, whose one CPU cannot keep up with [`SEND_INTERVAL`].
const ENCRYPTED_SEND_INTERVAL: Duration = Duration::from_millis(200);
/// The longest time that a datagram is in flight on a busy machine.
const FLIGHT_TIME: Duration = Duration::from_secs(1);

struct Bystander {
    host: u32,
    socket: UdpSocket,
    /// One socket for each destination. Datagrams for a removed container wait for ARP, and would
    /// fill the send buffer of a shared socket.
    senders: Vec<UdpSocket>,
    port: u16,
    addresses: Vec<IpAddr>,
}

#[derive(Debug)]
struct Datagram {
    hosts: [u32; 2],
    sent: Instant,
    has_arrived: bool,
}

/// Numbered datagrams between all pairs of bystanders. Dropping this ends the traffic.
pub struct Traffic {
    stop: Sender<()>,
    thread: JoinHandle<Vec<Datagram>>,
}

impl Traffic {
    pub fn start(world: &World) -> Result<Self> {
        let mut bystanders = Vec::new();
        let containers = world.containers.values();
        let containers =
            Vec::from_iter(containers.filter(|it| it.workload.network == BYSTANDER_NETWORK));
        for container in &containers {
            let bind = || -> Result<UdpSocket> {
                let socket = container
                    .netns
                    .enter(|| UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)))??;
                socket.set_nonblocking(true)?;
                Ok(socket)
            };
            let socket = bind()?;
            bystanders.push(Bystander {
                host: container.workload.host,
                port: socket.local_addr()?.port(),
                socket,
                senders: containers.iter().map(|_| bind()).collect::<Result<_>>()?,
                addresses: container.workload.addresses.clone(),
            });
        }
        let (stop, stopped) = mpsc::channel();
        let interval = match world.variant.encrypted {
            true => ENCRYPTED_SEND_INTERVAL,
            false => SEND_INTERVAL,
        };
        let thread = thread::spawn(move || exchange(&bystanders, interval, &stopped));
        Ok(Self { stop, thread })
    }

    /// Fails if a datagram between undisturbed hosts was lost. Returns the number of such datagrams.
    pub fn finish(self, disturbed: &BTreeMap<u32, Instant>) -> Result<usize> {
        drop(self.stop);
        let mut datagrams = self
            .thread
            .join()
            .map_err(|_| anyhow!("the sender panicked"))?;
        datagrams.retain(|it| !is_excused(it, disturbed));
        let mut losses = BTreeMap::<_, Vec<Duration>>::new();
        for lost in datagrams.iter().filter(|it| !it.has_arrived) {
            losses
                .entry(lost.hosts)
                .or_default()
                .push(lost.sent.elapsed());
        }
        let describe = |([from, to], ages): (&[u32; 2], &Vec<Duration>)| {
            let (count, first, last) = (ages.len(), ages[0], ages[ages.len() - 1]);
            format!("{count} from node-{from} to node-{to}, {first:.1?} to {last:.1?} ago")
        };
        let losses: Vec<_> = losses.iter().map(describe).collect();
        ensure_invariant!(
            losses.is_empty(),
            "bystanders lost datagrams: {}",
            losses.join("; ")
        );
        Ok(datagrams.len())
    }
}

fn is_excused(datagram: &Datagram, disturbed: &BTreeMap<u32, Instant>) -> bool {
    let mut starts = datagram.hosts.iter().filter_map(|host| disturbed.get(host));
    starts.any(|start| datagram.sent + FLIGHT_TIME >= *start)
}

fn exchange(bystanders: &[Bystander], interval: Duration, stopped: &Receiver<()>) -> Vec<Datagram> {
    let mut datagrams = Vec::new();
    for tick in 0_usize.. {
        for from in bystanders {
            let destinations = bystanders.iter().zip(&from.senders);
            for (to, sender) in destinations.filter(|(to, _)| to.host != from.host) {
                let payload = [&datagrams.len().to_be_bytes()[..], MARKER].concat();
                let address = to.addresses[tick % to.addresses.len()];
                let _counted_as_lost = sender.send_to(&payload, (address, to.port));
                datagrams.push(Datagram {
                    hosts: [from.host, to.host],
                    sent: Instant::now(),
                    has_arrived: false,
                });
            }
        }
        if stopped.recv_timeout(interval) != Err(RecvTimeoutError::Timeout) {
            break;
        }
        receive(bystanders, &mut datagrams);
    }
    thread::sleep(FLIGHT_TIME);
    receive(bystanders, &mut datagrams);
    datagrams
}

fn receive(bystanders: &[Bystander], datagrams: &mut [Datagram]) {
    for bystander in bystanders {
        let mut number = [0; size_of::<usize>()];
        while bystander.socket.recv(&mut number).is_ok() {
            if let Some(datagram) = datagrams.get_mut(usize::from_be_bytes(number)) {
                datagram.has_arrived = true;
            }
        }
    }
}

#[test]
fn loss_is_excused_only_from_the_disturbance_of_its_own_hosts() {
    let sent = Instant::now();
    let datagram = Datagram {
        hosts: [1, 2],
        sent,
        has_arrived: false,
    };
    assert!(is_excused(&datagram, &[(2, sent)].into()));
    assert!(!is_excused(&datagram, &[(3, sent)].into()));
    assert!(!is_excused(
        &datagram,
        &[(2, sent + 2 * FLIGHT_TIME)].into()
    ));
}
