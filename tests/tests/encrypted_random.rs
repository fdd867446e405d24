//! Runs the random operations of `plain_random` on encrypted networks.

#[test]
#[ignore = "takes minutes for each seed, and needs an idle machine: run with --long"]
fn chosen_seeds_match_the_model() -> anyhow::Result<()> {
    crate::plain_random::run_chosen_seeds(true)
}
