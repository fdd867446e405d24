//! Writes container images as tar archives in the OCI image layout. `docker load` also accepts an
//! archive with a single architecture.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result};
use serde_json::{Value, json};

use crate::command;
use crate::target::Target;

const MEDIA_TYPE_PREFIX: &str = "application/vnd.oci.image";

/// The metadata of a container image with a single layer for each architecture.
#[derive(Debug)]
pub struct OciImage<'a> {
    /// The full image name, including registry and tag.
    pub name: &'a str,
    /// The `config` object of the OCI image configuration, with fields such as `Entrypoint` and
    /// `Env`.
    pub config: Value,
    /// The modification time of every file in the image, in seconds since the Unix epoch.
    pub epoch: u64,
    /// Whether the layers are compressed with gzip.
    pub compressed: bool,
}

impl OciImage<'_> {
    /// Writes the image to `archive`. `roots` has the directory with the files of each
    /// architecture. With several architectures, the image's name refers to an image index. The
    /// output is reproducible.
    pub fn pack(&self, roots: &[(Target, impl AsRef<Path>)], archive: &Path) -> Result<()> {
        let layout = Layout(archive.with_extension("layout"));
        fs::create_dir_all(layout.0.join("blobs/sha256"))
            .with_context(|| format!("failed to create {}", layout.0.display()))?;
        let mut descriptors = Vec::new();
        for (target, root) in roots {
            let manifest = self.build_manifest(&layout, *target, root.as_ref())?;
            let mut descriptor = layout.add_json("manifest.v1+json", &manifest)?;
            descriptor["platform"] = platform(*target);
            descriptors.push(descriptor);
            if roots.len() == 1 {
                let for_docker = json!([{
                    "Config": blob_path(&manifest["config"]),
                    "RepoTags": [self.name],
                    "Layers": [blob_path(&manifest["layers"][0])],
                }]);
                layout.write("manifest.json", &for_docker)?;
            }
        }
        let mut named = match descriptors.as_slice() {
            [only] => only.clone(),
            several => layout.add_json("index.v1+json", &index(several))?,
        };
        named["annotations"] = json!({
            "io.containerd.image.name": self.name,
            "org.opencontainers.image.ref.name": self.name,
        });
        layout.write("index.json", &index(&[named]))?;
        layout.write("oci-layout", &json!({"imageLayoutVersion": "1.0.0"}))?;
        self.tar(&layout.0, archive)?;
        fs::remove_dir_all(&layout.0)
            .with_context(|| format!("failed to remove {}", layout.0.display()))
    }

    /// Adds the layer and the configuration of one architecture to `layout`, and returns their
    /// manifest.
    fn build_manifest(&self, layout: &Layout, target: Target, root: &Path) -> Result<Value> {
        let tar = layout.0.join("layer");
        self.tar(root, &tar)?;
        let diff_id = digest(&tar)?;
        let layer = if self.compressed {
            let mut gzip = Command::new("gzip");
            command::run(gzip.args(["--no-name", "--force"]).arg(&tar))?;
            let compressed = tar.with_extension("gz");
            layout.add_file("layer.v1.tar+gzip", &compressed, &digest(&compressed)?)?
        } else {
            layout.add_file("layer.v1.tar", &tar, &diff_id)?
        };
        let mut config = platform(target);
        config["config"] = self.config.clone();
        config["rootfs"] = json!({"type": "layers", "diff_ids": [diff_id]});
        Ok(json!({
            "schemaVersion": 2,
            "mediaType": format!("{MEDIA_TYPE_PREFIX}.manifest.v1+json"),
            "config": layout.add_json("config.v1+json", &config)?,
            "layers": [layer],
        }))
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

/// A directory in the OCI image layout.
struct Layout(PathBuf);

impl Layout {
    fn write(&self, name: &str, content: &Value) -> Result<PathBuf> {
        let path = self.0.join(name);
        fs::write(&path, content.to_string())
            .with_context(|| format!("failed to write {}", path.display()))?;
        Ok(path)
    }

    /// Stores `content` as a blob, and returns its descriptor.
    fn add_json(&self, kind: &str, content: &Value) -> Result<Value> {
        let file = self.write("new", content)?;
        self.add_file(kind, &file, &digest(&file)?)
    }

    /// Moves `file` among the blobs, and returns its descriptor.
    fn add_file(&self, kind: &str, file: &Path, digest: &str) -> Result<Value> {
        let descriptor = json!({
            "mediaType": format!("{MEDIA_TYPE_PREFIX}.{kind}"),
            "digest": digest,
            "size": fs::metadata(file)?.len(),
        });
        fs::rename(file, self.0.join(blob_path(&descriptor)))?;
        Ok(descriptor)
    }
}

fn platform(target: Target) -> Value {
    json!({"architecture": target.debian_arch(), "os": "linux"})
}

fn index(descriptors: &[Value]) -> Value {
    json!({
        "schemaVersion": 2,
        "mediaType": format!("{MEDIA_TYPE_PREFIX}.index.v1+json"),
        "manifests": descriptors,
    })
}

fn blob_path(descriptor: &Value) -> String {
    let digest = descriptor["digest"].as_str().unwrap_or_default();
    format!("blobs/{}", digest.replace(':', "/"))
}

fn digest(file: &Path) -> Result<String> {
    let output = command::capture(Command::new("sha256sum").arg(file))?;
    let sum = output.trim_start_matches('\\').get(..64);
    let sum = sum.context("failed to parse the output of `sha256sum`")?;
    Ok(format!("sha256:{sum}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Packs one small file for each of `targets`, and returns the directory into which the
    /// archive `image.tar` was then unpacked.
    fn pack_and_unpack(name: &str, targets: &[Target]) -> PathBuf {
        let directory = std::env::temp_dir().join(format!("overlay-{name}-{}", std::process::id()));
        let create_root = |target: &Target| {
            let root = directory.join(target.linux_arch());
            fs::create_dir_all(&root).unwrap();
            fs::write(root.join(target.debian_arch()), "").unwrap();
            (*target, root)
        };
        let roots: Vec<_> = targets.iter().map(create_root).collect();
        let image = OciImage {
            name: "localhost/test:1",
            config: json!({}),
            epoch: 0,
            compressed: true,
        };
        image.pack(&roots, &directory.join("image.tar")).unwrap();
        let mut tar = Command::new("tar");
        command::run(tar.args(["-xf", "image.tar"]).current_dir(&directory)).unwrap();
        directory
    }

    #[test]
    fn one_name_refers_to_a_reproducible_image_for_each_architecture() {
        let targets = [Target::X86_64, Target::Aarch64];
        let [first, second] = ["index", "same-index"].map(|name| pack_and_unpack(name, &targets));
        let archive = |directory: &Path| fs::read(directory.join("image.tar")).unwrap();
        assert!(archive(&first) == archive(&second), "the archives differ");

        let read = |path: &str| -> Value {
            serde_json::from_slice(&fs::read(first.join(path)).unwrap()).unwrap()
        };
        let named = &read("index.json")["manifests"][0];
        let name = &named["annotations"]["org.opencontainers.image.ref.name"];
        assert_eq!(name, "localhost/test:1");
        let index = read(&blob_path(named));
        for (position, architecture) in ["amd64", "arm64"].into_iter().enumerate() {
            let descriptor = &index["manifests"][position];
            assert_eq!(descriptor["platform"]["architecture"], architecture);
            let manifest = read(&blob_path(descriptor));
            let config = read(&blob_path(&manifest["config"]));
            assert_eq!(config["architecture"], architecture);
            let layer = first.join(blob_path(&manifest["layers"][0]));
            assert_eq!(manifest["layers"][0]["digest"], digest(&layer).unwrap());
            let files = command::capture(Command::new("tar").arg("-tzf").arg(&layer)).unwrap();
            assert_eq!(files.trim(), architecture);
        }
        for directory in [first, second] {
            fs::remove_dir_all(directory).unwrap();
        }
    }
}
