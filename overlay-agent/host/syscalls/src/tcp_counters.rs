//! Reads the TCP counters that the kernel keeps for each network namespace.

use std::fs;

use crate::proc_net::find_counter;

/// Returns how many connection attempts in the calling thread's network namespace were refused or
/// timed out, plus the number of SYNs that were repeated. The repetitions reveal the attempts that
/// an application abandons, which the kernel does not count.
pub fn failed_attempts() -> Option<u64> {
    let read = |file, protocol, name| {
        let table = fs::read_to_string(format!("/proc/thread-self/net/{file}")).ok()?;
        find_counter(&table, protocol, name)
    };
    Some(read("snmp", "Tcp", "AttemptFails")? + read("netstat", "TcpExt", "TCPSynRetrans")?)
}
