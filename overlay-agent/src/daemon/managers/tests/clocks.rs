//! Clocks that are wrong, and clusters that were switched off for long.

use std::{sync::atomic::Ordering, time::Duration};

use overlay_core::replicated::{command::Command, state::ClusterState};

use super::world::{World, lanes, lanes_of};

const DAY: Duration = Duration::from_secs(24 * 3600);

#[tokio::test(flavor = "multi_thread")]
async fn managers_that_agree_go_on_after_weeks_and_a_wrong_clock_is_not_followed() {
    let mut world = World::with_managers(3).await;
    let leader = world.wait_for_leader().await;
    let before = world.log(leader, ClusterState::time);
    world.time.pass(20 * DAY);
    world.propose(lanes(2)).await;
    let now = world.log(leader, ClusterState::time);
    assert!(now.since(before) >= 20 * DAY, "{before} {now}");

    let leader = world.wait_for_leader().await;
    let ahead = u64::try_from((3 * DAY).as_millis()).unwrap();
    let clock = &world.nodes[&leader].clock;
    clock.ahead.store(ahead, Ordering::SeqCst);
    world.propose(lanes(3)).await;
    let time = world.log(leader, ClusterState::time);
    assert!(time.since(now) < DAY, "{now} {time}");
    let notes = world.nodes[&leader].managers().status().findings;
    let name = format!("the clock of manager node-{leader} shows");
    assert!(
        notes.iter().any(|note| note.to_string().contains(&name)),
        "{notes:?}"
    );
    // Its clock is set.
    clock.ahead.store(0, Ordering::SeqCst);
    world
        .wait("nothing to report", |world| {
            let status = world.nodes[&leader].managers().status();
            status.findings.is_empty()
        })
        .await;
    world.stop().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_operator_of_a_single_manager_confirms_the_time() {
    let mut world = World::new().await;
    world.time.pass(20 * DAY);
    let refused = world.try_propose(lanes(2)).await.expect_err("who knows");
    assert!(
        refused.to_string().contains("overlay confirm-time"),
        "{refused}"
    );
    world.propose(Command::ConfirmTime).await;
    world.propose(lanes(2)).await;
    assert_eq!(world.log(1, lanes_of), Some(2));
    world.stop().await;
}
