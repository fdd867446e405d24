//! The top-level help, which lists the commands in groups.

use clap::Command;

/// Each heading with the names of its commands.
const GROUPS: [(&str, &str); 6] = [
    ("Common commands", "init join status apply leave"),
    (
        "Network commands",
        "network endpoint service route policy floating address",
    ),
    (
        "Cluster commands",
        "node token backup restore store confirm-time",
    ),
    ("Security commands", "keys ca autolock unlock unlock-key"),
    (
        "Diagnostic commands",
        "web top flows events peers ping trace capture connectivity-test support-bundle",
    ),
    (
        "Host commands",
        "doctor docker cni dataplane completions uninstall",
    ),
];

/// Replaces the help of `command`, because clap has only one heading for all subcommands.
pub fn group_commands(command: Command) -> Command {
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        let members = names.split(' ').filter_map(|name| {
            let about = command.find_subcommand(name)?.get_about()?;
            Some(Command::new(name).about(about.clone()))
        });
        let mut group = Command::new(heading)
            .subcommands(members)
            .subcommand_help_heading(heading)
            .disable_help_flag(true)
            .disable_help_subcommand(true)
            .help_template("{all-args}");
        template += &format!("{}\n", group.render_help().ansi());
    }
    template += "{all-args}\n\nRun `overlay help COMMAND` for the options of a command.";
    let help = (command.clone())
        .mut_subcommands(|it| it.hide(true))
        .disable_help_subcommand(true)
        .override_usage("overlay [OPTIONS] <COMMAND>")
        .help_template(template)
        .render_help();
    command.override_help(help)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn help_lists_each_command_once_and_wraps_its_text() {
        let command = crate::command();
        let help = group_commands(command.clone().term_width(80))
            .render_help()
            .to_string();
        for visible in command.get_subcommands().filter(|it| !it.is_hide_set()) {
            let name = visible.get_name();
            let entries = help.lines().filter_map(|it| it.strip_prefix("  "));
            let entries = entries.filter(|it| it.split(' ').next() == Some(name));
            assert_eq!(entries.count(), 1, "add `{name}` to one of GROUPS:\n{help}");
        }
        let (_, options) = help.split_once("\nOptions:\n").unwrap();
        assert!(options.lines().all(|it| it.len() <= 80), "{help}");
    }

    #[test]
    fn examples_stay_on_one_line_in_a_narrow_terminal() {
        let mut pending = vec![crate::command()];
        while let Some(command) = pending.pop() {
            pending.extend(command.get_subcommands().cloned());
            if let Some(example) = command.get_after_help().map(ToString::to_string) {
                let help = command.term_width(30).render_help().to_string();
                assert!(help.contains(&example), "{help}");
            }
        }
    }
}
