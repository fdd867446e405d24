//! What happens to messages and kernels.

use std::time::Duration;

use rand::{RngExt as _, rngs::StdRng};

pub const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

pub const fn seconds(seconds: u64) -> Duration {
    Duration::from_secs(seconds)
}

/// The network between the hosts, and what their kernels take.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct NetworkConditions {
    /// One way, from and to. Messages overtake each other.
    pub delay: (Duration, Duration),
    /// Share of messages that do not arrive. Those over TCP come later.
    pub loss: f64,
    /// Share of datagrams that arrive twice.
    pub duplicated: f64,
    /// Share of datagrams after which somebody sends an old one again.
    pub replayed: f64,
    /// Bytes per second of a connection.
    pub bandwidth: f64,
    /// Time in which a data packet arrives, and of that from its mark to its encryption.
    pub packet_latency: Duration,
    pub stack_latency: Duration,
    /// Time that a kernel needs for an SA on every second host; the others need a tenth.
    pub sa_install_time: Duration,
    /// Share of new SAs that a kernel refuses.
    pub sa_failure_rate: f64,
}

impl Default for NetworkConditions {
    /// A data centre.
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
    /// A data centre whose network loses this share.
    pub fn lossy(loss: f64) -> Self {
        Self {
            loss,
            ..Self::default()
        }
    }

    /// Messages are lost, doubled, repeated, and take up to half a second; kernels are slow.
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

    /// Delay of a message over TCP: a lost segment is sent again.
    pub(crate) fn sample_tcp_delay(&self, bytes: usize, rng: &mut StdRng) -> Duration {
        let mut delay =
            self.sample_delay(rng) + Duration::from_secs_f64(bytes as f64 / self.bandwidth);
        while self.loss > 0.0 && rng.random_bool(self.loss) {
            delay += ms(200);
        }
        delay
    }
}
