//! Parses Podman's command line. The fuzz targets include this file, so it may use only the
//! standard library.

/// The first words of the Podman commands that can set up a network.
const SUBCOMMANDS: [&str; 12] = [
    "build",
    "container",
    "image",
    "init",
    "kube",
    "network",
    "play",
    "pod",
    "restart",
    "run",
    "start",
    "system",
];
/// Podman's global options that select its container database.
const STORAGE_OPTIONS: [&str; 8] = [
    "--db-backend",
    "--imagestore",
    "--module",
    "--root",
    "--runroot",
    "--storage-driver",
    "--storage-opt",
    "--tmpdir",
];

/// Returns the storage options in `command_line`, whose arguments are separated by NUL bytes.
/// Returns `None` if the arguments show that the container has no DNS servers of its own.
pub fn storage_options(command_line: &str) -> Option<Vec<String>> {
    let arguments: Vec<_> = command_line.split('\0').collect();
    let position = arguments.iter().position(|it| SUBCOMMANDS.contains(it))?;
    let (global, own) = arguments.split_at(position);
    // `--pod` and `--requires` can start other containers, which have their own options.
    let has_option = |prefix: &str| own.iter().any(|it| it.starts_with(prefix));
    let may_have_servers = ["--dns", "--pod", "--requires"].into_iter().any(has_option);
    if matches!(own, ["build" | "image", ..]) || (matches!(own, ["run", ..]) && !may_have_servers) {
        return None;
    }
    let mut options = Vec::new();
    for (index, argument) in global.iter().enumerate() {
        let (name, value) = match argument.split_once('=') {
            Some(pair) => pair,
            None => (*argument, arguments[index + 1]),
        };
        if STORAGE_OPTIONS.contains(&name) {
            options.push(format!("{name}={value}"));
        }
    }
    Some(options)
}
