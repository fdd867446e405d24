//! Runs the [test for harm](crate::plain_harm) with encrypted networks, which add IPsec objects and
//! rules in other software's firewall chains.

use anyhow::Result;

use crate::plain_harm::{LIFE_CYCLE, check};

#[test]
#[ignore = "boots systemd in a guest: run with --long"]
fn encrypted_networks_harm_no_other_software() -> Result<()> {
    check(&LIFE_CYCLE, &["--encrypted"])
}
