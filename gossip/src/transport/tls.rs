//! TLS 1.3 for TCP connections, with libp2p's certificates and a preference for AES-GCM.
//!
//! This is libp2p's TLS protocol, and `libp2p-tls` creates and checks the certificates. That crate always picks
//! ChaCha20 and has no setting for it. With hardware support on both ends, AES-GCM costs a fraction as much, and
//! encryption is the bottleneck of fast transfers (docs/design/membership.md). QUIC keeps libp2p's cipher order.
//!
//! Both sides prove their peer ids before any data is accepted. Authorization happens elsewhere.

use std::io;
use std::net::Ipv4Addr;
use std::sync::Arc;

use futures::future::BoxFuture;
use futures::io::BufReader;
use futures::{AsyncRead, AsyncWrite, FutureExt};
use futures_rustls::{TlsAcceptor, TlsConnector, TlsStream};
use libp2p::PeerId;
use libp2p::core::UpgradeInfo;
use libp2p::core::upgrade::{InboundConnectionUpgrade, OutboundConnectionUpgrade};
use libp2p::identity::Keypair;
use libp2p_tls::certificate;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{self, cipher_suite};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::TLS13;
use rustls::{
    ClientConfig, CommonState, DigitallySignedStruct, DistinguishedName, Error, ServerConfig, SignatureScheme,
};

use super::coalesce::{Coalesced, JOINED_BYTES};

const PROTOCOL: &str = "/tls/1.0.0";
const ALPN: &[u8] = b"libp2p";

/// The TLS connection upgrade.
#[derive(Clone)]
pub(crate) struct Tls {
    client: Arc<ClientConfig>,
    server: Arc<ServerConfig>,
}

impl Tls {
    pub fn new(keypair: &Keypair) -> io::Result<Tls> {
        Tls::with_aes(keypair, has_aes())
    }

    /// AES is negotiated only if both sides have hardware support.
    fn with_aes(keypair: &Keypair, has_aes: bool) -> io::Result<Tls> {
        let (certificate, key) = certificate::generate(keypair).map_err(io::Error::other)?;
        let certified = certified(certificate, &key)?;
        let provider = Arc::new(provider(has_aes));
        let client = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&[&TLS13]);
        let client = client.map_err(io::Error::other)?.dangerous().with_custom_certificate_verifier(Arc::new(Verifier));
        let mut client = client.with_client_cert_resolver(certified.clone());
        let server = ServerConfig::builder_with_provider(provider).with_protocol_versions(&[&TLS13]);
        let server = server.map_err(io::Error::other)?.with_client_cert_verifier(Arc::new(Verifier));
        let mut server = server.with_cert_resolver(certified);
        client.alpn_protocols = vec![ALPN.to_vec()];
        server.alpn_protocols = vec![ALPN.to_vec()];
        // The client's order applies, unless the server lacks AES hardware.
        server.ignore_client_order = !has_aes;
        Ok(Tls { client: client.into(), server: server.into() })
    }

    /// Runs the server's side of the handshake, and returns the authenticated peer.
    pub async fn accept<C: AsyncRead + AsyncWrite + Unpin>(&self, socket: C) -> io::Result<(PeerId, Secured<C>)> {
        let socket = BufReader::with_capacity(READ_BYTES, socket);
        let stream = TlsAcceptor::from(self.server.clone()).accept(socket).await?;
        Ok((peer_of(stream.get_ref().1)?, stream.into()))
    }

    /// Like [`Self::accept`], for the client.
    pub async fn connect<C: AsyncRead + AsyncWrite + Unpin>(&self, socket: C) -> io::Result<(PeerId, Secured<C>)> {
        let socket = BufReader::with_capacity(READ_BYTES, socket);
        let stream = TlsConnector::from(self.client.clone()).connect(no_name(), socket).await?;
        Ok((peer_of(stream.get_ref().1)?, stream.into()))
    }
}

/// A resolver that always presents this certificate.
fn certified(certificate: CertificateDer<'static>, key: &PrivateKeyDer<'_>) -> io::Result<Arc<SingleCertAndKey>> {
    let key = aws_lc_rs::sign::any_ecdsa_type(key).map_err(io::Error::other)?;
    Ok(Arc::new(SingleCertAndKey::from(CertifiedKey::new(vec![certificate], key))))
}

fn provider(has_aes: bool) -> CryptoProvider {
    let mut cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256, cipher_suite::TLS13_CHACHA20_POLY1305_SHA256];
    if !has_aes {
        cipher_suites.reverse();
    }
    CryptoProvider { cipher_suites, ..aws_lc_rs::default_provider() }
}

/// Whether this processor has instructions for AES-GCM.
fn has_aes() -> bool {
    #[cfg(target_arch = "x86_64")]
    return std::arch::is_x86_feature_detected!("aes") && std::arch::is_x86_feature_detected!("pclmulqdq");
    #[cfg(target_arch = "aarch64")]
    return std::arch::is_aarch64_feature_detected!("aes") && std::arch::is_aarch64_feature_detected!("pmull");
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    false
}

/// Verifies per the libp2p TLS spec: exactly one certificate, which names a peer and is signed with that peer's key.
#[derive(Debug)]
struct Verifier;

impl Verifier {
    fn check(certificate: &CertificateDer<'_>, intermediates: &[CertificateDer<'_>]) -> Result<(), Error> {
        if !intermediates.is_empty() {
            return Err(Error::General("a peer has exactly one certificate".into()));
        }
        certificate::parse(certificate)?;
        Ok(())
    }

    fn check_signature(
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        certificate::parse(certificate)?.verify_signature(signed.scheme, message, signed.signature())?;
        Ok(HandshakeSignatureValid::assertion())
    }

    /// The scheme of the certificates that `libp2p-tls` makes.
    fn schemes() -> Vec<SignatureScheme> {
        vec![SignatureScheme::ECDSA_NISTP256_SHA256]
    }

    fn tls12_error() -> Error {
        Error::General("peers speak TLS 1.3".into())
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Verifier::check(certificate, intermediates).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Verifier::tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Verifier::check_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Verifier::schemes()
    }
}

impl ClientCertVerifier for Verifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Verifier::check(certificate, intermediates).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(Verifier::tls12_error())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Verifier::check_signature(message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        Verifier::schemes()
    }
}

/// The authenticated peer of an established connection.
fn peer_of(connection: &CommonState) -> io::Result<PeerId> {
    let certificate = connection.peer_certificates().and_then(<[_]>::first);
    let certificate = certificate.ok_or_else(|| io::Error::other("the peer has no certificate"))?;
    Ok(certificate::parse(certificate).map_err(io::Error::other)?.peer_id())
}

/// A placeholder server name. Peers have none, and an IP address is not sent as SNI.
fn no_name() -> ServerName<'static> {
    ServerName::IpAddress(Ipv4Addr::UNSPECIFIED.into())
}

/// A TLS stream with a read buffer, which avoids a system call for each of rustls's 4 KiB reads.
pub(crate) type Secured<C> = TlsStream<BufReader<C>>;
/// The same with a write buffer. Yamux writes a frame's header and body separately. The buffer joins them into one
/// system call and, for a short message, one record and one packet.
type Encrypted<C> = Coalesced<Secured<C>>;
const READ_BYTES: usize = 64 << 10;

fn coalesced<C: AsyncRead + AsyncWrite + Unpin>(mut stream: Secured<C>) -> Encrypted<C> {
    match &mut stream {
        TlsStream::Client(stream) => stream.get_mut().1.set_buffer_limit(Some(JOINED_BYTES)),
        TlsStream::Server(stream) => stream.get_mut().1.set_buffer_limit(Some(JOINED_BYTES)),
    }
    Coalesced::new(stream)
}

impl UpgradeInfo for Tls {
    type Info = &'static str;
    type InfoIter = std::iter::Once<&'static str>;

    fn protocol_info(&self) -> Self::InfoIter {
        std::iter::once(PROTOCOL)
    }
}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> InboundConnectionUpgrade<C> for Tls {
    type Output = (PeerId, Encrypted<C>);
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Output>>;

    fn upgrade_inbound(self, socket: C, _protocol: Self::Info) -> Self::Future {
        async move {
            let (peer, stream) = self.accept(socket).await?;
            Ok((peer, coalesced(stream)))
        }
        .boxed()
    }
}

impl<C: AsyncRead + AsyncWrite + Send + Unpin + 'static> OutboundConnectionUpgrade<C> for Tls {
    type Output = (PeerId, Encrypted<C>);
    type Error = io::Error;
    type Future = BoxFuture<'static, io::Result<Self::Output>>;

    fn upgrade_outbound(self, socket: C, _protocol: Self::Info) -> Self::Future {
        async move {
            let (peer, stream) = self.connect(socket).await?;
            Ok((peer, coalesced(stream)))
        }
        .boxed()
    }
}

#[cfg(test)]
mod tests {
    use rustls::{CipherSuite, ClientConnection, ServerConnection};

    use super::*;

    /// Runs a handshake in memory. Returns the cipher and the peers seen by the client and by the server.
    fn handshake(client: &Tls, server: &Tls) -> Result<(CipherSuite, PeerId, PeerId), Error> {
        let mut client = ClientConnection::new(client.client.clone(), no_name())?;
        let mut server = ServerConnection::new(server.server.clone())?;
        while client.is_handshaking() || server.is_handshaking() {
            let mut carried = Vec::new();
            client.write_tls(&mut carried).expect("in memory");
            server.read_tls(&mut &carried[..]).expect("in memory");
            server.process_new_packets()?;
            carried.clear();
            server.write_tls(&mut carried).expect("in memory");
            client.read_tls(&mut &carried[..]).expect("in memory");
            client.process_new_packets()?;
        }
        let cipher = client.negotiated_cipher_suite().expect("agreed").suite();
        Ok((cipher, peer_of(&client).expect("known"), peer_of(&server).expect("known")))
    }

    #[test]
    fn handshake_authenticates_and_uses_aes_only_if_both_accelerate_it() {
        let [a, b] = [Keypair::generate_ed25519(), Keypair::generate_ed25519()];
        for (of_client, of_server) in [(true, true), (true, false), (false, true), (false, false)] {
            let client = Tls::with_aes(&a, of_client).expect("a certificate");
            let server = Tls::with_aes(&b, of_server).expect("a certificate");
            let (cipher, met_by_client, met_by_server) = handshake(&client, &server).expect("they agree");
            assert_eq!((met_by_client, met_by_server), (b.public().into(), a.public().into()));
            let is_aes = cipher == CipherSuite::TLS13_AES_128_GCM_SHA256;
            assert_eq!(is_aes, of_client && of_server, "{cipher:?}");
        }
    }

    #[test]
    fn a_certificate_that_names_another_peer_is_refused() {
        let [honest, victim] = [Keypair::generate_ed25519(), Keypair::generate_ed25519()];
        let honest = Tls::new(&honest).expect("a certificate");
        let liar = Tls::new(&victim).expect("a certificate");
        // The attacker presents the victim's certificate without having its key.
        let (certificate, _) = certificate::generate(&victim).expect("a certificate");
        let (_, key) = certificate::generate(&victim).expect("a certificate");
        let shown = certified(certificate, &key).expect("a key");
        let mut server = ServerConfig::clone(&liar.server);
        server.cert_resolver = shown.clone();
        let mut client = ClientConfig::clone(&liar.client);
        client.client_auth_cert_resolver = shown;
        let liar = Tls { client: client.into(), server: server.into() };
        assert!(handshake(&honest, &liar).is_err());
        assert!(handshake(&liar, &honest).is_err());
    }
}
