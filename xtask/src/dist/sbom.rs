//! Generates the software bill of materials (SBOM) for the binaries, in CycloneDX 1.5 JSON format.

use anyhow::Result;
use serde_json::{Value, json};

use super::crates::{Crate, CrateId, Crates};
use super::release::Release;

/// The crate that the SBOM describes. All other crates are listed as its components.
const MAIN_CRATE: &str = "overlay-agent";

/// Returns the SBOM as JSON text.
pub fn render(crates: &Crates, release: &Release) -> Result<String> {
    let program = |id: &CrateId| id.0 == MAIN_CRATE;
    let (programs, libraries): (Vec<_>, Vec<_>) = crates.iter().partition(|(id, _)| program(id));
    let mut main = programs
        .first()
        .map(|(id, krate)| component(id, krate, "application"))
        .unwrap_or_default();
    main["version"] = json!(release.version);
    let document = json!({
        "bomFormat": "CycloneDX",
        "specVersion": "1.5",
        "version": 1,
        "metadata": {
            "timestamp": release.format_date("+%Y-%m-%dT%H:%M:%SZ")?,
            "component": main,
        },
        "components": libraries
            .iter()
            .map(|(id, krate)| component(id, krate, "library"))
            .collect::<Vec<_>>(),
        "dependencies": crates
            .iter()
            .map(|(id, krate)| json!({ "ref": package_url(id), "dependsOn": krate.dependencies.iter().map(package_url).collect::<Vec<_>>() }))
            .collect::<Vec<_>>(),
    });
    Ok(serde_json::to_string_pretty(&document)? + "\n")
}

fn component(id: &CrateId, krate: &Crate, kind: &str) -> Value {
    let (name, version) = id;
    let mut component = json!({
        "type": kind,
        "bom-ref": package_url(id),
        "name": name,
        "version": version,
        "licenses": [{ "expression": krate.licence }],
        "purl": package_url(id),
    });
    if let Some(description) = &krate.description {
        component["description"] = json!(description.trim());
    }
    if let Some(checksum) = &krate.checksum {
        component["hashes"] = json!([{ "alg": "SHA-256", "content": checksum }]);
    }
    component
}

/// Returns a crate's package URL (purl). A `+` in the version is percent-encoded.
fn package_url((name, version): &CrateId) -> String {
    format!("pkg:cargo/{name}@{}", version.replace('+', "%2B"))
}
