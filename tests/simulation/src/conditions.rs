//! The fault model of the simulation: delay and loss of messages, and slow or failing kernels.

use std::time::Duration;

use rand::{RngExt as _, rngs::StdRng};

pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The behaviour of the network between the hosts, and of the hosts' kernels.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NetworkConditions {
    /// Minimum and maximum one-way delay. Each message gets a random delay, so messages can be
    /// reordered.
    pub delay: (Duration, Duration),
    /// Fraction of messages that are lost. Over TCP, a loss delays the message instead.
    pub loss: f64,
    /// Fraction of datagrams that are delivered twice.
    pub duplicated: f64,
    /// Probability that sending a datagram also replays an earlier datagram.
    pub replayed: f64,
    /// Bandwidth of one TCP connection, in bytes per second.
    pub bandwidth: f64,
    /// Time that a data packet takes to reach its receiver. `stack_latency` is the part of this
    /// time between marking the packet and encrypting it.
    pub packet_latency: Duration,
    pub stack_latency: Duration,
    /// Time to install one SA on even-numbered hosts. Odd-numbered hosts take a tenth of this time.
    pub sa_install_time: Duration,
    /// Probability that a kernel fails to install the IPsec SAs of a new key slot.
    pub sa_failure_rate: f64,
}

impl Default for NetworkConditions {
    /// Returns the conditions of a data centre: short delays and no faults.
    fn default() -> Self {
        Self {
            delay: (Duration::from_micros(500), Duration::from_micros(2500)),
            loss: 0.0,
            duplicated: 0.0,
            replayed: 0.0,
            bandwidth: 50e6,
            packet_latency: ms(200),
            stack_latency: ms(100),
            sa_install_time: Duration::from_micros(50),
            sa_failure_rate: 0.0,
        }
    }
}

impl NetworkConditions {
    /// Returns the default conditions with the fraction `loss` of messages lost.
    pub fn lossy(loss: f64) -> Self {
        Self {
            loss,
            ..Self::default()
        }
    }

    /// Returns conditions in which messages are lost, duplicated, replayed and delayed by up to 500
    /// ms, and in which kernels install SAs slowly.
    pub fn degraded() -> Self {
        Self {
            delay: (ms(1), ms(500)),
            loss: 0.1,
            duplicated: 0.1,
            replayed: 0.05,
            sa_install_time: ms(20),
            ..Self::default()
        }
    }

    pub(crate) fn sample_delay(&self, rng: &mut StdRng) -> Duration {
        let (from, to) = self.delay;
        from + to.saturating_sub(from).mul_f64(rng.random())
    }

    /// Returns a random delay for a TCP message. Each simulated loss adds 200 ms for the
    /// retransmission.
    pub(crate) fn sample_tcp_delay(&self, bytes: usize, rng: &mut StdRng) -> Duration {
        let mut delay =
            self.sample_delay(rng) + Duration::from_secs_f64(bytes as f64 / self.bandwidth);
        while self.loss > 0.0 && rng.random_bool(self.loss) {
            delay += ms(200);
        }
        delay
    }
}
