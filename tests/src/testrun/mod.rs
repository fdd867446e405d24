//! Table-driven tests of the BPF programs with `BPF_PROG_TEST_RUN`.
//!
//! Each test case, called a row, gives a packet and the map contents, and the expected verdict,
//! bytes, mark, origin tag (`skb->tc_index`), counters and events.
//!
//! - [`frames`] builds packets independently of the code under test.
//! - [`fixture`] defines the default map contents.
//! - [`mod@row`] describes one test case.
//! - [`harness`] runs a test case and compares the results.
//! - [`capture`] records the frames that a program clones to other devices.
//! - [`policy_tables`] reads and resets the connections and denials of network policies.
//! - [`sandbox`] provides the network namespace with the devices, routes and neighbours.

pub mod capture;
pub mod fixture;
pub mod frames;
pub mod harness;
pub mod nic_model;
pub mod policy_tables;
pub mod row;
pub mod sandbox;
mod shim;
mod stub_object;
mod sys;

pub use fixture::MapFixture;
pub use harness::Harness;
pub use row::{Row, row};
pub use stub_object::stub_object;

/// Runs the test cases in `rows` on the current kernel in a private network namespace. Panics with a
/// list of all cases that fail.
pub fn run(rows: Vec<Row>) {
    sandbox::run(move || {
        let Some(mut harness) = Harness::shared() else {
            return;
        };
        let all = rows.len();
        let rows: Vec<Row> = rows
            .into_iter()
            .filter(|row| harness.supports_decap_l3() || !row.needs_decap_l3)
            .collect();
        let total = rows.len();
        if total < all {
            println!(
                "{} rows need BPF_F_ADJ_ROOM_DECAP_L3 (Linux 6.3)",
                all - total
            );
        }
        let failures: Vec<String> = rows
            .iter()
            .filter_map(|row| harness.check(row).err())
            .collect();
        assert!(
            failures.is_empty(),
            "{} of {total} rows failed:\n{}",
            failures.len(),
            failures.join("\n")
        );
        println!("{total} rows passed");
    });
}
