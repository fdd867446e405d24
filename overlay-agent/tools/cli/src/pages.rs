//! Generates the man pages and shell completion scripts of `overlay` and `overlay-agent` from their
//! clap definitions.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use clap::Command;
use clap_complete::{Shell, env::Shells};
use clap_mangen::Man;

/// The man pages could not be written to the output directory.
#[derive(Debug, thiserror::Error)]
#[error("cannot write man pages to {}: {source}", directory.display())]
pub struct ManPageError {
    directory: PathBuf,
    source: io::Error,
}

/// Generates a self-contained completion script that lists the subcommands and options of
/// `command`.
pub fn static_completions(mut command: Command, shell: Shell) -> String {
    let name = command.get_name().to_owned();
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut command, name, &mut script);
    String::from_utf8_lossy(&script).into_owned()
}

/// Generates a completion script that runs the program `name` to get its candidates at completion
/// time.
pub fn dynamic_completions(name: &str, shell: Shell) -> io::Result<String> {
    let mut script = Vec::new();
    let shells = Shells::builtins();
    let shell = shells.completer(&shell.to_string());
    let shell = shell.ok_or(io::ErrorKind::Unsupported)?;
    shell.write_registration("COMPLETE", name, name, name, &mut script)?;
    Ok(String::from_utf8_lossy(&script).into_owned())
}

/// Writes a man page for each command and each of its visible subcommands.
pub fn write_man_pages(
    commands: impl IntoIterator<Item = Command>,
    directory: &Path,
) -> Result<(), ManPageError> {
    let write = || {
        fs::create_dir_all(directory)?;
        for command in commands {
            let mut command = command.disable_help_subcommand(true);
            command.build();
            write_page(command, directory)?;
        }
        Ok(())
    };
    write().map_err(|source| ManPageError {
        directory: directory.to_owned(),
        source,
    })
}

fn write_page(command: Command, directory: &Path) -> io::Result<()> {
    let below = command
        .get_subcommands()
        .filter(|below| !below.is_hide_set());
    for command in below.cloned() {
        write_page(command, directory)?;
    }
    let page = Man::new(command).generate_to(directory)?;
    // `clap_mangen` titles the `after_help` text `EXTRA`, but here that text is always an example.
    let text = fs::read_to_string(&page)?;
    fs::write(page, text.replace("\n.SH EXTRA\n", "\n.SH EXAMPLES\n"))
}
