//! Tests that a service never behaves worse than its backend's own address.
//!
//! The checks share one lab without agents, so nothing but the test decides which backends are
//! ready. Each check uses its own client ports.

mod fixture;
mod fragments;
mod growth;
mod quota;
mod refusals;
mod target_ports;
mod tcp;
mod udp;

use anyhow::{Result, ensure};

use self::fixture::{Fixture, Path};

type PathCheck = fn(&Path<'_>) -> Result<()>;
type LabCheck = fn(&Fixture, &[Path<'_>]) -> Result<()>;

macro_rules! named {
    ($kind:ty: $($check:path),+ $(,)?) => {
        [$((stringify!($check), $check as $kind)),+]
    };
}

#[test]
fn services_keep_ports_fragments_and_connections_intact() -> Result<()> {
    let fixture = Fixture::start()?;
    let paths = fixture.paths()?;
    // One failure must not hide the results of the other checks.
    let mut failures = Vec::new();
    let mut record = |name: String, result: Result<()>| {
        failures.extend(result.err().map(|error| format!("{name}: {error:#}")));
    };
    let time_wait = tcp::leave_backends_in_time_wait(&paths)?;
    for (name, check) in named!(PathCheck:
        tcp::source_port_is_kept,
        tcp::connections_from_one_port_stay_apart,
        tcp::idle_connections_survive_a_wide_port_range,
        udp::source_port_is_kept,
        udp::replies_to_a_fixed_port_come_from_the_requested_address,
        udp::server_may_reply_from_a_new_port,
        fragments::requests_and_replies_arrive_in_any_order,
    ) {
        for path in &paths {
            path.discard_pending();
            record(format!("{name} ({path})"), check(path));
        }
    }
    for (name, check) in named!(LabCheck:
        fragments::all_fragments_reach_one_of_several_backends,
        refusals::refused_connection_is_tried_on_another_backend,
        refusals::retry_avoids_the_refusing_backend_after_all_have_refused,
        refusals::service_without_a_listener_refuses_quickly,
        udp::flows_stay_with_a_draining_backend,
    ) {
        paths.iter().for_each(Path::discard_pending);
        record(name.to_owned(), check(&fixture, &paths));
    }
    record("tcp::reuse_ports".to_owned(), time_wait.reuse_ports(&paths));
    // These checks come last, because they are slow, reload the programs or fill the table.
    for (name, check) in named!(LabCheck:
        target_ports::connections_reach_the_port_of_their_backend,
        target_ports::refused_connection_is_retried_at_the_port_of_the_next_backend,
        target_ports::flows_follow_the_port_of_an_active_or_draining_backend,
        tcp::connections_of_release_0_4_survive_a_takeover,
        growth::maps_grow_without_losing_a_packet_or_connection,
        udp::source_port_exhaustion_has_its_own_drop_reason,
    ) {
        paths.iter().for_each(Path::discard_pending);
        record(name.to_owned(), check(&fixture, &paths));
    }
    ensure!(failures.is_empty(), "{}", failures.join("\n"));
    Ok(())
}
