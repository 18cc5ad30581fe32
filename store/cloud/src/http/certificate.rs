//! Says in words why a client has refused a server's certificate.

use std::error::Error;
use std::io;

use rustls::CertificateError;

/// Why a server's certificate was refused.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum RefusedCertificate {
    #[error("its certificate has expired, or this machine's clock is wrong")]
    Expired,
    #[error("its certificate is not valid yet, or this machine's clock is wrong")]
    NotValidYet,
    #[error("its certificate does not name the host or IP address in the URL")]
    OtherName,
    #[error("its certificate is not trusted; add the issuer to the system's certificates or to SSL_CERT_FILE")]
    UnknownIssuer,
    #[error("its certificate is that of an authority; create it with `-addext basicConstraints=CA:FALSE`")]
    Authority,
    #[error("its certificate is damaged, wrongly signed, or not meant for a server")]
    Invalid,
}

impl RefusedCertificate {
    /// The refusal that caused `error`, if any.
    pub fn behind(mut error: &(dyn Error + 'static)) -> Option<Self> {
        loop {
            if let Some(rustls::Error::InvalidCertificate(cause)) = error.downcast_ref() {
                return Some(Self::of(cause));
            }
            // The `source` of an I/O error skips the error that it wraps.
            error = match error.downcast_ref::<io::Error>() {
                Some(wrapper) => wrapper.get_ref()?,
                None => error.source()?,
            };
        }
    }

    fn of(cause: &CertificateError) -> Self {
        match cause {
            CertificateError::Expired | CertificateError::ExpiredContext { .. } => Self::Expired,
            CertificateError::NotValidYet | CertificateError::NotValidYetContext { .. } => Self::NotValidYet,
            CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. } => Self::OtherName,
            CertificateError::UnknownIssuer => Self::UnknownIssuer,
            // rustls has no variant for this error of webpki, whose type it does not export.
            CertificateError::Other(other) if format!("{other:?}").contains("CaUsedAsEndEntity") => Self::Authority,
            _ => Self::Invalid,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_refusal_is_found_inside_io_errors() {
        let behind = |cause: rustls::Error| RefusedCertificate::behind(&io::Error::other(io::Error::other(cause)));
        assert_eq!(behind(CertificateError::Expired.into()), Some(RefusedCertificate::Expired));
        assert_eq!(behind(rustls::Error::DecryptError), None);
        assert_eq!(RefusedCertificate::behind(&io::Error::from(io::ErrorKind::ConnectionRefused)), None);
    }
}
