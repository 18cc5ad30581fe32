//! Why something could not be read, whether it can help to try again, and what a person can do.
//!
//! **Invariant.** No text here holds a token, a header or the query of a URL. When a caller sees an error, the repeats
//! that could help at once are over.

use crate::location::{Location, Place, Scheme};
use std::io;
use std::ops::Range;
use std::time::Duration;

/// What a caller may do about an error.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// The same request can succeed later.
    Retryable,
    /// The other side says no; a person has to change something.
    Refused,
    /// What came cannot be right, so nothing of this source is to be relied on.
    Fatal,
}

/// Why something could not be read: where, what, and what to do.
#[derive(Debug, Clone, thiserror::Error)]
#[error("{place}: {problem}{}", advice(.location, .problem))]
pub struct Error {
    location: Location,
    /// The location, with the file if one is concerned.
    place: String,
    problem: Problem,
}

/// What went wrong with a request.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Problem {
    /// There is no connection, or it broke.
    #[error("cannot be reached: {0}")]
    Unreachable(String),
    /// The other side is silent, or all but silent.
    #[error("sends nothing for {} s", .0.as_secs_f32())]
    Stalled(Duration),
    /// The body ended early.
    #[error("the response was cut off {missing} bytes before its end")]
    BrokenOff {
        /// How many bytes did not come.
        missing: u64,
    },
    /// Too many requests, or the server is out of order.
    #[error("the server is busy or unavailable ({status})")]
    Busy {
        /// The HTTP status.
        status: u16,
        /// How long the server asks to wait.
        wait: Option<Duration>,
    },
    /// Login needed, or the login is not enough.
    #[error("access is denied ({status})")]
    Denied {
        /// The HTTP status.
        status: u16,
    },
    /// The repository wants its conditions to be accepted first.
    #[error("the repository is gated")]
    Gated,
    /// There is no such thing.
    #[error("there is nothing of this name")]
    Missing,
    /// The bucket is in another region, or moved.
    #[error("the server redirects this request to region {}", .region.as_deref().unwrap_or("unknown"))]
    Elsewhere {
        /// The region in which the bucket is, as the server says.
        region: Option<String>,
    },
    /// Another status than a reader can do anything with.
    #[error("the server returned status {0}")]
    Status(u16),
    /// A range was asked for, and the whole file came.
    #[error("the server ignores ranges: it returned 200 instead of 206")]
    NoRanges,
    /// Other bytes came than those asked for.
    #[error("bytes {}-{} were asked for, and the server sends {got:?}", .asked.start, .asked.end.saturating_sub(1))]
    WrongRange {
        /// What was asked for.
        asked: Range<u64>,
        /// The header that came.
        got: String,
    },
    /// The range is not within the file.
    #[error("the file ends before the range that was asked for")]
    PastEnd,
    /// More than the reader takes.
    #[error("{bytes} bytes, where at most {most} are accepted")]
    TooLong {
        /// How many there are.
        bytes: u64,
        /// How many are taken.
        most: u64,
    },
    /// The file is another one than before.
    #[error("the file is not the same as before: it has changed, or the server is wrong about its length")]
    Changed,
    /// A name that would leave the folder, or is none.
    #[error("{0:?} is not a valid file name inside a folder")]
    UnsafeName(String),
    /// What came cannot be understood.
    #[error("{0}")]
    Malformed(String),
    /// The system refused to read a local file.
    #[error("{0}")]
    Io(String),
    /// What the environment says cannot be used.
    #[error("{0}")]
    Environment(String),
}

impl Problem {
    /// What can be done about it.
    pub fn kind(&self) -> Kind {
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
        Self { location: location.clone(), place, problem }
    }

    /// What a caller may do about it.
    pub fn kind(&self) -> Kind {
        self.problem.kind()
    }

    /// What went wrong.
    pub fn problem(&self) -> &Problem {
        &self.problem
    }

    /// Whether there is no such repository or file.
    pub fn is_missing(&self) -> bool {
        self.problem == Problem::Missing
    }

    /// How long the server asks to wait before the next request.
    pub fn retry_after(&self) -> Option<Duration> {
        match self.problem {
            Problem::Busy { wait, .. } => wait,
            _ => None,
        }
    }
}

/// What a person can do, where that depends on the place.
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
