//! A usage example for each command, shown in its `--help` output and man page.

use clap::Command;

/// The example command lines, without the leading `overlay`.
const EXAMPLES: [&str; 108] = [
    "init --advertise 192.0.2.1",
    "init --swarm",
    "join --token-file worker.token 192.0.2.1",
    "leave --yes",
    "network create --encrypted --subnet 10.0.9.0/24 my-net",
    "apply -f cluster.yaml --dry-run",
    "network ls --filter encrypted=true",
    "network inspect my-net",
    "network update --encrypted my-net",
    "network update --opt egress --label-add team=shop my-net",
    "network update --subnet 10.0.10.0/24 my-net",
    "network update --description shop my-net",
    "network rm my-net",
    "network connect my-net pid:4711",
    "network disconnect my-net pid:4711",
    "network prune --yes",
    "network egress-default on",
    "network require-encryption on",
    "network forget-encryption shop_default",
    "network release-lan my-net 192.168.1.0/24",
    "endpoint attach my-net --netns web --name web",
    "endpoint attach blue --host --ip 10.0.9.2 --name db --dns",
    "endpoint detach my-net web",
    "endpoint ls --filter network=my-net",
    "endpoint inspect my-net web",
    "service create web --network my-net --port 80:8080 --publish 8000:80",
    "service ls --filter network=my-net",
    "service inspect web --format table",
    "service update web --affinity client",
    "service update web --prefer site",
    "service drain web web-1",
    "service activate web web-1",
    "service rm web",
    "floating create vip --network my-net --ip 10.0.9.100 --endpoint lb-1,lb-2",
    "floating ls --filter network=my-net",
    "floating inspect vip --format table",
    "floating rm vip",
    "route create exit --network my-net --via node-2 --via node-3",
    "route update exit --via node-3=192.0.2.7 --via node-2=192.0.2.8",
    "route ls --filter network=my-net",
    "route inspect exit --format table",
    "route rm exit",
    "policy apply -f db.yaml --network my-net",
    "policy ls --network my-net",
    "policy inspect default/db --format table",
    "policy rm default/db",
    "policy mode audit --namespace shop",
    "policy explain web db 5432/tcp",
    "policy suggest --network my-net --duration 5m",
    "address reserve my-net --ip 10.0.9.20 --owner printer",
    "address release my-net 10.0.9.20",
    "address ls",
    "node ls",
    "node inspect self",
    "node promote node-2",
    "node demote node-2",
    "node drain node-3",
    "node activate node-3",
    "node update node-3 --label-add zone=a",
    "node rm node-3",
    "node allow-owns 10.20.0.0/16",
    "node allow-relay node-1 node-2",
    "token show worker -q",
    "token rotate worker",
    "cni install my-net",
    "status",
    "web --port 8080",
    "top --once",
    "top --since 1h",
    "flows --filter container=web --filter verdict=dropped",
    "flows --since 30m",
    "peers",
    "ping node-2",
    "trace web db:5432",
    "connectivity-test --egress example.org:443",
    "support-bundle --out overlay.tar.gz",
    "events --follow --filter type=alarm",
    "capture my-net --endpoint web --out web.pcap",
    "keys status",
    "keys rotate",
    "keys policy --interval 6h",
    "ca rotate",
    "autolock on",
    "unlock",
    "unlock-key --rotate",
    "backup --out cluster.backup --key-out backup.key",
    "restore cluster.backup --key-file backup.key",
    "store show",
    "store move https://etcd-1:2379,https://etcd-2:2379 --store-ca /etc/overlay/etcd-ca.pem",
    "store repair",
    "store rotate-key",
    "confirm-time",
    "doctor",
    "uninstall --yes",
    "docker enable-swarm",
    "docker disable-swarm",
    "dataplane load --iface eth0",
    "dataplane unload",
    "dataplane apply data-plane.toml",
    "dataplane watch data-plane.toml",
    "dataplane show",
    "dataplane clear --yes",
    "dataplane events",
    "dataplane keygen --nodes 1,2 --out keys.toml",
    "dataplane log",
    "dataplane verify",
    "completions bash",
    "man --out /usr/share/man/man1",
];

/// Appends the matching example to the help text of every leaf subcommand.
pub fn add_examples(command: Command) -> Command {
    add_to_subcommands(command, "")
}

/// Adds the examples recursively. `words` is the subcommand path of `command`, such as
/// `"network "`.
fn add_to_subcommands(command: Command, words: &str) -> Command {
    command.mut_subcommands(|subcommand| {
        let words = format!("{words}{} ", subcommand.get_name());
        let bare = words.trim_end();
        let example = (EXAMPLES.iter()).find(|it| it.starts_with(words.as_str()) || **it == bare);
        match example {
            Some(example) if !subcommand.has_subcommands() => {
                // The man pages show `after_help`. The template repeats the text, because clap would
                // wrap it, and a wrapped example cannot be pasted into a shell.
                let text = format!("Example:\n  overlay {example}");
                let template = "{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}";
                subcommand
                    .help_template(format!("{template}\n\n{text}"))
                    .after_help(text)
            }
            _ => add_to_subcommands(subcommand, &words),
        }
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn collect_missing_examples(command: &Command, parent: &str, into: &mut Vec<String>) {
        let name = format!("{parent} {}", command.get_name());
        let shown = |subcommand: &&Command| !subcommand.is_hide_set();
        for subcommand in command.get_subcommands().filter(shown) {
            collect_missing_examples(subcommand, &name, into);
        }
        if !command.has_subcommands() && command.get_after_help().is_none() {
            into.push(name);
        }
    }

    #[test]
    fn every_command_has_an_example_that_parses() {
        let command = super::super::command();
        for example in EXAMPLES {
            let words = ["overlay"].into_iter().chain(example.split(' '));
            let parsed = command.clone().try_get_matches_from(words);
            assert!(parsed.is_ok(), "{example}: {}", parsed.unwrap_err());
        }
        let mut without = Vec::new();
        collect_missing_examples(&command, "", &mut without);
        assert_eq!(without, [""; 0]);
    }
}
