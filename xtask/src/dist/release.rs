//! Determines the version and timestamp of the release packages.

use std::process::Command;

use anyhow::{Context as _, Result};

use crate::command;
use crate::workspace::Workspace;

/// The version and timestamp that identify a build of the packages.
#[derive(Debug, Clone)]
pub struct Release {
    /// The package version, in a form that sorts correctly under Debian's rules.
    pub version: String,
    /// The modification time of every packaged file, in seconds since the Unix epoch.
    pub epoch: u64,
}

impl Release {
    /// Derives the version and timestamp from the current commit.
    ///
    /// The version is the crate version, such as `0.4.0`, up to and including the tag `v0.4.0`.
    /// Later commits get a snapshot version that sorts after the release, in order of commit time.
    pub fn from_git(workspace: &Workspace) -> Result<Self> {
        let version = env!("CARGO_PKG_VERSION");
        let git = |arguments: &[&str]| {
            let mut git = Command::new("git");
            command::capture(git.arg("-C").arg(&workspace.root).args(arguments))
        };
        let source_date_epoch = std::env::var("SOURCE_DATE_EPOCH").ok();
        let Ok(commit) = git(&["log", "-1", "--format=%ct %H"]) else {
            // The sources are not in a Git clone, so the timestamp must come from the environment.
            let epoch = source_date_epoch.context(
                "cannot get the date of the sources from Git: build in a Git clone, or set \
                 SOURCE_DATE_EPOCH to the date in seconds since 1970",
            )?;
            return Ok(Self {
                version: version.to_owned(),
                epoch: parse_timestamp(&epoch)?,
            });
        };
        let (time, hash) = commit
            .trim()
            .split_once(' ')
            .context("failed to parse the output of git")?;
        let tag = format!("refs/tags/v{version}");
        let is_after_release = git(&["rev-list", "--count", &format!("{tag}..HEAD")])
            .is_ok_and(|commits| commits.trim() != "0");
        Ok(Self {
            version: match is_after_release {
                true => snapshot_version(
                    version,
                    &date(parse_timestamp(time)?, "+%Y%m%d%H%M%S")?,
                    &hash[..7],
                ),
                false => version.to_owned(),
            },
            epoch: parse_timestamp(source_date_epoch.as_deref().unwrap_or(time))?,
        })
    }

    /// Like [`Self::from_git`], but also works without Git. The date of a package for tests does
    /// not matter.
    pub fn for_tests(workspace: &Workspace) -> Self {
        Self::from_git(workspace).unwrap_or_else(|_| Self {
            version: env!("CARGO_PKG_VERSION").to_owned(),
            epoch: 0,
        })
    }

    /// Formats the release timestamp in UTC. `format` is a `date(1)` format argument, such as
    /// `+%Y`.
    pub fn format_date(&self, format: &str) -> Result<String> {
        date(self.epoch, format)
    }
}

fn parse_timestamp(text: &str) -> Result<u64> {
    text.parse()
        .with_context(|| format!("`{text}` is not a valid number of seconds since 1970"))
}

fn date(epoch: u64, format: &str) -> Result<String> {
    let mut date = Command::new("date");
    date.args(["--utc", &format!("--date=@{epoch}"), format])
        .env("LC_ALL", "C");
    Ok(command::capture(&mut date)?.trim().to_owned())
}

/// Formats the version of a commit after a release. Debian sorts a version with a `+` suffix after
/// that release and before the next release.
fn snapshot_version(version: &str, stamp: &str, hash: &str) -> String {
    format!("{version}+git{stamp}.{hash}")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshot_versions_sort_between_releases() {
        let in_order = [
            "0.3.0".to_owned(),
            snapshot_version("0.3.0", "20261222052545", "dd69c4c"),
            snapshot_version("0.3.0", "20261222052546", "a0d65c5"),
            "0.3.1".to_owned(),
        ];
        for pair in in_order.windows(2) {
            let mut dpkg = Command::new("dpkg");
            dpkg.args(["--compare-versions", &pair[0], "lt", &pair[1]]);
            match dpkg.status() {
                Err(_) => println!("SKIPPED: dpkg is not installed"),
                Ok(status) => assert!(status.success(), "{pair:?}"),
            }
        }
    }
}
