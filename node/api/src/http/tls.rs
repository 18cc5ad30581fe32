//! HTTPS: the server's certificate, the handshake, and the refusal of plain HTTP from other machines.
//!
//! With a certificate, the port takes both protocols, and the first byte of a connection tells them apart. Plain HTTP
//! is served only to this machine, where nothing crosses a network and a certificate rarely names the address.

use std::io;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use axum::extract::Request;
use axum::http::StatusCode;
use coel_os::sync::lock;
use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::pem::{self, PemObject};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError, InconsistentKeys, RootCertStore, ServerConfig};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::error::ApiError;
use super::origin::Endpoints;

/// The type of the record with which a TLS client begins. No HTTP method starts with this byte.
pub(super) const HANDSHAKE_RECORD: u8 = 0x16;

/// A certificate chain with its private key. Clones share a renewal.
#[derive(Clone)]
pub struct Tls(Arc<Mutex<Served>>);

#[derive(Clone)]
struct Served {
    /// Never empty.
    chain: Vec<CertificateDer<'static>>,
    acceptor: TlsAcceptor,
}

/// Why clients refuse a certificate at the present time.
#[derive(Debug, PartialEq, Eq)]
pub enum OutOfDate {
    Expired { at: SystemTime },
    NotValidYet { until: SystemTime },
}

/// Why a certificate and a key cannot serve HTTPS. No message quotes the key's file.
#[derive(Debug, thiserror::Error)]
pub enum BadTls {
    #[error("it has no certificate in PEM format, which starts with `-----BEGIN CERTIFICATE-----`")]
    NoCertificate,
    #[error("its certificate is damaged or of an unsupported version")]
    InvalidCertificate,
    #[error("it has no private key in PEM format, which starts with a line such as `-----BEGIN PRIVATE KEY-----`")]
    NoKey,
    #[error("its private key is encrypted; remove the password with `openssl pkey -in FILE -out NEW_FILE`")]
    EncryptedKey,
    #[error("its private key is damaged, or is not RSA of 2048 to 8192 bits, ECDSA (P-256, P-384, P-521) or Ed25519")]
    InvalidKey,
    #[error("its private key does not belong to the first certificate of the chain")]
    OtherKey,
}

impl BadTls {
    /// Whether the fault is in the certificate's file, as opposed to the key's.
    pub fn is_of_certificate(&self) -> bool {
        matches!(self, Self::NoCertificate | Self::InvalidCertificate)
    }
}

impl Tls {
    /// Parses a certificate chain, the server's own certificate first, and its key. Both may be the same text.
    pub fn from_pem(chain: &str, key: &str) -> Result<Self, BadTls> {
        let chain: Result<Vec<_>, _> = CertificateDer::pem_slice_iter(chain.as_bytes()).collect();
        let chain = chain.map_err(|_| BadTls::InvalidCertificate)?;
        if chain.is_empty() {
            return Err(BadTls::NoCertificate);
        }
        let is_encrypted =
            ["BEGIN ENCRYPTED PRIVATE KEY", "Proc-Type: 4,ENCRYPTED"].iter().any(|mark| key.contains(mark));
        let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| match error {
            _ if is_encrypted => BadTls::EncryptedKey,
            pem::Error::NoItemsFound => BadTls::NoKey,
            _ => BadTls::InvalidKey,
        })?;
        let builder = ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()));
        let builder = builder.with_safe_default_protocol_versions().expect("aws-lc supports the default versions");
        let config = builder.with_no_client_auth().with_single_cert(chain.clone(), key);
        let mut config = config.map_err(|error| match error {
            rustls::Error::InconsistentKeys(InconsistentKeys::KeyMismatch) => BadTls::OtherKey,
            rustls::Error::InvalidCertificate(_) => BadTls::InvalidCertificate,
            _ => BadTls::InvalidKey,
        })?;
        config.alpn_protocols = vec![b"http/1.1".to_vec(), b"http/1.0".to_vec()];
        Ok(Self(Arc::new(Mutex::new(Served { chain, acceptor: Arc::new(config).into() }))))
    }

    /// Serves new connections with the chain of `renewed`. Returns whether it differs from the present one.
    pub fn renew(&self, renewed: &Self) -> bool {
        let renewed = lock(&renewed.0).clone();
        let mut served = lock(&self.0);
        let differs = served.chain != renewed.chain;
        if differs {
            *served = renewed;
        }
        differs
    }

    /// `Some` if the server's own certificate is outside its period of validity.
    pub fn out_of_date(&self) -> Option<OutOfDate> {
        let own = lock(&self.0).chain[0].clone();
        let own = ParsedCertificate::try_from(&own).ok()?;
        let time = |time: UnixTime| SystemTime::UNIX_EPOCH + Duration::from_secs(time.as_secs());
        // A client checks the dates before it looks for an issuer, so this needs no roots.
        match verify_server_cert_signed_by_trust_anchor(&own, &RootCertStore::empty(), &[], UnixTime::now(), &[]) {
            Err(rustls::Error::InvalidCertificate(CertificateError::ExpiredContext { not_after, .. })) => {
                Some(OutOfDate::Expired { at: time(not_after) })
            }
            Err(rustls::Error::InvalidCertificate(CertificateError::NotValidYetContext { not_before, .. })) => {
                Some(OutOfDate::NotValidYet { until: time(not_before) })
            }
            _ => None,
        }
    }

    pub(super) async fn accept<S: AsyncRead + AsyncWrite + Unpin>(&self, socket: S) -> io::Result<TlsStream<S>> {
        let acceptor = lock(&self.0).acceptor.clone();
        acceptor.accept(socket).await
    }
}

/// The extension of a request that came as plain HTTP, although the server has a certificate.
#[derive(Debug, Clone, Copy)]
pub(super) struct Unencrypted;

/// Refuses a request that has crossed a network unencrypted, so that its sender notices the wrong URL.
pub(super) fn check_encrypted(request: &Request) -> Result<(), ApiError> {
    let extensions = request.extensions();
    let is_on_this_machine = extensions.get().is_some_and(Endpoints::are_on_one_machine);
    if is_on_this_machine || extensions.get::<Unencrypted>().is_none() {
        return Ok(());
    }
    let message = "this node serves other machines only over HTTPS: begin its URL with https://";
    Err(ApiError::refused(StatusCode::BAD_REQUEST, message).code("https_required"))
}
