//! One program for all fuzz targets: `OVERLAY_FUZZ_TARGET` names the one that libFuzzer's `main` feeds.
//!
//! The bodies are files that `cargo test` runs, too.
#![no_main]
#![allow(dead_code, reason = "the tests that share these files use the rest")]

#[macro_use]
mod targets;

#[path = "../harness/crypto_rng.rs"]
mod crypto_rng;
#[path = "../harness/mod.rs"]
mod harness;

#[path = "../../../overlay-agent/protocols/tests/random_input/api.rs"]
mod api;
#[path = "../../../overlay-agent/protocols/tests/random_input/cni.rs"]
mod cni;
#[path = "../../../overlay-agent/protocols/tests/random_input/config.rs"]
mod config;
#[path = "../../../overlay-agent/core/tests/random_input/control/targets.rs"]
mod control;
#[path = "../../../overlay-agent/protocols/tests/random_input/dns.rs"]
mod dns;
#[path = "../../../overlay-agent/protocols/tests/random_input/docker.rs"]
mod docker;
#[path = "../../../overlay-ebpf/tests/random_input/targets.rs"]
mod frames;
#[path = "../../../overlay-agent/core/tests/random_input/gossip/targets.rs"]
mod gossip;
#[path = "../../../overlay-agent/core/tests/random_input/gossip/engine.rs"]
mod gossip_engine;
#[path = "../../../overlay-agent/protocols/tests/random_input/host_rules.rs"]
mod host_rules;
#[path = "../../../overlay-agent/core/tests/random_input/identity/targets.rs"]
mod identity;
#[path = "../../../overlay-agent/core/tests/random_input/log/targets.rs"]
mod log;
#[path = "../../../overlay-agent/protocols/tests/random_input/managers.rs"]
mod managers;
#[path = "../../../overlay-agent/protocols/tests/random_input/metrics.rs"]
mod metrics;
#[path = "../../../overlay-agent/protocols/tests/random_input/overview.rs"]
mod overview;
#[path = "../../../overlay-agent/core/tests/random_input/rotation/targets.rs"]
mod rotation;
#[path = "../../../overlay-agent/core/tests/random_input/text/targets.rs"]
mod text;

use std::{
    env,
    sync::LazyLock,
    time::{Duration, Instant},
};

use libfuzzer_sys::{fuzz_mutator, fuzz_target, fuzzer_mutate};
use rustix::time::{ClockId, clock_gettime};

/// The most that one input may take of a processor. The agent has a lock around most of what is here.
const MOST_TIME: Duration = Duration::from_millis(200);

macro_rules! bodies {
    ($($folder:ident($package:literal) {
        $($name:ident = $body:path, $longest:literal;)+
    })+) => {
        const BODIES: &[(&str, fn(&[u8]))] = &[$($((stringify!($name), |bytes| {
            $body(bytes);
        }),)+)+];
    };
}
each_target!(bodies);

static TARGET: LazyLock<fn(&[u8])> = LazyLock::new(|| {
    let name = env::var("OVERLAY_FUZZ_TARGET").unwrap_or_default();
    let found = BODIES.iter().find(|(known, _)| *known == name);
    match found {
        Some((_, body)) => *body,
        None => panic!("OVERLAY_FUZZ_TARGET names no target: `{name}`"),
    }
});

fuzz_target!(init: signal_stack(), |bytes: &[u8]| {
    let start = Instant::now();
    TARGET(bytes);
    if start.elapsed() > MOST_TIME {
        // It may have been the machine's other work, or what is made once.
        let start = processor_time();
        TARGET(bytes);
        let took = processor_time() - start;
        assert!(took < MOST_TIME, "{} bytes take {took:?}", bytes.len());
    }
});

/// A stack for libFuzzer's signal handlers: they write the input down, also where it has used up the other one.
fn signal_stack() {
    let stack = Box::leak(vec![0_u8; 1 << 16].into_boxed_slice());
    let stack = libc::stack_t {
        ss_sp: stack.as_mut_ptr().cast(),
        ss_flags: 0,
        ss_size: stack.len(),
    };
    // SAFETY: the memory is never freed, and nothing else uses it.
    let set = unsafe { libc::sigaltstack(&stack, std::ptr::null_mut()) };
    assert_eq!(set, 0, "a signal stack of 64 KiB");
}

fn processor_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

// Now and then a part is repeated, up to the longest input, which finds work and depth that grow with it. All other changes
// let an input grow slowly.
fuzz_mutator!(|bytes: &mut [u8], size: usize, most: usize, seed: u32| {
    if size == 0 || size >= most || !seed.is_multiple_of(64) {
        return fuzzer_mutate(bytes, size, most.min(2 * size + 64));
    }
    let mut random = seed as usize / 64;
    let mut below = |limit: usize| {
        let chosen = random % limit;
        random /= limit;
        chosen
    };
    let length = 1 + below(size.min(64));
    let at = below(size - length + 1);
    let part = bytes[at..at + length].to_vec();
    let rest = bytes[at + length..size].to_vec();
    let times = ((most - size) >> below(8)) / length;
    let end = at + length * (times + 1);
    for (byte, repeated) in bytes[at..end].iter_mut().zip(part.iter().cycle()) {
        *byte = *repeated;
    }
    bytes[end..end + rest.len()].copy_from_slice(&rest);
    end + rest.len()
});
