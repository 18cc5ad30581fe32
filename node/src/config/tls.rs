//! Reads the files of `--tls-cert` and `--tls-key`.

use std::io;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use coel_api::http::tls::{BadTls, OutOfDate, Tls};
use coel_weights::input::text;
use humantime::format_rfc3339_seconds;

use super::invalid::InvalidSetting;
use super::toml_file::PRIVATE_KEY_MARK;

/// Maximum size of either file. A chain of a few certificates has about 10 KiB.
const PEM_BYTES_MAX: usize = 1 << 20;
const CERT_FLAG: &str = "--tls-cert";
const KEY_FLAG: &str = "--tls-key";

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TlsFiles {
    pub cert: PathBuf,
    pub key: PathBuf,
}

#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsFileError {
    /// `cause` names the file.
    #[error("{flag} {cause}; if HTTPS is remembered and no longer wanted, pass `--reset tls-cert,tls-key`")]
    Unreadable { flag: &'static str, cause: io::Error },
    #[error("{flag} {}: {cause}", .path.display())]
    Invalid { flag: &'static str, path: PathBuf, cause: BadTls },
    #[error("{CERT_FLAG} {}: the certificate expired at {}, so clients refuse it", .path.display(), format_rfc3339_seconds(*.at))]
    Expired { path: PathBuf, at: SystemTime },
    #[error("{CERT_FLAG} {}: the certificate is not valid until {}, so clients refuse it", .path.display(), format_rfc3339_seconds(*.until))]
    NotValidYet { path: PathBuf, until: SystemTime },
}

impl TlsFiles {
    /// `None` without either file. One alone is an error, so that a mistake never leaves the API unencrypted.
    pub(super) fn of(cert: Option<PathBuf>, key: Option<PathBuf>) -> Result<Option<Self>, InvalidSetting> {
        // Later errors quote the paths.
        if cert.iter().chain(&key).any(|path| path.to_string_lossy().contains(PRIVATE_KEY_MARK)) {
            return Err(InvalidSetting::KeyInPlaceOfPath);
        }
        match (cert, key) {
            (Some(cert), Some(key)) => Ok(Some(Self { cert, key })),
            (Some(_), None) => Err(InvalidSetting::CertWithoutKey),
            (None, Some(_)) => Err(InvalidSetting::KeyWithoutCert),
            (None, None) => Ok(None),
        }
    }

    /// Whether either is a pipe, which can be read only once. Opening it again may block.
    pub(crate) fn has_pipe(&self) -> bool {
        [&self.cert, &self.key].iter().any(|path| path.exists() && !path.is_file())
    }

    pub(crate) fn load(&self) -> Result<Tls, TlsFileError> {
        let chain = read(CERT_FLAG, &self.cert)?;
        let key = read(KEY_FLAG, &self.key)?;
        Tls::from_pem(&chain, &key).map_err(|cause| {
            let (flag, path) = if cause.is_of_certificate() { (CERT_FLAG, &self.cert) } else { (KEY_FLAG, &self.key) };
            TlsFileError::Invalid { flag, path: path.clone(), cause }
        })
    }

    /// Fails if `tls`, which was loaded from these files, is outside its period of validity.
    pub(crate) fn check_dates(&self, tls: &Tls) -> Result<(), TlsFileError> {
        let path = self.cert.clone();
        match tls.out_of_date() {
            Some(OutOfDate::Expired { at }) => Err(TlsFileError::Expired { path, at }),
            Some(OutOfDate::NotValidYet { until }) => Err(TlsFileError::NotValidYet { path, until }),
            None => Ok(()),
        }
    }
}

fn read(flag: &'static str, path: &Path) -> Result<String, TlsFileError> {
    text::read_at_most(path, PEM_BYTES_MAX).map_err(|cause| TlsFileError::Unreadable { flag, cause })
}
