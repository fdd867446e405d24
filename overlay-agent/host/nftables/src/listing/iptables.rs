//! Parses the output of `iptables-save`, and writes rules as iptables arguments.

use std::{net::IpAddr, ops::RangeInclusive};

use overlay_dataplane::{
    firewall::{Chain, Condition, Rule, Table, Verdict, accept},
    objects::AcceptedTraffic,
};

/// Parses the listing of one table. Lines that are neither a policy nor a rule are skipped.
pub fn parse(listing: &str) -> Table {
    let mut table = Table {
        complete: true,
        ..Table::default()
    };
    let words = tokenize(listing);
    for line in &words {
        let (name, rest, is_rule) = match line.as_slice() {
            [command, name, rest @ ..] if command == "-A" => (name.as_str(), rest, true),
            [header, rest @ ..] if header.starts_with(':') => (&header[1..], rest, false),
            _ => continue,
        };
        let chain = table
            .chains
            .entry(name.to_owned())
            .or_insert_with(|| Chain {
                is_forward_hook: name == "FORWARD",
                ..Chain::default()
            });
        match is_rule {
            true => chain.rules.push(parse_rule(rest)),
            false => chain.policy_drops = rest.first().is_some_and(|policy| policy == "DROP"),
        }
    }
    table
}

/// Returns the iptables arguments for the agent's rule that accepts `traffic`.
pub fn accept_arguments(traffic: AcceptedTraffic) -> Vec<String> {
    let mut arguments = Vec::new();
    let mut add = |words: &[&str]| arguments.extend(words.iter().map(|word| (*word).to_owned()));
    for condition in accept::conditions(traffic) {
        match condition {
            Condition::InputInterface(names) => add(&["-i", &names[0].replace('*', "+")]),
            Condition::OutputInterface(names) => add(&["-o", &names[0].replace('*', "+")]),
            Condition::Mark(mark) => add(&["-m", "mark", "--mark", &format!("{mark:#x}")]),
            other => unreachable!("no accept rule has the condition {other:?}"),
        }
    }
    let comment = accept::comment(traffic);
    add(&["-m", "comment", "--comment", comment, "-j", "ACCEPT"]);
    arguments
}

/// Splits a listing into lines of words. A quoted word may hold spaces, line breaks and escaped quotes.
fn tokenize(listing: &str) -> Vec<Vec<String>> {
    let (mut lines, mut line, mut word) = (Vec::new(), Vec::new(), None::<String>);
    let mut quoted = false;
    let mut characters = listing.chars().chain(['\n']);
    while let Some(character) = characters.next() {
        match character {
            '"' => {
                quoted = !quoted;
                word.get_or_insert_default();
            }
            '\\' if quoted => word.get_or_insert_default().extend(characters.next()),
            ' ' if !quoted => line.extend(word.take()),
            '\n' if !quoted => {
                line.extend(word.take());
                lines.push(std::mem::take(&mut line));
            }
            _ => word.get_or_insert_default().push(character),
        }
    }
    lines
}

fn parse_rule(words: &[String]) -> Rule {
    let mut rule = Rule::default();
    let mut words = words.iter().map(String::as_str);
    let mut negated = false;
    while let Some(option) = words.next() {
        let mut value = || words.next().unwrap_or_default();
        let condition = match option {
            "!" => {
                negated = true;
                continue;
            }
            "-j" | "-g" => {
                rule.verdict = parse_verdict(option, value());
                // The remaining words are options of the target.
                break;
            }
            "--comment" => {
                rule.comment = Some(value().to_owned());
                continue;
            }
            "-m" => match value() {
                "comment" | "conntrack" | "mark" | "state" => continue,
                _ => None,
            },
            "-i" => Some(Condition::InputInterface(parse_interface(value()))),
            "-o" => Some(Condition::OutputInterface(parse_interface(value()))),
            "-s" => parse_address_range(value()).map(|range| Condition::Source(vec![range])),
            "-d" => parse_address_range(value()).map(|range| Condition::Destination(vec![range])),
            "--ctstate" | "--state" => parse_states(value()),
            "--mark" => parse_mark(value()),
            _ => None,
        };
        let condition = condition.unwrap_or(Condition::Unknown);
        rule.conditions.push(condition.negated_if(negated));
        negated = false;
    }
    rule
}

/// Parses the target of `-j` or `-g`. A target extension such as `LOG` is parsed as a jump to a
/// chain that does not exist, which has no effect.
fn parse_verdict(option: &str, target: &str) -> Verdict {
    match target {
        "ACCEPT" => Verdict::Accept,
        "DROP" | "REJECT" => Verdict::Drop,
        "RETURN" => Verdict::Return,
        "NFQUEUE" | "QUEUE" => Verdict::Unknown,
        _ if option == "-g" => Verdict::Goto(target.to_owned()),
        _ => Verdict::Jump(target.to_owned()),
    }
}

fn parse_interface(name: &str) -> Vec<String> {
    let prefix = name.strip_suffix('+');
    vec![prefix.map_or_else(|| name.to_owned(), |prefix| format!("{prefix}*"))]
}

fn parse_states(list: &str) -> Option<Condition> {
    // `SNAT` and `DNAT` are flags that a connection has in addition to its state.
    let states = list.split(',').map(str::to_lowercase);
    (!list.contains("NAT")).then(|| Condition::State(states.collect()))
}

fn parse_mark(value: &str) -> Option<Condition> {
    let mark = u32::from_str_radix(value.strip_prefix("0x")?, 16);
    mark.ok().map(Condition::Mark)
}

/// Parses an address or a prefix in CIDR notation.
fn parse_address_range(text: &str) -> Option<RangeInclusive<IpAddr>> {
    match text.parse::<ipnet::IpNet>() {
        Ok(prefix) => Some(prefix.network()..=prefix.broadcast()),
        Err(_) => text.parse().ok().map(|address| address..=address),
    }
}
