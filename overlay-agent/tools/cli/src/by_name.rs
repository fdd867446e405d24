//! Selects an object by a name that is unique only within its network.

use anyhow::anyhow;

use super::{CliError, listing::join_with_commas};

/// Returns the only object in `all` that has `name`. `identify` returns an object's name and
/// network. `kind` and `listing_hint` complete the error messages.
pub(super) fn select<'a, T>(
    all: &'a [T],
    name: &str,
    identify: impl Fn(&T) -> (&str, &str),
    kind: &str,
    listing_hint: &str,
) -> Result<&'a T, CliError> {
    let named = all.iter();
    let named: Vec<_> = named
        .filter(|it| identify(it).0.eq_ignore_ascii_case(name))
        .collect();
    match named[..] {
        [one] => Ok(one),
        [] => Err(CliError::Runtime(anyhow!(
            "{kind} {name} does not exist: {listing_hint}"
        ))),
        _ => {
            let networks = join_with_commas(named.iter().map(|it| identify(it).1));
            Err(CliError::Input(anyhow!(
                "{kind} {name} exists in several networks ({networks}): select one with --network"
            )))
        }
    }
}
