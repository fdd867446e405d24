//! Searches the symbols of the kernel and its modules.

use std::{
    fs,
    io::{self, BufRead, BufReader},
};

/// Returns whether `is_match` accepts the name of a symbol of the kernel or of a module. Fails if the
/// symbols are hidden.
pub fn any_symbol(is_match: impl FnMut(&str) -> bool) -> io::Result<bool> {
    any_listed_symbol(BufReader::new(fs::File::open("/proc/kallsyms")?), is_match)
}

/// Stops at the symbols of BPF programs, which come last. The kernel needs quadratic time to list them.
fn any_listed_symbol(
    mut list: impl BufRead,
    mut is_match: impl FnMut(&str) -> bool,
) -> io::Result<bool> {
    let (mut line, mut result) = (String::new(), Err(io::ErrorKind::UnexpectedEof.into()));
    while list.read_line(&mut line)? > 0 && !line.ends_with("[bpf]\n") {
        // The name follows the address and the type.
        if line
            .split_ascii_whitespace()
            .nth(2)
            .is_some_and(&mut is_match)
        {
            return Ok(true);
        }
        result = Ok(false);
        line.clear();
    }
    result
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_for_a_symbol_ends_at_the_bpf_programs() {
        let list = "0 T own\n0 t loaded\t[esp4]\n0 t bpf_prog_1\t[bpf]\n0 t later\n";
        let has = |list: &str, name| any_listed_symbol(list.as_bytes(), |it| it == name).ok();
        assert_eq!(
            ["own", "loaded", "later"].map(|it| has(list, it)),
            [true, true, false].map(Some)
        );
        assert_eq!(has("", "own"), None);
    }
}
