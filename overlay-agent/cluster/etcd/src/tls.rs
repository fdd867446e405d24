//! Builds the TLS configuration for etcd from PEM files.

use std::{
    fs,
    path::{Path, PathBuf},
    sync::Arc,
};

use overlay_cluster::replicated::store::EtcdLocation;
use overlay_primitives::text::encoding;
use rustls::{
    ClientConfig, InconsistentKeys, RootCertStore,
    crypto::{CryptoProvider, ring},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject as _},
    sign::{CertifiedKey, SingleCertAndKey},
};
use zeroize::Zeroizing;

use super::error::quote;

const MAX_FILE_BYTES: u64 = 4 << 20;
/// The CA bundles of Debian, Fedora (two locations), openSUSE and Alpine.
const HOST_CA_FILES: [&str; 5] = [
    "/etc/ssl/certs/ca-certificates.crt",
    "/etc/pki/ca-trust/extracted/pem/tls-ca-bundle.pem",
    "/etc/pki/tls/certs/ca-bundle.crt",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];

/// Reads the certificate files of `location`. An error names the file and never quotes its content.
pub(super) async fn load_config(location: &EtcdLocation) -> Result<ClientConfig, String> {
    let location = location.clone();
    let loading = tokio::task::spawn_blocking(move || build_config(&location));
    loading.await.map_err(quote)?
}

fn build_config(location: &EtcdLocation) -> Result<ClientConfig, String> {
    let ca_file = match &location.ca_file {
        Some(path) => PathBuf::from(path),
        None => host_ca_file().ok_or("no CA file is set, and the host has no CA bundle")?,
    };
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(read_certificates(&ca_file)?);
    if roots.is_empty() {
        return Err(file_error(&ca_file, "contains no valid CA certificate"));
    }
    let provider = provider();
    // Some releases of etcd 3.4 do not support TLS 1.3.
    let builder = ClientConfig::builder_with_provider(provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(quote)?
        .with_root_certificates(roots);
    let mut config = match (&location.cert_file, &location.key_file) {
        (None, None) => builder.with_no_client_auth(),
        (Some(cert_file), Some(key_file)) => {
            let identity = read_identity(Path::new(cert_file), Path::new(key_file), &provider)?;
            builder.with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity)))
        }
        _ => return Err("a client certificate needs a certificate file and a key file".to_owned()),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(config)
}

fn host_ca_file() -> Option<PathBuf> {
    match std::env::var_os("SSL_CERT_FILE") {
        Some(path) if !path.is_empty() => Some(path.into()),
        _ => HOST_CA_FILES
            .into_iter()
            .map(PathBuf::from)
            .find(|path| path.exists()),
    }
}

fn read_identity(
    cert_file: &Path,
    key_file: &Path,
    provider: &CryptoProvider,
) -> Result<CertifiedKey, String> {
    let chain = read_certificates(cert_file)?;
    let key = PrivateKeyDer::from_pem_slice(&read_pem(key_file)?).map_err(|_| {
        file_error(
            key_file,
            "contains no unencrypted private key in PEM format",
        )
    })?;
    // The provider zeroizes the decoded key.
    let key = provider.key_provider.load_private_key(key).map_err(|_| {
        file_error(
            key_file,
            "is not an RSA (2048 to 4096 bits), P-256, P-384 or Ed25519 key",
        )
    })?;
    let identity = CertifiedKey::new(chain, key);
    // Other errors are left to etcd, which accepts X.509 version 1 certificates that rustls cannot
    // parse.
    if identity.keys_match()
        == Err(rustls::Error::InconsistentKeys(
            InconsistentKeys::KeyMismatch,
        ))
    {
        let cert_file = quote(cert_file.display());
        let problem = format!("is not the key of the first certificate in {cert_file}");
        return Err(file_error(key_file, &problem));
    }
    Ok(identity)
}

fn read_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, String> {
    let pem = read_pem(path)?;
    let certificates: Result<Vec<CertificateDer<'static>>, _> =
        CertificateDer::pem_slice_iter(&pem).collect();
    match certificates {
        Ok(certificates) if !certificates.is_empty() => Ok(certificates),
        Ok(_) => Err(file_error(path, "contains no certificate in PEM format")),
        Err(_) => Err(file_error(path, "is not a valid PEM file")),
    }
}

/// Reads a PEM file in any text encoding. A certificate file may also contain the key.
fn read_pem(path: &Path) -> Result<Zeroizing<Vec<u8>>, String> {
    let unreadable = |error: std::io::Error| file_error(path, &format!("cannot be read: {error}"));
    let metadata = fs::metadata(path).map_err(unreadable)?;
    if !metadata.is_file() || metadata.len() > MAX_FILE_BYTES {
        return Err(file_error(path, "is not a regular file of at most 4 MiB"));
    }
    let bytes = Zeroizing::new(fs::read(path).map_err(unreadable)?);
    // Comments between the PEM sections may have a legacy encoding.
    let Ok(text) = encoding::decode(&bytes) else {
        return Ok(bytes);
    };
    // A chain that was concatenated from several files has a byte-order mark before each part.
    let mut pem = Zeroizing::new(Vec::with_capacity(text.len()));
    pem.extend(text.split('\u{feff}').flat_map(str::bytes));
    Ok(pem)
}

fn file_error(path: &Path, problem: &str) -> String {
    format!("{} {problem}", quote(path.display()))
}

#[expect(
    deprecated,
    reason = "the post-quantum provider would add a large C library to the build"
)]
fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(ring::default_provider())
}

#[cfg(test)]
mod tests {
    use rustls::{ServerConfig, server::WebPkiClientVerifier};
    use tempfile::TempDir;

    use super::*;
    use crate::{
        EtcdClient, EtcdError,
        test_server::{Reply, TestServer, location},
    };

    const CA: &str = include_str!("testdata/ca.pem");
    // Each of these files has a certificate from that CA for 127.0.0.1, followed by its key.
    const PKCS1: &str = include_str!("testdata/pkcs1.pem");
    const PKCS8: &str = include_str!("testdata/pkcs8.pem");
    const SEC1: &str = include_str!("testdata/sec1.pem");
    /// A self-signed X.509 version 1 certificate, followed by its key.
    const VERSION_1: &str = include_str!("testdata/version1.pem");

    /// Starts a server that requires a client certificate.
    async fn start_server() -> TestServer {
        let provider = provider();
        let mut roots = RootCertStore::empty();
        roots
            .add(CertificateDer::from_pem_slice(CA.as_bytes()).unwrap())
            .unwrap();
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider.clone());
        let chain = vec![CertificateDer::from_pem_slice(PKCS8.as_bytes()).unwrap()];
        let key = PrivateKeyDer::from_pem_slice(PKCS8.as_bytes()).unwrap();
        let config = ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(chain, key)
            .unwrap();
        let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
        TestServer::start_with(Some(acceptor), &[Reply::Message(b"")]).await
    }

    fn write_files(
        directory: &TempDir,
        urls: &[&String],
        [ca, cert, key]: [&str; 3],
    ) -> EtcdLocation {
        let write = |name: &str, content: &str| {
            let path = directory.path().join(name);
            fs::write(&path, content).unwrap();
            path.to_str().map(str::to_owned)
        };
        EtcdLocation {
            ca_file: write("ca", ca),
            cert_file: write("cert", cert),
            key_file: write("key", key),
            ..location(urls)
        }
    }

    #[tokio::test]
    async fn common_key_formats_and_text_encodings_are_accepted() {
        let (server, directory) = (start_server().await, TempDir::new().unwrap());
        let windows = |text: &str| format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let bundle = [windows(VERSION_1), windows(CA)].concat();
        for identity in [PKCS1, PKCS8, SEC1] {
            let chain = [windows(identity), windows(CA)].concat();
            let files = [bundle.as_str(), chain.as_str(), identity];
            let client = EtcdClient::new(&write_files(&directory, &[&server.url], files));
            assert_eq!(client.is_full().await, Ok(false));
        }
        assert!(build_config(&write_files(&directory, &[], [CA, VERSION_1, VERSION_1])).is_ok());
    }

    #[tokio::test]
    async fn rejected_certificate_is_a_tls_error_until_the_files_are_replaced() {
        let (server, directory) = (start_server().await, TempDir::new().unwrap());
        let urls = [&server.url];
        let client = EtcdClient::new(&write_files(&directory, &urls, [CA; 3]));
        for files in [[CA, VERSION_1, VERSION_1], [PKCS1, SEC1, SEC1]] {
            write_files(&directory, &urls, files);
            let result = client.txn(&[], &[]).await;
            assert!(
                matches!(&result, Err(EtcdError::Tls(cause)) if cause.starts_with(&server.url)),
                "{result:?}"
            );
        }
        write_files(&directory, &urls, [CA, SEC1, SEC1]);
        assert_eq!(client.is_full().await, Ok(false));
    }

    #[test]
    fn invalid_file_is_named_and_not_quoted() {
        let directory = TempDir::new().unwrap();
        let one_line = SEC1.replace('\n', " ");
        for (files, expected) in [
            (["", SEC1, SEC1], "/ca contains no certificate"),
            ([CA, &SEC1[..100], SEC1], "/cert is not a valid PEM file"),
            (
                [CA, SEC1, one_line.as_str()],
                "/key contains no unencrypted private key",
            ),
            (
                [CA, SEC1, PKCS8],
                "/key is not the key of the first certificate",
            ),
        ] {
            let error = build_config(&write_files(&directory, &[], files)).unwrap_err();
            assert!(
                error.contains(expected) && !error.contains("BEGIN"),
                "{error}"
            );
        }
        let location = write_files(&directory, &[], [CA, SEC1, SEC1]);
        fs::remove_file(directory.path().join("key")).unwrap();
        assert!(
            build_config(&location)
                .unwrap_err()
                .contains("/key cannot be read")
        );
    }
}
