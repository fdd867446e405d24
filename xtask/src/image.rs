//! Writes container images as tar archives in the OCI image layout. `docker load` also accepts
//! these archives.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::command;

const MEDIA_TYPE_PREFIX: &str = "application/vnd.oci.image";

/// The metadata of a single-layer container image.
#[derive(Debug)]
pub struct OciImage<'a> {
    /// The full image name, including registry and tag.
    pub name: &'a str,
    /// The CPU architecture under its Debian name, such as `amd64`.
    pub architecture: &'a str,
    /// The `config` object of the OCI image configuration, with fields such as `Entrypoint` and
    /// `Env`.
    pub config: Value,
    /// The modification time of every file in the image, in seconds since the Unix epoch.
    pub epoch: u64,
}

impl OciImage<'_> {
    /// Writes the image to `archive`, with the directory `files` as its only layer. The output is
    /// reproducible.
    pub fn pack(&self, files: &Path, archive: &Path) -> Result<()> {
        let layout = archive.with_extension("layout");
        fs::create_dir_all(layout.join("blobs/sha256"))
            .with_context(|| format!("failed to create {}", layout.display()))?;
        let new = layout.join("new");
        let blob = |kind: &str| -> Result<(Value, String)> {
            let sum = command::capture(Command::new("sha256sum").arg(&new))?;
            let sum = sum
                .trim_start_matches('\\')
                .get(..64)
                .context("failed to parse the output of `sha256sum`")?;
            let (path, size) = (format!("blobs/sha256/{sum}"), fs::metadata(&new)?.len());
            fs::rename(&new, layout.join(&path))?;
            let (kind, digest) = (
                format!("{MEDIA_TYPE_PREFIX}.{kind}"),
                format!("sha256:{sum}"),
            );
            Ok((
                json!({"mediaType": kind, "digest": digest, "size": size}),
                path,
            ))
        };
        self.tar(files, &new)?;
        let (layer, layer_path) = blob("layer.v1.tar")?;
        let config = json!({
            "architecture": self.architecture,
            "os": "linux",
            "config": self.config,
            "rootfs": {"type": "layers", "diff_ids": [layer["digest"]]},
        });
        fs::write(&new, config.to_string())?;
        let (config, config_path) = blob("config.v1+json")?;
        let kind = format!("{MEDIA_TYPE_PREFIX}.manifest.v1+json");
        let manifest =
            json!({"schemaVersion": 2, "mediaType": kind, "config": config, "layers": [layer]});
        fs::write(&new, manifest.to_string())?;
        let (mut manifest, _) = blob("manifest.v1+json")?;
        manifest["annotations"] = json!({
            "io.containerd.image.name": self.name,
            "org.opencontainers.image.ref.name": self.name,
        });
        for (name, content) in [
            ("oci-layout", json!({"imageLayoutVersion": "1.0.0"})),
            (
                "index.json",
                json!({"schemaVersion": 2, "manifests": [manifest]}),
            ),
            (
                "manifest.json",
                json!([{"Config": config_path, "RepoTags": [self.name], "Layers": [layer_path]}]),
            ),
        ] {
            fs::write(layout.join(name), content.to_string())?;
        }
        self.tar(&layout, archive)?;
        fs::remove_dir_all(&layout)
            .with_context(|| format!("failed to remove {}", layout.display()))
    }

    fn tar(&self, directory: &Path, archive: &Path) -> Result<()> {
        let mut tar = Command::new("tar");
        tar.args([
            "--create",
            "--format=gnu",
            "--sort=name",
            "--owner=root:0",
            "--group=root:0",
        ])
        .args([
            "--mode=go-w,a+rX",
            &format!("--mtime=@{}", self.epoch),
            "--file",
        ])
        .arg(archive)
        .arg("--directory")
        .arg(directory);
        let entries = fs::read_dir(directory)?.map(|entry| Ok(entry?.file_name()));
        let mut names = entries.collect::<Result<Vec<_>>>()?;
        names.sort();
        command::run(tar.args(names))
    }
}
