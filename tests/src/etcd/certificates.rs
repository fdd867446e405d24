//! Creates the TLS certificates of an etcd cluster and its clients.

use std::{
    fs,
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::{Path, PathBuf},
};

use anyhow::{Context as _, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};

/// The PEM files of one side of a TLS connection.
#[derive(Debug, Clone)]
pub struct Credentials {
    /// The CA certificate with which this side verifies the other side.
    pub ca: PathBuf,
    pub cert: PathBuf,
    pub key: PathBuf,
}

/// A certificate authority that keeps its files in one directory.
pub struct Authority {
    directory: PathBuf,
    issuer: Issuer<'static, KeyPair>,
}

impl Authority {
    /// Creates a CA, and `directory` for its files.
    pub fn create(directory: &Path) -> Result<Self> {
        fs::create_dir_all(directory)?;
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "CA");
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate()?;
        fs::write(directory.join("ca.pem"), params.self_signed(&key)?.pem())?;
        Ok(Self {
            directory: directory.to_owned(),
            issuer: Issuer::new(params, key),
        })
    }

    /// Issues a certificate for `subject`, which is a host name or an IP address.
    pub fn issue(&self, subject: &str) -> Result<Credentials> {
        let mut params = CertificateParams::new([subject, super::HOST_NAME].map(str::to_owned))?;
        params.distinguished_name.push(DnType::CommonName, subject);
        // etcd connects to itself with its server certificate.
        params.extended_key_usages = vec![
            ExtendedKeyUsagePurpose::ServerAuth,
            ExtendedKeyUsagePurpose::ClientAuth,
        ];
        let key = KeyPair::generate()?;
        let files = Credentials {
            ca: self.directory.join("ca.pem"),
            cert: self.directory.join(format!("{subject}.pem")),
            key: self.directory.join(format!("{subject}.key")),
        };
        fs::write(&files.cert, params.signed_by(&key, &self.issuer)?.pem())?;
        fs::File::options()
            .write(true)
            .create_new(true)
            .mode(0o600)
            .open(&files.key)
            .and_then(|mut file| file.write_all(key.serialize_pem().as_bytes()))
            .with_context(|| format!("write {}", files.key.display()))?;
        Ok(files)
    }
}
