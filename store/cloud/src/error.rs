//! Errors of cloud reads, with their retry class and advice for the user.
//!
//! No message contains a token, a request header or a URL's query. An error reaches the caller only after the automatic
//! retries are exhausted.

use crate::location::{Location, Place, Scheme};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// The class of an error, which determines whether to retry.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The same request can succeed later.
    Retryable,
    /// The request was rejected, and the user must change something.
    Refused,
    /// The response is invalid, so the source cannot be trusted.
    Fatal,
}

/// A failed read, displayed with its location, cause and advice.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{place}: {problem}{}", self.advice())]
pub struct Error {
    location: Box<Location>,
    /// The location, including the file name if there is one.
    place: String,
    problem: Problem,
    /// The variable or file with a token that the Hub has rejected.
    rejected_token: Option<Box<str>>,
}

/// The cause of a failed request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// The connection failed or broke.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The server sends nothing, or too little.
    #[error("sent no data for {} s", .0.as_secs_f32())]
    Stalled(Duration),
    /// The body ended early.
    #[error("the response was cut off {missing} bytes before its end")]
    BrokenOff {
        /// The number of missing bytes.
        missing: u64,
    },
    /// The server is rate-limiting or temporarily unavailable.
    #[error("the server{} ({status})", if *.status == 429 { "'s rate limit was reached" } else { " is busy or unavailable" })]
    Busy {
        /// The HTTP status.
        status: u16,
        /// The delay that the server requested.
        wait: Option<Duration>,
    },
    /// Credentials are missing or insufficient.
    #[error("access is denied ({status})")]
    Denied {
        /// The HTTP status.
        status: u16,
    },
    /// The repository's terms must be accepted first.
    #[error("the repository is gated")]
    Gated,
    /// The repository or file does not exist.
    #[error("not found")]
    Missing,
    /// The bucket is in another region, or moved.
    #[error("the server redirects this request to region {}", .region.as_deref().unwrap_or("unknown"))]
    Elsewhere {
        /// The bucket's region, if the server names it.
        region: Option<String>,
    },
    /// An unexpected HTTP status.
    #[error("the server returned status {0}")]
    Status(u16),
    /// The server answered a range request with the whole file.
    #[error("the server ignores ranges: it returned 200 instead of 206")]
    NoRanges,
    /// The server sent a different range.
    #[error("requested bytes {}-{}, but the server sent {got:?}", .asked.start, .asked.end.saturating_sub(1))]
    WrongRange {
        /// The requested range.
        asked: Range<u64>,
        /// The `Content-Range` received.
        got: String,
    },
    /// The range is not within the file.
    #[error("the requested range is past the end of the file")]
    PastEnd,
    /// A size limit was exceeded.
    #[error("{bytes} bytes, where at most {most} are accepted")]
    TooLong {
        /// The actual size.
        bytes: u64,
        /// The limit.
        most: u64,
    },
    /// The file changed between requests.
    #[error("the file has changed since it was listed or first read, or the server reports a wrong length")]
    Changed,
    /// A file name is invalid or would escape the folder.
    #[error("{0:?} is not a valid file name inside a folder")]
    UnsafeName(String),
    /// The response cannot be parsed.
    #[error("{0}")]
    Malformed(String),
    /// A local file operation failed.
    #[error("{0}")]
    Io(String),
    /// The environment's settings are unusable.
    #[error("{0}")]
    Environment(String),
}

impl Problem {
    /// Its retry class.
    pub(crate) fn kind(&self) -> Kind {
        match self {
            Self::Unreachable(_) | Self::Stalled(_) | Self::BrokenOff { .. } | Self::Busy { .. } => Kind::Retryable,
            Self::Denied { .. }
            | Self::Gated
            | Self::Missing
            | Self::Elsewhere { .. }
            | Self::Status(_)
            | Self::Io(_)
            | Self::Environment(_) => Kind::Refused,
            Self::NoRanges
            | Self::WrongRange { .. }
            | Self::PastEnd
            | Self::TooLong { .. }
            | Self::Changed
            | Self::UnsafeName(_)
            | Self::Malformed(_) => Kind::Fatal,
        }
    }
}

impl From<io::Error> for Problem {
    fn from(error: io::Error) -> Self {
        (&error).into()
    }
}

impl From<&io::Error> for Problem {
    fn from(error: &io::Error) -> Self {
        if error.kind() == io::ErrorKind::NotFound { Self::Missing } else { Self::Io(error.to_string()) }
    }
}

impl Error {
    pub(crate) fn new(location: &Location, file: Option<&str>, problem: Problem) -> Self {
        let place = match file {
            Some(file) => format!("{file} of {location}"),
            None => location.to_string(),
        };
        Self { location: Box::new(location.clone()), place, problem, rejected_token: None }
    }

    /// Notes that the Hub has rejected the token from this variable or file.
    pub(crate) fn with_rejected_token(self, origin: Option<String>) -> Self {
        Self { rejected_token: origin.map(Into::into), ..self }
    }

    fn advice(&self) -> String {
        match (&self.problem, &self.rejected_token) {
            (Problem::Gated | Problem::Denied { .. }, Some(origin)) => format!(
                "; the Hub rejects the token in {origin} as invalid or expired, and serves nothing of this name \
                 without one. Replace the token, or check the name if the repository is public"
            ),
            _ => advice(&self.location, &self.problem),
        }
    }

    /// Its retry class.
    pub fn kind(&self) -> Kind {
        self.problem.kind()
    }

    /// Its cause.
    pub fn problem(&self) -> &Problem {
        &self.problem
    }

    /// Whether there is no such repository or file.
    #[cfg(test)]
    pub(crate) fn is_missing(&self) -> bool {
        self.problem == Problem::Missing
    }

    /// The delay that the server requested before the next attempt.
    #[cfg(test)]
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self.problem {
            Problem::Busy { wait, .. } => wait,
            _ => None,
        }
    }
}

/// Advice for the user, specific to the kind of location.
fn advice(location: &Location, problem: &Problem) -> String {
    let advice = match (problem, &location.0) {
        (Problem::Gated, Place::HuggingFace { name, .. }) => {
            return format!(
                "; accept its conditions at https://huggingface.co/{name} and set HF_TOKEN to a token of that account"
            );
        }
        (Problem::Denied { .. }, Place::HuggingFace { .. }) => {
            "the repository is private or does not exist, and there is no folder of this name. Check the name, or set \
             HF_TOKEN to a token that may read it"
        }
        (Problem::Denied { .. }, Place::Bucket { scheme: Scheme::S3, .. }) => {
            "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or AWS_PROFILE to a profile with keys in \
             ~/.aws/credentials (for SSO, see `aws configure export-credentials`); \
             AWS_SKIP_SIGNATURE=true reads a public bucket without them"
        }
        (Problem::Denied { .. }, Place::Bucket { scheme: Scheme::Gs, .. }) => {
            "set GOOGLE_APPLICATION_CREDENTIALS, or GOOGLE_SKIP_SIGNATURE=true for a public bucket"
        }
        (Problem::Denied { .. }, Place::Bucket { scheme: Scheme::Az, .. }) => {
            "set AZURE_STORAGE_ACCOUNT_NAME and AZURE_STORAGE_ACCOUNT_KEY, or AZURE_SKIP_SIGNATURE=true for a public \
             container"
        }
        (Problem::Denied { .. }, Place::Web(_)) => "plain web servers are read without a login",
        (Problem::Missing, Place::HuggingFace { .. }) => "check the name and the revision",
        (Problem::Missing, Place::Bucket { scheme: Scheme::Az, .. }) => {
            "check the name; a private container also needs AZURE_STORAGE_ACCOUNT_KEY or AZURE_STORAGE_SAS_TOKEN"
        }
        (Problem::Missing, _) => "check the name",
        (Problem::Elsewhere { .. }, Place::Bucket { .. }) => "set AWS_REGION to the bucket's region",
        (Problem::Unreachable(_), Place::HuggingFace { .. }) => {
            "check the network, HF_ENDPOINT, HTTPS_PROXY and NO_PROXY"
        }
        (Problem::Unreachable(_) | Problem::Stalled(_), _) => "check the network, HTTPS_PROXY and NO_PROXY",
        (Problem::Busy { wait: Some(wait), .. }, _) => return format!("; try again in {} s", wait.as_secs().max(1)),
        (Problem::Busy { .. } | Problem::BrokenOff { .. }, _) => "try again later",
        (Problem::NoRanges | Problem::WrongRange { .. }, _) => "use a server or a proxy that supports range requests",
        (Problem::Changed, _) => "start again, from a source that does not change",
        _ => return String::new(),
    };
    format!("; {advice}")
}
