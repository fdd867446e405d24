//! Checks the role, its filters and its examples without any host.

use std::{
    fs,
    process::{self, Command},
};

use anyhow::Result;
use overlay_tests::{ansible::source_dir, cluster::COMMAND_TIMEOUT, lab::command};

/// Runs a command in the role's source directory, without this user's Ansible settings.
fn check(command: &mut Command, arguments: &str, settings: &[(&str, &str)]) -> Result<()> {
    // The lab removes a directory with this name if the test is killed.
    let name = format!("ovlab{}-{}", process::id(), command.get_program().display());
    let home = std::env::temp_dir().join(name);
    fs::create_dir_all(&home)?;
    command
        .args(arguments.split_whitespace())
        .current_dir(source_dir())
        .env_clear()
        .env("PATH", "/usr/bin:/bin")
        .env("HOME", &home)
        .env("LC_ALL", "C.UTF-8")
        .env("PYTHONDONTWRITEBYTECODE", "1")
        .envs(settings.iter().copied());
    let result = command::capture(command, COMMAND_TIMEOUT);
    fs::remove_dir_all(&home)?;
    result.map(drop)
}

#[test]
fn role_passes_the_production_profile_of_ansible_lint() -> Result<()> {
    check(
        &mut Command::new("ansible-lint"),
        "--offline --strict --nocolor --profile production --project-dir . site.yml roles/overlay",
        &[],
    )
}

#[test]
fn example_playbook_and_inventory_pass_the_syntax_check() -> Result<()> {
    check(
        &mut Command::new("ansible-playbook"),
        "--syntax-check -i inventory.yml site.yml",
        &[
            ("ANSIBLE_INVENTORY_UNPARSED_FAILED", "true"),
            ("ANSIBLE_HOST_PATTERN_MISMATCH", "error"),
        ],
    )
}

#[test]
fn filter_plugins_pass_their_unit_tests() -> Result<()> {
    check(
        &mut Command::new("python3"),
        "../../../tests/tests/plain_ansible/filters.py",
        &[("PYTHONPATH", "roles/overlay/filter_plugins")],
    )
}
