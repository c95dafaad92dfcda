//! Sorts failed S3 requests by whether waiting can help.

use object_store::Error;
use object_store::client::{HttpError, HttpErrorKind};

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    /// Throttling or a timeout, which says nothing about the object.
    Overload,
    /// A server error or a broken connection. It usually passes, but a damaged object can cause it too.
    Fault,
    /// The store replies and declines, such as for a quota or a permission.
    Refusal,
    /// Any other failure, such as a wrong endpoint or certificate.
    Other,
}

/// Amazon refuses an upload with 409 while another one of that name runs. object_store reports that the object exists.
#[derive(Debug, thiserror::Error)]
#[error("another upload of this object was in progress")]
pub(super) struct Contended;

impl Failure {
    pub fn of(error: &Error) -> Failure {
        // Parse the error's text, because the library's type with the status and the body is private.
        let text = error.to_string();
        let status = text.split_once("status code: ").and_then(|(_, rest)| rest.get(..3)?.parse::<u16>().ok());
        match status {
            // MinIO's reply when too few drives supply an object, be they busy or broken.
            Some(503) if text.contains("<Code>SlowDownRead<") => Failure::Fault,
            Some(400) if text.contains("<Code>RequestTimeout<") || text.contains("Throttl") => Failure::Overload,
            Some(408 | 429 | 502..=504) => Failure::Overload,
            Some(..=499 | 501 | 507) => Failure::Refusal,
            Some(_) => Failure::Fault,
            None => Failure::of_transport(error),
        }
    }

    pub fn is_transient(self) -> bool {
        matches!(self, Failure::Overload | Failure::Fault)
    }

    fn of_transport(error: &(dyn std::error::Error + 'static)) -> Failure {
        match error.downcast_ref::<HttpError>().map(HttpError::kind) {
            Some(HttpErrorKind::Timeout) => Failure::Overload,
            Some(HttpErrorKind::Connect) => Failure::Other,
            Some(_) => Failure::Fault,
            None if error.is::<tokio::time::error::Elapsed>() || error.is::<Contended>() => Failure::Overload,
            None => error.source().map_or(Failure::Other, Failure::of_transport),
        }
    }
}

/// Whether the text of a refusal names a quota or full storage.
pub(super) fn reports_no_space(error: &str) -> bool {
    error.contains("QuotaExceeded</Code>") || error.contains("status code: 507")
}
