//! Shortens long lists of names in messages.

use std::{borrow::Borrow, fmt::Display};

/// Maximum number of node names listed in a problem or an error. Further nodes are only counted.
pub const MAX_LISTED_NODES: usize = 5;

/// Joins the first `limit` names with commas and counts the others, as in `a, b and 3 more`.
pub fn abbreviate(names: &[impl Borrow<str>], limit: usize) -> String {
    let (listed, omitted) = names.split_at(limit.min(names.len()));
    with_omitted(listed.join(", "), omitted.len())
}

/// Appends the number of `omitted` names to the `listed` ones, unless that number is 0.
pub fn with_omitted(listed: impl Display, omitted: usize) -> String {
    match omitted {
        0 => listed.to_string(),
        more => format!("{listed} and {more} more"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_name_list_is_abbreviated_with_count_of_omitted_names() {
        assert_eq!(abbreviate(&[""; 0], 2), "");
        assert_eq!(abbreviate(&["a", "b"], 2), "a, b");
        assert_eq!(abbreviate(&["a", "b", "c", "d"], 2), "a, b and 2 more");
    }
}
